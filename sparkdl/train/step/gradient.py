"""What a worker computes over its shard: gradient sums of one update, metric sums of an evaluation."""

from __future__ import annotations

import math
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.data import Handle, ShardReader, augment
from sparkdl.nn import Ctx, Exchange
from sparkdl.nn.model import Objective
from sparkdl.train.config import Task
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.sparse.working_set import WorkingSet
from sparkdl.train.step import allocator as memory
from sparkdl.train.step.mixup import Mixture, mixture
from sparkdl.train.step.partial_result import Part
from sparkdl.train.step.threads import Threads, cores
from sparkdl.train.step.vector import StepVector

__all__ = ["DROPOUT", "PartRows", "ShardWorker", "Share", "open_worker"]

_Batch = tuple[Array, Array, Array | None, Objective | None]  # x, y, w, and the loss where it is not the model's own
DROPOUT = 1  # purpose of a generator in (seed, purpose, epoch, step, shard)
WARM_S, SAMPLE_S = 1.0, 5.0  # until the first update that is timed by layer for those who watch, and to the next
MAX_OPEN = 2 * max(4, os.cpu_count() or 1)  # shards one process keeps mapped: of two fits with a thread for each core


class PartRows:
    """Which rows of one part of the data each update takes. Any worker finds the same, whoever reads them.

    among: the places of those that count; all by default.
    """

    def __init__(self, task: Task, part: int, among: slice = slice(None)) -> None:
        self._task, self._epoch = task, -1
        self.offset = task.info.train_offset(part)
        self.start, self.stop, _ = among.indices(task.info.train_counts[part])
        self._batches: Sequence[Array] = ()

    def of(self, epoch: int, step: int) -> Sequence[Array]:
        """For each minibatch of update `step` the places (N,) of its rows in the part."""
        task = self._task
        if epoch != self._epoch:
            found = task.plan.batches(self.offset + self.start, self.offset + self.stop, epoch)
            self._batches = [self.start + index for index in found]
            self._epoch = epoch
        k = task.training.accumulate
        return self._batches[step * k : min((step + 1) * k, task.plan.steps)]

    def mixture(self, index: Array, epoch: int) -> Mixture | None:
        """How these rows are mixed in the epoch; None without mixup."""
        alpha, seed = self._task.training.mixup, self._task.training.seed
        return None if alpha is None else mixture(alpha, seed, epoch, self.offset + index)


class Share(NamedTuple):
    """The rows of a shard that a worker computes over, by their places. Its number seeds what it draws."""

    number: int
    train: slice = slice(None)
    valid: slice = slice(None)


class ShardWorker:
    """One shard, or the share of it that is given, with what computing over it reuses from step to step.

    Modes that communicate within a step set `exchange`, which the layers get. Its `ready` is called for the last
    minibatch of an update only: until then more is to be added.
    """

    def __init__(self, task: Task, reader: ShardReader, share: Share | None = None) -> None:
        self.task, self.reader = task, reader
        self.share = share or Share(reader.handle.part)
        self.rows = PartRows(task, reader.handle.part, self.share.train)
        self._targets: Array | None = None  # a teacher's predictions, (rows, ...), NaN where nobody has asked for them
        self.exchange = Exchange()
        self.threads = Threads(cores() if share is None else 1)
        self._sample_at = math.inf if self.share.number else time.perf_counter() + WARM_S
        self._ahead: Sequence[_Batch] = ()  # what `read_ahead` has read, and how long that took
        self._ahead_s = 0.0
        memory.hold()

    def read_ahead(self, epoch: int, step: int) -> WorkingSet | None:
        """Reads the rows of an update, and returns what they need of the model; None where that is all of it.

        The rows wait for `gradient`, which gets the working set, or one that has more.
        """
        if self.task.tables is None:
            return None
        started = time.perf_counter()
        self._ahead = [self.batch(index, epoch) for index in self.rows.of(epoch, step)]
        found = WorkingSet.of(self.task.model, self.task.tables, [x for x, *_ in self._ahead])
        self._ahead_s = time.perf_counter() - started
        return found

    def gradient(
        self,
        params: Array,
        epoch: int,
        step: int,
        out: StepVector | None = None,
        working: WorkingSet | None = None,
    ) -> Part:
        """The sums of update `step` of `epoch` over this shard's rows of it, in `out` if given; zeros without rows.

        working: what `read_ahead` has found for the same update; params and sums are then those of its model.
        """
        begun, task, profile = time.perf_counter(), self.task, self.profile()
        model, ahead = (task.model, None) if working is None else (working.model, iter(self._ahead))
        vec = out or StepVector.empty(model.layout, params.dtype)
        grad = vec.sums
        acc = task.metrics.zeros()
        ctx = replace(self.context(epoch, step, profile), exchange=replace(self.exchange, ready=None))
        loss, weight, rows, data_s = 0.0, 0.0, 0, 0.0 if working is None else self._ahead_s
        minibatches = self.rows.of(epoch, step)
        if not minibatches:
            grad[:] = 0
        with np.errstate(all="ignore"):  # what is not finite is judged once, after the reduction
            for i, index in enumerate(minibatches, 1):
                if i == len(minibatches):
                    ctx = replace(ctx, exchange=self.exchange)
                started = time.perf_counter()
                with ctx.span("data"):
                    x, y, w, objective = self.batch(index, epoch) if ahead is None else next(ahead)
                    x = x if working is None else working.samples(x)
                data_s += time.perf_counter() - started
                with ctx.span("compute"):
                    sums, z = self.threads.accumulate(model, params, grad, x, y, w, ctx, objective, first=i == 1)
                with ctx.span("metrics"):
                    task.metrics.update(acc, z, y, w, known=(sums.loss, sums.weight))
                loss, weight, rows = loss + sums.loss, weight + sums.weight, rows + sums.rows
        vec.set_figures(loss, weight, rows)
        rows_of = None if working is None else working.rows
        return Part(vec.values, acc, data_s, profile, time.perf_counter() - begun, rows=rows_of)

    def profile(self) -> Profile | None:
        """Where an update that begins now is timed: always where the settings ask for it, else now and then."""
        now = time.perf_counter()
        if now >= self._sample_at:
            self._sample_at = now + SAMPLE_S
        elif not self.task.training.profile:
            return None
        return Profile()

    def context(self, epoch: int, step: int, profile: Profile | None) -> Ctx:
        """What an update's passes need, with random numbers of this worker's own."""
        rng = np.random.default_rng((self.task.training.seed, DROPOUT, epoch, step, self.share.number))
        return Ctx(train=True, rng=rng, clock=profile)

    def sums(self, params: Array, epoch: int, step: int) -> Part:
        """As `gradient`; of large tables over those rows alone that the update needs."""
        working = self.read_ahead(epoch, step)
        return self.gradient(params if working is None else working.take(params), epoch, step, working=working)

    def evaluate(self, params: Array, outputs: Callable[[Array], Array] | None = None) -> Part:
        """Metric sums over this shard's validation rows. outputs: of samples, where params are not those of all."""
        metrics, model = self.task.metrics, self.task.model
        acc = metrics.zeros()
        outputs = outputs or partial(self.threads.outputs, model, params)
        with np.errstate(all="ignore"):
            for x, y, w in self.reader.valid_chunks(model.rows_at_once(params.dtype), self.share.valid):
                metrics.update(acc, outputs(x), y, w)
        return Part(np.zeros(0, params.dtype), acc)

    def close(self) -> None:
        """Release the shard."""
        self.threads.close()
        self.reader.close()

    def batch(self, index: Array, epoch: int) -> _Batch:
        """Returns x, y and w of training rows as this epoch has them, and the loss where it is not the model's own."""
        x, y, w = self.reader.train_batch(index, self._augmented(index, epoch))
        mixed = self.rows.mixture(index, epoch)
        if mixed is not None:
            return mixed.inputs(x), y, w, partial(mixed.loss, self.task.model.loss)
        return x, y, w, self._taught(x, index)

    def _augmented(self, index: Array, epoch: int) -> Callable[[Array], Array] | None:
        """What changes the images of these rows in this epoch; None where nothing does."""
        steps, seed = self.task.training.augment, self.task.training.seed
        if not steps:
            return None
        rows = self.rows.offset + index
        return lambda x: augment(steps, x, rows, seed, epoch)

    def _taught(self, x: Array, index: Array) -> Objective | None:
        """With a teacher, the loss on its predictions for these rows; it is asked once for each row as it is stored."""
        teacher = self.task.teacher
        if teacher is None:
            return None
        if self.task.training.augment or not len(x):
            targets = teacher.targets(x)
        else:
            if self._targets is None:
                shape = teacher.model.loss.predicted(teacher.model.out_shape)
                exact = np.float64 if teacher.model.loss.target == "values" else x.dtype
                self._targets = np.full((self.rows.stop - self.rows.start, *shape), np.nan, exact)
            place = index - self.rows.start
            new = np.isnan(self._targets[place]).reshape(len(place), -1).any(axis=1)
            if new.any():
                self._targets[place[new]] = teacher.targets(x[new])
            targets = self._targets[place]
        return partial(teacher.loss, self.task.model.loss, targets)


_open: OrderedDict[tuple[str, int], ShardWorker] = OrderedDict()
_lock = threading.Lock()


def open_worker(task: Task, handle: Handle) -> ShardWorker:
    """The process's worker for this fit and shard, kept between the jobs that a process serves.

    The cache is bounded: the least recently used shard is released, whichever fit it belongs to.
    """
    key = (task.fit_id, handle.part)
    with _lock:
        worker = _open.pop(key, None)
        if worker is None or worker.reader.handle != handle:
            worker = ShardWorker(task, ShardReader(handle, task.info))
        _open[key] = worker
        while len(_open) > MAX_OPEN:
            _open.popitem(last=False)  # its map is released with its last reference
        return worker
