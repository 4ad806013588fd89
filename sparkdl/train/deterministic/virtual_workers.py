"""Virtual workers: fixed partitions of the data that do not depend on the number of physical workers."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from weakref import WeakKeyDictionary

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled.blas import is_blas_single_threaded, make_blas_single_threaded
from sparkdl.data import Placement
from sparkdl.errors import ConfigError
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.train.deterministic.batched_pass import BatchedForwardBackward, VirtualWorkerBatch
from sparkdl.train.deterministic.tree_sum import Arrays, TreeSum, find_locally_summable_subtrees
from sparkdl.train.step.gradient import RowAssignment, ShardWorker
from sparkdl.train.step.partial_result import PartialResult
from sparkdl.train.step.vector import StepVector

NONE = np.zeros(0)
_cache: WeakKeyDictionary[ShardWorker, VirtualWorkers] = WeakKeyDictionary()


def wrap_if_virtual_workers_enabled(worker: ShardWorker) -> ShardWorker | VirtualWorkers:
    """Wrap a worker so that its gradient sums do not depend on the number of workers.

    The worker is returned unchanged unless `training.virtual_workers` is set.
    """
    if worker.task.training.virtual_workers is None:
        return worker
    if worker not in _cache:
        _cache[worker] = VirtualWorkers(worker)
    return _cache[worker]


class VirtualWorkers:
    """Computes gradients for the virtual workers whose rows are in one data shard.

    A virtual worker is a fixed slice of each minibatch that does not depend on the number of real workers.

    Each virtual worker has separate rows, random numbers and batch normalization statistics. It runs on one core,
    because threading changes the rounding of matrix products. Passes are batched where that is faster.
    """

    def __init__(self, shard: ShardWorker) -> None:
        fit_spec = shard.task
        reader = shard.reader
        layers = iter_layers(fit_spec.model.net, fit_spec.model.in_shape)
        if any(getattr(layer, "algorithm", "") == "tuned" for layer, _ in layers):
            raise ConfigError(
                'virtual_workers cannot be combined with a convolution that has algorithm = "tuned", because '
                'timing-based selection is not deterministic. Use algorithm="auto".'
            )
        self.count = fit_spec.training.virtual_workers or 1
        self._fit_spec = fit_spec
        self._threads = shard.threads
        placement = Placement.from_rank_count(len(fit_spec.info.train_counts), ranges=self.count)
        ranges = reader.slice_by_hash_range(self.count)
        hash_ranges = placement.get_hash_ranges(shard.share.number)
        self._workers = [ShardWorker(fit_spec, reader, RowAssignment(i, *ranges[i])) for i in hash_ranges]
        if not is_blas_single_threaded():
            make_blas_single_threaded()
        self._batched_pass: BatchedForwardBackward | None = None
        is_one_pass = fit_spec.training.accumulate == 1 and fit_spec.training.microbatch_size is None
        if is_one_pass and BatchedForwardBackward.is_batching_faster(fit_spec.model, fit_spec.training.dtype):
            rows_per_worker = -(-fit_spec.training.batch_size // self.count)
            self._batched_pass = BatchedForwardBackward(fit_spec.model, self.count, rows_per_worker)

    def compute_gradient_sums(self, params: Array, epoch: int, step: int) -> PartialResult:
        """Compute one step's gradient sums for the virtual workers of this data shard.

        A virtual worker is a fixed slice of each minibatch that does not depend on the number of real workers.
        """
        if self._batched_pass is None:
            return self._sum_over_workers(lambda worker: worker.gradient(params, epoch, step))
        groups = [group.tolist() for group in np.array_split(range(len(self._workers)), self._threads.count)]
        each = [[self._workers[i] for i in group] for group in groups if group]
        results = self._threads.parallel_map(
            lambda group: self._compute_batched_gradients(group, params, epoch, step), each
        )
        total = functools.reduce(PartialResult.add_in_place, results)
        return total._replace(data_s=total.data_s / len(each), work_s=total.work_s / len(each))

    def compute_one_gradient(self, worker: ShardWorker, params: Array, epoch: int, step: int) -> PartialResult:
        """Compute the sums of one of the virtual workers, rounded exactly as in `compute_gradient_sums`."""
        if self._batched_pass is None:
            return worker.gradient(params, epoch, step)
        return self._compute_batched_gradients([worker], params, epoch, step).finalize_sums()

    def evaluate(self, params: Array) -> PartialResult:
        """Compute validation metric sums per fixed slice of the data, so that they can be added in a fixed order."""
        return self._sum_over_workers(lambda worker: worker.evaluate(params))

    def _sum_over_workers(self, compute: Callable[[ShardWorker], PartialResult]) -> PartialResult:
        at_once = self._threads.count
        total = PartialResult(NONE, NONE, virtual=TreeSum(self.count))
        for worker, part in zip(self._workers, self._threads.parallel_map(compute, self._workers), strict=True):
            term = TreeSum(self.count, {(0, worker.share.number): (part.vec, part.metrics)})
            total = total.add_in_place(part._replace(vec=NONE, metrics=NONE, virtual=term))
        return total._replace(data_s=total.data_s / at_once, work_s=total.work_s / at_once)

    def _compute_batched_gradients(
        self, workers: Sequence[ShardWorker], params: Array, epoch: int, step: int
    ) -> PartialResult:
        """Compute the gradient sums of several consecutive minibatch slices (virtual workers) in one pass."""
        assert self._batched_pass is not None
        begun = time.perf_counter()
        layout = self._fit_spec.model.layout
        profile = workers[0].create_profile_if_due()
        held = [worker.share.number for worker in workers]
        length = StepVector.compute_buffer_length(layout)
        vecs = {subtree: np.empty(length, params.dtype) for subtree in find_locally_summable_subtrees(self.count, held)}
        totals = {
            i: (np.zeros(length - layout.size, params.dtype), self._fit_spec.metrics.create_accumulator()) for i in held
        }
        rows = list[VirtualWorkerBatch]()
        for worker in workers:
            for index in worker.rows.get_minibatch_indices(epoch, step):
                if len(index):
                    sums = totals[worker.share.number]
                    x, loss_gradient = self._load_batch_and_loss_function(worker, index, epoch, sums)
                    ctx = worker.create_forward_context(epoch, step, profile)
                    rows.append(VirtualWorkerBatch(worker.share.number, x, ctx, loss_gradient))
        data_s = time.perf_counter() - begun
        with np.errstate(all="ignore"):  # non-finite values are checked once, after the reduction
            self._batched_pass.compute_gradient_sums(params, rows, held, vecs)
        metric_sums = TreeSum(self.count, {(0, number): values for number, values in totals.items()})
        terms = TreeSum(self.count)
        for subtree, (tail, metrics) in metric_sums.found.items():
            vecs[subtree][layout.size :] = tail
            terms.found[subtree] = vecs[subtree], metrics
        return PartialResult(NONE, NONE, data_s, profile, time.perf_counter() - begun, virtual=terms)

    def _load_batch_and_loss_function(
        self, worker: ShardWorker, row_indices: Array, epoch: int, loss_and_metric_sums: Arrays
    ) -> tuple[Array, Callable[[Array], Array]]:
        """Load a minibatch and build its loss gradient function, which also records the metrics."""
        x, y, w, objective = worker.load_training_batch(row_indices, epoch)

        def loss_gradient(z: Array) -> Array:
            loss, weight, dz = (objective or self._fit_spec.model.loss)(z, y, w)
            self._fit_spec.metrics.update(loss_and_metric_sums[1], z, y, w, known=(loss, weight))
            loss_and_metric_sums[0][:3] = loss, weight, len(x)
            return dz

        return x, loss_gradient
