"""The counters and the state of every worker, in memory that the workers of one server share."""

from __future__ import annotations

import json
import time
from typing import Any, NamedTuple

import numpy as np

SECONDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0)
MAX_STATUS = 599
MAX_REASON_LENGTH = 500
RECENT_OUTCOMES = 20
RECORD = np.dtype(
    [
        ("requests", "i8", MAX_STATUS + 1),  # by HTTP status
        ("durations", "i8", len(SECONDS) + 1),  # by the first bound that they do not exceed
        ("seconds", "f8"),
        ("rows", "i8"),
        ("omitted_values", "i8"),
        ("unscored_rows", "i8"),
        ("pending", "i8"),
        ("answered", "i8"),
        ("answered_at", "f8"),  # the monotonic clock, which all processes of a machine share
        ("outcome_at", "f8", RECENT_OUTCOMES),  # of the latest requests to the current version, or 0
        ("was_refused", "i8", RECENT_OUTCOMES),
        ("switches", "i8"),
        ("excess_refusals", "i8"),  # over the answers of the current version
        ("load_failures", "i8"),
        ("buffered_rows", "i8"),
        ("lost_rows", "i8"),
        ("log_is_failing", "i8"),
        ("slot", "i8"),
        ("states", f"S{16 * MAX_REASON_LENGTH}", 2),  # JSON takes up to 12 bytes for a character
    ]
)


class VersionState(NamedTuple):
    """What a worker serves, and why that is not the production version.

    Attributes:
        version: The version that answers requests, or "" until the worker has loaded one.
        production: The registry's production version, or None without one.
        is_pinned: Whether the registry's production version is pinned.
        is_withdrawn: Whether `version` must not answer, although nothing has replaced it.
        cause: "refuses_requests", "untested" or "load_failed" if this worker objects to `production`, or else "".
        reason: The cause in words. It may quote a request.
    """

    version: str = ""
    production: str | None = None
    is_pinned: bool = False
    is_withdrawn: bool = False
    cause: str = ""
    reason: str = ""


class Board:
    """One record per worker. A worker writes only its own, without a lock that a killed worker could keep.

    Args:
        memory: `RECORD.itemsize` zero bytes for each worker. By default, there is one worker.
        rank: The index of this process's record.

    Attributes:
        own: This worker's record.
        records: The records of all workers.
    """

    def __init__(self, memory: Any = None, rank: int = 0) -> None:
        self.records = np.zeros(1, RECORD) if memory is None else np.frombuffer(memory, RECORD)
        self.rank = rank
        self.own = self.records[rank]

    def sum(self, name: str) -> Any:
        """Sum a field over the workers, as a Python number or list."""
        return self.records[name].sum(axis=0).tolist()

    def add_outcome(self, *, is_refused: bool) -> None:
        """Note whether a request has got predictions, in place of this worker's oldest outcome."""
        self.own["excess_refusals"] += 1 if is_refused else -1
        oldest = self.own["outcome_at"].argmin()
        self.own["was_refused"][oldest] = is_refused
        self.own["outcome_at"][oldest] = time.monotonic()

    def count_switch(self) -> None:
        """Note that another version answers from now on, and forget the outcomes of the previous one."""
        self.own["switches"] += 1
        self.own["outcome_at"] = 0
        self.own["excess_refusals"] = 0

    def list_refusals(self) -> list[bool]:
        """Tell for each of the whole server's latest requests whether it was refused."""
        times = self.records["outcome_at"].flatten()
        refused = self.records["was_refused"].flatten()
        return [bool(refused[i]) for i in times.argsort()[-RECENT_OUTCOMES:] if times[i]]

    def publish(self, state: VersionState) -> None:
        """Replace this worker's state. It goes into the unused slot, so that no reader sees half of it."""
        state = state._replace(reason=state.reason[:MAX_REASON_LENGTH])
        text = json.dumps(state).encode()
        if text != self.own["states"][self.own["slot"]]:
            self.own["states"][1 - self.own["slot"]] = text
            self.own["slot"] = 1 - self.own["slot"]

    def read_states(self) -> list[VersionState]:
        """Return the state of each worker."""
        return [VersionState(*json.loads(record["states"][record["slot"]] or b"[]")) for record in self.records]
