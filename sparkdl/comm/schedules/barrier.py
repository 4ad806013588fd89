"""The dissemination algorithm for a barrier across ranks (Hensgen, Finkel, Manber, 1988)."""

from __future__ import annotations

from collections.abc import Iterator

from sparkdl.core.interfaces import Recv, ScheduleStep, Send


def dissemination_schedule(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's barrier messages: in round k it sends to rank + 2^k and receives from rank - 2^k.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Ignored. The vector must have two dummy elements, one to send and one to receive into.
        segment: Ignored.
    """
    distance = 1
    while distance < size:
        yield ScheduleStep((Send((rank + distance) % size, 0, 1),), (Recv((rank - distance) % size, 1, 2),))
        distance <<= 1
