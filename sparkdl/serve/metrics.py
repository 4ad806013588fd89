"""The Prometheus metrics and the health of the whole server."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from sparkdl.serve.board import SECONDS, Board

MIN_REFUSALS = 3
COUNTERS = {
    "rows": "Rows of successful requests",
    "omitted_values": "Values that the rows of successful requests omitted",
    "unscored_rows": "Invalid rows that got null instead of a prediction",
}
GAUGES = {
    "pending": ("sparkdl_pending_requests", "Requests that wait or are being scored"),
    "load_failures": ("sparkdl_load_failures", "Failed attempts to load a version"),
    "lost_rows": ("sparkdl_unlogged_rows", "Rows that the request log has lost"),
    "buffered_rows": ("sparkdl_log_buffered_rows", "Rows that the request log has yet to write"),
    "log_is_failing": ("sparkdl_log_failing_workers", "Workers whose last write to the request log failed"),
}


class ServerMetrics:
    """Counts this worker's requests, and reports those of all workers."""

    def __init__(self, board: Board) -> None:
        self._board = board
        self._registry = CollectorRegistry()
        self._registry.register(self)

    def count_request(self, status: int, seconds: float) -> None:
        """Count a reply of `/invocations`."""
        own = self._board.own
        own["requests"][status] += 1
        own["durations"][bisect_left(SECONDS, seconds)] += 1
        own["seconds"] += seconds

    def encode(self) -> bytes:
        """Return the metrics in Prometheus's text format."""
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics, for `prometheus_client`."""
        board = self._board
        requests = CounterMetricFamily("sparkdl_requests", "Scoring requests", labels=["status"])
        for status, count in enumerate(board.sum("requests")):
            if count:
                requests.add_metric([str(status)], count)
        yield requests
        for field, meaning in COUNTERS.items():
            yield CounterMetricFamily(f"sparkdl_{field}", meaning, board.sum(field))
        buckets = list(zip([*map(str, SECONDS), "+Inf"], accumulate(board.sum("durations")), strict=True))
        yield HistogramMetricFamily("sparkdl_request_seconds", "Time to reply", buckets, board.sum("seconds"))
        for field, (name, meaning) in GAUGES.items():
            yield GaugeMetricFamily(name, meaning, board.sum(field))
        states = [state for state in board.read_states() if state.version]
        yield GaugeMetricFamily("sparkdl_workers", "Workers that have loaded a version", len(states))
        yield GaugeMetricFamily("sparkdl_pinned", "Whether production is pinned", any(s.is_pinned for s in states))
        yield GaugeMetricFamily("sparkdl_refusing", "Whether a new version refuses most requests", _is_refusing(board))
        served = GaugeMetricFamily("sparkdl_model_info", "The version that answers requests", labels=["version"])
        for version in sorted({state.version for state in states if not state.is_withdrawn}):
            served.add_metric([version], 1)
        yield served
        meaning = "Workers that hold back the production version"
        held = GaugeMetricFamily("sparkdl_held_version", meaning, labels=["version", "reason"])
        for labels, count in Counter((s.production or "", s.cause) for s in states if s.cause).items():
            held.add_metric(labels, count)
        yield held


def _is_refusing(board: Board) -> bool:
    """Return whether most of the latest requests were refused, and the version may be the cause.

    It may be after a switch, and if the server has never scored a row, because a restart can switch versions too.
    """
    refusals = board.list_refusals()
    is_suspect = board.sum("switches") > 0 or board.sum("rows") == board.sum("unscored_rows")
    is_suspect &= board.sum("excess_refusals") > 0  # otherwise the version has worked, and a client is at fault
    return is_suspect and sum(refusals) >= MIN_REFUSALS and 2 * sum(refusals) > len(refusals)


def describe_health(board: Board, *, with_message: bool) -> dict[str, Any]:
    """Build the reply of `/health`. The message may quote a request, so it is for authenticated clients only."""
    states = board.read_states()
    own = states[board.rank]
    held = None
    if objection := next((state for state in states if state.cause), None):
        held = {"version": objection.production, "reason": objection.cause}
        held |= {"message": objection.reason} if with_message else {}
    is_refusing = _is_refusing(board)
    is_degraded = held or is_refusing or board.sum("lost_rows") or board.sum("log_is_failing")
    return {
        "status": "unavailable" if own.is_withdrawn else "degraded" if is_degraded else "ok",
        "model_version": own.version,
        "production_version": own.production,
        "pinned": own.is_pinned,
        "held": held,
        "refusing": is_refusing,
        "workers": sum(bool(state.version) for state in states),
        "log": {
            "lost_rows": board.sum("lost_rows"),
            "buffered_rows": board.sum("buffered_rows"),
            "failing": bool(board.sum("log_is_failing")),
        },
    }
