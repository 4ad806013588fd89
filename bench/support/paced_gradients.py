"""Give workers a fixed minibatch time, regardless of the core count, and count the bytes they send."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any

from sparkdl.comm.transport.mesh import FullMeshTransport
from sparkdl.train.deterministic.batched_pass import BatchedForwardBackward
from sparkdl.train.step.gradient import ShardWorker

__all__ = ["Paced", "paced", "sent_bytes", "slow_down"]


@dataclass(frozen=True)
class Paced:
    """A picklable `ProcessBackend` initializer that pads each gradient computation to `pace_s[rank]` seconds.

    Half of the padding comes before the pass and half after it, so communication overlaps as it would on a slower
    machine. `enter` moves the process to its network namespace. On exit, each rank writes to `folder` the bytes it has
    sent since its first gradient, which excludes allreduce autotuning.
    """

    pace_s: tuple[float, ...]
    folder: str
    enter: Callable[[int], None] | None = None

    def __call__(self, rank: int) -> None:
        if self.enter is not None:
            self.enter(rank)
        begin = _count_into(Path(self.folder) / str(rank))
        ShardWorker.gradient = slow_down(ShardWorker.gradient, self.pace_s[rank], begin)
        batched = BatchedForwardBackward.compute_gradient_sums

        def pace_batched(this: Any, params: Any, parts: Any, held: Any, sums: Any) -> None:
            """Pad a pass of several virtual workers, which bypasses `ShardWorker.gradient`, once for each."""
            slow_down(batched, self.pace_s[rank] * len(held))(this, params, parts, held, sums)

        BatchedForwardBackward.compute_gradient_sums = pace_batched


@contextmanager
def paced(seconds: float) -> Iterator[None]:
    """Pad the gradient computations of this process's threads to a fixed duration."""
    plain = ShardWorker.gradient
    ShardWorker.gradient = slow_down(plain, seconds)
    try:
        yield
    finally:
        ShardWorker.gradient = plain


def sent_bytes(folder: str) -> float | None:
    """Return the mean bytes sent per rank, or None if no counts were recorded."""
    counts = [int(path.read_text()) for path in Path(folder).iterdir()]
    return sum(counts) / len(counts) if counts else None


def slow_down(gradient: Any, seconds: float, begin: Callable[[], None] | None = None) -> Any:
    """Wrap `ShardWorker.gradient` so that it takes at least `seconds`. `begin` is called before its first call."""
    spent = [0.0]  # duration of the last pass without padding
    begun = [] if begin is None else [begin]

    def slowed(*args: Any, **more: Any) -> Any:
        if begun:
            begun.pop()()
        started = time.perf_counter()
        time.sleep(max(0.0, seconds - spent[0]) / 2)
        began = time.perf_counter()
        result = gradient(*args, **more)
        ended = time.perf_counter()
        spent[0] = ended - began
        time.sleep(max(0.0, started + seconds - ended))
        return result

    return slowed


def _count_into(path: Path) -> Callable[[], None]:
    """Record the bytes sent in a file. Return a function that resets the count."""
    isend, sent = FullMeshTransport.isend, [0]

    def counting(self: FullMeshTransport, peer: int, tag: int, buf: Any) -> Any:
        sent[0] += buf.nbytes
        return isend(self, peer, tag, buf)

    FullMeshTransport.isend = counting
    Finalize(None, lambda: path.write_text(str(sent[0])), exitpriority=0)
    return partial(sent.__setitem__, 0, 0)
