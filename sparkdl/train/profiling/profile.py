"""Training time per phase and per layer, summed over workers."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from sparkdl._base.text import format_table
from sparkdl.nn.summary import UnquotedReprString

Path = tuple[str, ...]


class Profile:
    """A profiler that records the call counts and durations of named, nested code sections (spans).

    A span's time includes its children. Layer spans have names such as `forward/conv2d_0`. Merging adds the times of
    several workers, so totals can exceed wall-clock time. A profile is picklable but not thread-safe.

    Args:
        where: Root label of the spans, "driver" or "workers".
    """

    def __init__(self, where: str = "workers") -> None:
        self.where = where
        self.seconds: dict[Path, float] = {}
        self.calls: dict[Path, int] = {}
        self._stack: list[str] = []

    @contextmanager
    def span(self, name: str) -> Iterator[None]:
        """Time the body of a `with` block under `name`.

        Args:
            name: Name of the span. It is recorded as a child of the enclosing span.
        """
        self._stack.append(name)
        path = (self.where, *self._stack)
        started = time.perf_counter()
        try:
            yield
        finally:
            self._add_span_time(path, time.perf_counter() - started, 1)
            self._stack.pop()

    def merge(self, other: Profile) -> None:
        """Add another profile's calls and seconds, in place.

        Args:
            other: The profile to add, which is not modified.
        """
        for path, seconds in other.seconds.items():
            self._add_span_time(path, seconds, other.calls[path])

    def to_dict(self) -> dict[str, dict[str, float]]:
        """Export the spans as `{"workers > compute": {"seconds": ..., "calls": ...}}`. Any thread may call this."""
        return {" > ".join(p): {"seconds": s, "calls": self.calls[p]} for p, s in [*self.seconds.items()]}

    @classmethod
    def from_dict(cls, spans: Mapping[str, Mapping[str, float]]) -> Profile:
        """Rebuild a profile from the output of `to_dict`.

        Args:
            spans: The "seconds" and "calls" of each span, keyed by its path.
        """
        profile = cls()
        for text, span in spans.items():
            profile._add_span_time(tuple(text.split(" > ")), span["seconds"], int(span["calls"]))
        return profile

    def get_seconds_by_layer(self) -> dict[str, dict[str, float]]:
        """Return the "forward" and "backward" seconds by layer path, such as `residual_0/body/conv2d_1`."""
        times: dict[str, dict[str, float]] = {}
        for path, seconds in [*self.seconds.items()]:
            direction, slash, layer = path[-1].partition("/")
            if slash:
                row = times.setdefault(layer, {})
                row[direction] = row.get(direction, 0.0) + seconds
        return times

    def format_report(self) -> UnquotedReprString:
        """Format the time per phase and the time per layer as two text tables."""
        phases = self._build_phase_timing_rows()
        layers = self._build_layer_timing_rows()
        parts = []
        if phases:
            parts.append(_format_table_with_header(("phase", "seconds", "share", "calls"), phases))
        if layers:
            parts.append(_format_table_with_header(("layer", "forward s", "share", "backward s", "share"), layers))
        return UnquotedReprString("\n\n".join(parts) or "profile: nothing was timed")

    def _add_span_time(self, path: Path, seconds: float, calls: int) -> None:
        self.seconds[path] = self.seconds.get(path, 0.0) + seconds
        self.calls[path] = self.calls.get(path, 0) + calls

    def _build_phase_timing_rows(self) -> list[Sequence[str]]:
        rows: list[Sequence[str]] = []
        spans = [p for p in self.seconds if "/" not in p[-1]]
        for where in dict.fromkeys(p[0] for p in spans):
            total = sum(s for p, s in self.seconds.items() if p[0] == where and len(p) == 2)
            rows.append((where, f"{total:.3f}", "", ""))
            rows += self._build_nested_timing_rows((where,), spans, total)
        return rows

    def _build_nested_timing_rows(self, parent: Path, spans: Iterable[Path], total: float) -> Iterator[Sequence[str]]:
        """Yield the timing report's rows for the code sections nested in `parent`, depth first and slowest first."""
        inside = [p for p in spans if p[:-1] == parent]
        for path in sorted(inside, key=lambda p: -self.seconds[p]):
            yield "  " * len(parent) + path[-1], *_format_share(self.seconds[path], total), f"{self.calls[path]:,}"
            yield from self._build_nested_timing_rows(path, spans, total)

    def _build_layer_timing_rows(self) -> list[Sequence[str]]:
        times = self.get_seconds_by_layer()
        total = sum(sum(row.values()) for row in times.values())
        rows: list[Sequence[str]] = []
        for layer, row in times.items():
            forward, backward = (_format_share(row.get(name, 0.0), total) for name in ("forward", "backward"))
            rows.append((layer, *forward, *backward))
        return rows


def _format_share(seconds: float, total: float) -> tuple[str, str]:
    """Return two cells of a table: the seconds, and their percentage of `total`."""
    return f"{seconds:.3f}", f"{100 * seconds / total:.1f} %" if total else ""


def _format_table_with_header(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table with a horizontal rule under its header."""
    header, *body = format_table([head, *rows]).splitlines()
    return "\n".join([header, "-" * len(header), *body])
