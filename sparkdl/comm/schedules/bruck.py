"""Bruck's allgather, which takes ceil(log2 size) rounds where a ring takes size - 1, for the same bytes.

Bruck et al., "Efficient algorithms for all-to-all communications in multiport message-passing systems" (1997).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from sparkdl.comm.schedules.base import CollectiveSchedule
from sparkdl.comm.schedules.ring import RingAllgather
from sparkdl.core.interfaces import Recv, ScheduleStep, Send
from sparkdl.core.ring_allreduce import chunk_bounds

SHORT_CHUNK_BYTES = 1 << 10  # longer chunks go around the ring, which crosses between hosts least often


def choose_allgather(chunk_bytes: float, bounds: tuple[int, ...] | None = None) -> CollectiveSchedule:
    """Return the allgather for chunks of this mean size."""
    return BruckAllgather(bounds) if chunk_bytes <= SHORT_CHUNK_BYTES else RingAllgather(bounds)


@dataclass(frozen=True)
class BruckAllgather:
    """Copies chunk r from rank r to all ranks. `bounds` are the chunk boundaries, by default equally spaced."""

    bounds: tuple[int, ...] | None = None

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        bounds = self.bounds or chunk_bounds(count, size)

        def list_ranges(first: int, chunks: int) -> list[tuple[int, int]]:
            wrapped = [(0, bounds[first + chunks - size])] if first + chunks > size else []
            return [(bounds[first], bounds[min(first + chunks, size)]), *wrapped]

        held = 1  # chunks, from this rank's own upward
        while held < size:
            chunks = min(held, size - held)
            target = (rank - held) % size
            source = (rank + held) % size
            sends = tuple(Send(target, a, b) for a, b in list_ranges(rank, chunks))
            recvs = tuple(Recv(source, a, b) for a, b in list_ranges(source, chunks))
            yield ScheduleStep(sends, recvs)
            held <<= 1
