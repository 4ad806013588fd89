"""Allreduce training that gives bitwise identical results on any number of ranks.

Each minibatch is split into a fixed number of parts ("virtual workers"), whose gradients are always added in the same
order.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from itertools import pairwise

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import allgather
from sparkdl.core.ring_allreduce import chunk_bounds
from sparkdl.data import Placement
from sparkdl.distributed.context import WorkerContext
from sparkdl.strategies.allreduce._replicas import LockstepSteps
from sparkdl.train import StepResult, StepVector, apply_update
from sparkdl.train.deterministic.tree_sum import Subtree, TreeSum, find_locally_summable_subtrees
from sparkdl.train.deterministic.virtual_workers import VirtualWorkers
from sparkdl.train.step.relay import receive_rows


def list_reduction_subtrees_by_rank(virtual_workers: int, size: int) -> list[list[Subtree]]:
    """List, for each of `size` ranks, the partial gradient sums that it can compute without communication.

    For reproducibility, the gradients of `virtual_workers` fixed parts of a minibatch are added along a binary tree.
    Each partial sum is a subtree whose leaves are all on one rank.
    """
    placement = Placement.from_rank_count(size, ranges=virtual_workers)
    return [find_locally_summable_subtrees(virtual_workers, placement.get_hash_ranges(rank)) for rank in range(size)]


class VirtualWorkerTrainer(LockstepSteps):
    """Runs training steps whose results are bitwise identical on any number of ranks.

    The gradients of a fixed number of minibatch parts ("virtual workers") are added along a fixed binary tree.
    """

    _global_sums = slice(None)  # each step adds the metrics along the same tree

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context, "tree", is_replicated=True)
        self._virtual = VirtualWorkers(context.worker)
        self._count = context.task.training.virtual_workers or 1
        self._roots = list_reduction_subtrees_by_rank(self._count, context.comm.size)

    def step(self, epoch: int, index: int) -> StepResult:
        context, started = self.context, time.perf_counter()
        layout = context.task.model.layout
        receive_rows(context.worker, self._relay.divide_step(epoch, index))
        part = self._virtual.compute_gradient_sums(context.run.params, epoch, index)
        assert part.virtual is not None
        if context.stop_request is not None:
            vec = next(iter(part.virtual.found.values()))[0]
            StepVector.wrap_array(layout, vec).request_stop(True)
        computed = time.perf_counter()
        vec, metrics = self._reduce_gradients_and_metrics(part.virtual)
        exposed_s = time.perf_counter() - computed
        sums = StepVector.wrap_array(layout, vec)
        summary = apply_update(context.task, context.run, sums)
        context.record_time_breakdown(started, part.data_s, exposed_s)
        context.stop_if_requested(sums.num_stop_requests)
        return StepResult(summary, metrics, part.profile)

    def evaluate(self, params: Array) -> Array:
        part = self._virtual.evaluate(params)
        assert part.virtual is not None
        return self._reduce_gradients_and_metrics(part.virtual)[1]

    def _reduce_gradients_and_metrics(self, local_sums: TreeSum) -> list[Array]:
        """Sum the gradients and metrics over all ranks in a fixed order. The input arrays are overwritten."""
        if self.context.comm.size == 1:
            return list(local_sums.total)
        return [
            self._sum_in_tree_order({subtree: term[i] for subtree, term in local_sums.found.items()}) for i in range(2)
        ]

    def _sum_in_tree_order(self, local_sums: Mapping[Subtree, Array]) -> Array:
        """Allreduce the ranks' partial sums in a fixed tree order, by a reduce-scatter and an allgather."""
        comm, like = self.context.comm, next(iter(local_sums.values()))
        bounds = chunk_bounds(like.size, comm.size)
        slices = [slice(*pair) for pair in pairwise(bounds)]
        others = [peer for peer in range(comm.size) if peer != comm.rank]
        receivers = [peer for peer in others if bounds[peer] < bounds[peer + 1]]
        subtrees = sorted(local_sums)
        sends = [comm.isend(peer, 0, local_sums[subtree][slices[peer]]) for peer in receivers for subtree in subtrees]
        mine, whole = slices[comm.rank], np.empty_like(like)
        if mine.start < mine.stop:
            total = TreeSum(self._count, {subtree: (a[mine],) for subtree, a in local_sums.items()})
            for peer in others:
                for subtree in self._roots[peer]:
                    part = np.empty_like(like[mine])
                    comm.recv(peer, 0, part)
                    total.add(subtree, (part,))
            whole[mine] = total.total[0]
        for send in sends:
            send.wait()
        allgather(comm, whole, bounds)
        return whole
