"""Workers that a fit has in name: the rows of one never depend on how many real ones there are."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterator, Sequence
from weakref import WeakKeyDictionary

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.compiled.blas import multiplies_alone, multiply_alone
from sparkdl.data import Placement
from sparkdl.errors import ConfigError
from sparkdl.nn import Container, Layer
from sparkdl.train.deterministic.batched_pass import JointPass, JointRows
from sparkdl.train.deterministic.tree_sum import Arrays, TreeSum, roots
from sparkdl.train.step.gradient import ShardWorker, Share
from sparkdl.train.step.partial_result import Part
from sparkdl.train.step.vector import StepVector

__all__ = ["VirtualWorkers", "who_computes"]

NONE = np.zeros(0)
_made: WeakKeyDictionary[ShardWorker, VirtualWorkers] = WeakKeyDictionary()


def who_computes(worker: ShardWorker) -> ShardWorker | VirtualWorkers:
    """The virtual workers over a worker's shard, where the task has any; else the worker itself."""
    if worker.task.training.virtual_workers is None:
        return worker
    if worker not in _made:
        _made[worker] = VirtualWorkers(worker)
    return _made[worker]


def _layers(layer: Layer, in_shape: Shape) -> Iterator[Layer]:
    """A layer, and those that it is made of."""
    yield layer
    if isinstance(layer, Container):
        for child in layer.children(in_shape):
            yield from _layers(child.layer, child.in_shape)


class VirtualWorkers:
    """The virtual workers whose rows lie in one shard. What one adds up does not depend on which others are there.

    So each has its own rows of every minibatch, random numbers and BatchNorm statistics, and computes on one core: a
    product has the same bits only as long as it is computed in the same way. Neighbours make their passes together
    where the net has layers that gain by that (`JointPass`).
    """

    def __init__(self, shard: ShardWorker) -> None:
        task, reader = shard.task, shard.reader
        if any(getattr(layer, "algorithm", "") == "tuned" for layer in _layers(task.model.net, task.model.in_shape)):
            raise ConfigError(
                'a convolution with algorithm = "tuned" takes what was fastest on its machine, which changes the last '
                'digits from run to run. With training.virtual_workers leave it out, or take "auto".'
            )
        self.count, self._task, self._threads = task.training.virtual_workers or 1, task, shard.threads
        placement = Placement.of(len(task.info.train_counts), ranges=self.count)
        ranges = reader.ranges(self.count)
        self._workers = [
            ShardWorker(task, reader, Share(i, *ranges[i])) for i in placement.ranges_of(shard.share.number)
        ]
        if not multiplies_alone():
            multiply_alone()
        self._joint: JointPass | None = None
        if task.training.accumulate == 1 and JointPass.pays(task.model, task.training.dtype):
            self._joint = JointPass(task.model, self.count, -(-task.training.batch_size // self.count))

    def sums(self, params: Array, epoch: int, step: int) -> Part:
        """As `ShardWorker.gradient`, with the sums as terms of a `TreeSum`."""
        if self._joint is None:
            return self._sum(lambda worker: worker.gradient(params, epoch, step))
        groups = [group.tolist() for group in np.array_split(range(len(self._workers)), self._threads.count)]
        each = [[self._workers[i] for i in group] for group in groups if group]
        found = self._threads.each(lambda group: self._together(group, params, epoch, step), each)
        total = functools.reduce(Part.plus, found)
        return total._replace(data_s=total.data_s / len(each), work_s=total.work_s / len(each))

    def evaluate(self, params: Array) -> Part:
        """As `ShardWorker.evaluate`, with the sums as terms of a `TreeSum`."""
        return self._sum(lambda worker: worker.evaluate(params))

    def _sum(self, made_by: Callable[[ShardWorker], Part]) -> Part:
        at_once = self._threads.count
        total = Part(NONE, NONE, virtual=TreeSum(self.count))
        for worker, part in zip(self._workers, self._threads.each(made_by, self._workers), strict=True):
            term = TreeSum(self.count, {(0, worker.share.number): (part.vec, part.metrics)})
            total = total.plus(part._replace(vec=NONE, metrics=NONE, virtual=term))
        return total._replace(data_s=total.data_s / at_once, work_s=total.work_s / at_once)

    def _together(self, workers: Sequence[ShardWorker], params: Array, epoch: int, step: int) -> Part:
        """What some neighbours add up, in one pass."""
        assert self._joint is not None
        begun, layout, profile = time.perf_counter(), self._task.model.layout, workers[0].profile()
        held = [worker.share.number for worker in workers]
        length = StepVector.length(layout)
        vecs = {subtree: np.empty(length, params.dtype) for subtree in roots(self.count, held)}
        figures = {i: (np.zeros(length - layout.size, params.dtype), self._task.metrics.zeros()) for i in held}
        rows = list[JointRows]()
        for worker in workers:
            for index in worker.rows.of(epoch, step):
                if len(index):
                    x, judge = self._judged(worker, index, epoch, figures[worker.share.number])
                    rows.append(JointRows(worker.share.number, x, worker.context(epoch, step, profile), judge))
        data_s = time.perf_counter() - begun
        with np.errstate(all="ignore"):  # what is not finite is judged once, after the reduction
            self._joint.run(params, rows, held, vecs)
        told = TreeSum(self.count, {(0, number): found for number, found in figures.items()})
        terms = TreeSum(self.count)
        for subtree, (tail, metrics) in told.found.items():
            vecs[subtree][layout.size :] = tail
            terms.found[subtree] = vecs[subtree], metrics
        return Part(NONE, NONE, data_s, profile, time.perf_counter() - begun, virtual=terms)

    def _judged(
        self, worker: ShardWorker, index: Array, epoch: int, figures: Arrays
    ) -> tuple[Array, Callable[[Array], Array]]:
        """A worker's samples, and what judges their outputs: it fills in the figures and the metric sums."""
        x, y, w, objective = worker.batch(index, epoch)

        def judge(z: Array) -> Array:
            loss, weight, dz = (objective or self._task.model.loss)(z, y, w)
            self._task.metrics.update(figures[1], z, y, w, known=(loss, weight))
            figures[0][:3] = loss, weight, len(x)
            return dz

        return x, judge
