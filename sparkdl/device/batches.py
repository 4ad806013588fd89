"""The host's work for a worker's upcoming steps, which the task's cores do ahead of the device."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

import numpy as np
import torch

from sparkdl._base.typing import Array
from sparkdl.compiled.dispatch import inherit_kernels
from sparkdl.device.feed import Feed
from sparkdl.device.graphs import PackedValues
from sparkdl.device.passes import Stage
from sparkdl.nn.layer import Ctx
from sparkdl.train.step.gradient import ShardBatchSampler, ShardWorker

MAX_THREADS = 16
STEPS_PER_THREAD = 2


class PreparedPass(NamedTuple):
    """One forward pass, ready for the device.

    Attributes:
        rows: Number of rows.
        x: The network's input, if its layers read it on the host.
        values: The feed's arrays, followed by the results of the stages, if those are known.
        ctx: The step's context.
        seed: The seed of the pass's noise.
    """

    rows: int
    x: Array | None
    values: PackedValues
    ctx: Ctx
    seed: int


class BatchQueue:
    """Prepares the passes of consecutive steps.

    Attributes:
        stages: The host's work of the layers, or None while each pass does that work itself.
        max_rows: The largest pass that fits into the device's memory, or None if unknown.
    """

    def __init__(self, worker: ShardWorker, feed: Feed, device: torch.device, cores: int) -> None:
        self._worker = worker
        self._feed = feed
        self._device = device
        self._pool = ThreadPoolExecutor(min(cores, MAX_THREADS), "sparkdl-feed")
        self._depth = 1 if feed.is_resident else STEPS_PER_THREAD * min(cores, MAX_THREADS)
        self._ahead: deque[tuple[tuple[int, int], Callable[[], list[PreparedPass]]]] = deque()
        self._shuffle = functools.lru_cache(3)(lambda epoch: self._pool.submit(self._list_passes, epoch))
        self.stages: Sequence[Stage] | None = None
        self.max_rows: int | None = None

    def take(self, epoch: int, step: int) -> list[PreparedPass]:
        """Return a step's passes, and start preparing the next steps."""
        task = self._worker.task
        if self._ahead and self._ahead[0][0] != (epoch, step):
            self.restart()
        first = epoch * task.steps_per_epoch + step
        for position in range(first + len(self._ahead), min(first + self._depth, max(task.total_steps, first + 1))):
            at = divmod(position, task.steps_per_epoch)
            self._ahead.append((at, self._schedule(*at)))
        return self._ahead.popleft()[1]()

    def restart(self) -> None:
        """Forget the prepared steps, after `stages` or `max_rows` has changed."""
        self._ahead.clear()

    def close(self) -> None:
        """Stop the threads."""
        self._pool.shutdown(cancel_futures=True)
        self._ahead.clear()

    def _schedule(self, epoch: int, step: int) -> Callable[[], list[PreparedPass]]:
        passes: Future[list[Sequence[Array]]] = self._shuffle(epoch)
        if epoch + 1 < self._worker.task.training.epochs:
            self._shuffle(epoch + 1)
        ctx = self._worker.create_forward_context(epoch, step, None)
        prepare = functools.partial(self._prepare, passes.result()[step], epoch, ctx, self.stages, self.max_rows)
        return prepare if self._depth == 1 else self._pool.submit(inherit_kernels(prepare)).result

    def _list_passes(self, epoch: int) -> list[Sequence[Array]]:
        task = self._worker.task
        sampler = ShardBatchSampler(task, self._worker.reader.handle.part, self._worker.share.train)
        return [sampler.get_minibatch_indices(epoch, step) for step in range(task.steps_per_epoch)]

    def _prepare(
        self, passes: Sequence[Array], epoch: int, ctx: Ctx, stages: Sequence[Stage] | None, most: int | None
    ) -> list[PreparedPass]:
        assert ctx.rng is not None
        passes = [index for index in passes if len(index)]
        if most is not None:
            passes = [part for index in passes for part in np.array_split(index, -(-len(index) // most))]
        prepared = []
        for index in passes:
            seed = int(ctx.rng.integers(1 << 63))
            rows, x, arrays = self._feed.load(index, epoch)
            values = [arrays, *(stage(x, ctx) for stage in stages or ())]  # type: ignore[arg-type]
            prepared.append(PreparedPass(rows, x, PackedValues.pack(values, self._device), ctx, seed))
        return prepared
