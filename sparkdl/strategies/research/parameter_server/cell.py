"""Disjoint groups of ranks that each have their own parameter servers, as in `DistBelief` and `MultiSite`."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.base import GroupMembership
from sparkdl.comm import Transport, allreduce
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.worker.groups import NewGroup, WorkerGroup
from sparkdl.nn import Layout
from sparkdl.strategies.research.parameter_server.node import ParameterServerSession
from sparkdl.strategies.research.parameter_server.pusher import GradientPusher
from sparkdl.strategies.research.parameter_server.strategy import ParameterServer
from sparkdl.train import PartialResult, StepResult, StepStats

STOP_CHECK_STEPS = 16  # cells share no clock, so they agree on stop requests at this interval


class ParameterServerGroup:
    """One rank's view of a group of ranks (a "cell") that has its own parameter servers.

    All ranks of all groups must construct their instance together.

    Args:
        options: Server options of this rank's cell.
        context: The rank's context in the whole job.
        cells: The ranks of every cell. Each rank belongs to exactly one.
        layout: The parameters that this cell trains. Defaults to the whole model.
        gradient: Custom function that computes a minibatch's gradient for those parameters.
    """

    def __init__(
        self,
        options: ParameterServer,
        context: WorkerContext,
        cells: Sequence[Sequence[int]],
        layout: Layout | None = None,
        gradient: Callable[..., PartialResult] | None = None,
    ) -> None:
        self.index = next(i for i, ranks in enumerate(cells) if context.comm.rank in ranks)
        self.comm = Subgroup(context.comm, cells[self.index])
        fit_spec = replace(context.task, training=replace(context.task.training, embedding_updates="dense"))
        new_group = _create_subgroup_factory(context.new_group, cells, self.index)
        self._outer, self._context = context, replace(context, task=fit_spec, comm=self.comm, new_group=new_group)
        self._settings = replace(options.resolve_server_settings(self._context), layout=layout)
        group = WorkerGroup(self.comm, new_group)
        self.node = ParameterServerSession(self._settings, self._context, group)
        self.pusher = GradientPusher(self._settings, self._context, self.node, group, gradient=gradient)

    def train_minibatch(self, epoch: int, index: int) -> tuple[PartialResult, StepStats]:
        """Pull weights within the staleness bound, compute the gradient of one minibatch and push it."""
        self._context.spent_s = self._outer.spent_s  # replaced after every epoch
        clock, bound, started = self.pusher.clock, self._settings.lead, time.perf_counter()
        self.node.pull(self._context.run.params, clock, 0 if bound is None else max(0, clock - bound), begins=False)
        self._context.record_time_breakdown(started, 0.0, time.perf_counter() - started)
        return self.pusher.train_minibatch(epoch, index)

    def step(self, worker_steps: WorkerSteps, epoch: int, index: int) -> StepResult:
        """Run one training step on every rank of the job, and periodically check for stop requests."""
        part, sums = self.train_minibatch(epoch, index)
        if self._context.run.step % STOP_CHECK_STEPS == 0:
            worker_steps.sync_stop_decision()
        return StepResult(sums._replace(rows=self._context.task.count_rows_in_step(index)), part.metrics, part.profile)

    def pull_all_weights(self) -> Array:
        """Pull the weights once the servers have applied all gradients. All ranks of the group must call this."""
        progress = np.array([self.pusher.clock])
        if self._settings.lead is None:
            allreduce(self.comm, progress, algorithm="tree")
        return self.node.pull_all_weights(self.pusher.clock, int(progress[0]), None)


def _create_subgroup_factory(new_group: NewGroup, rank_groups: Sequence[Sequence[int]], index: int) -> NewGroup:
    """Wrap a process group factory so that one subset of the ranks sees only itself, numbered from 0.

    `rank_groups` lists the ranks of each subset, and `index` selects the subset. All subsets create each process
    group together. Every subset must add the same number of extra ranks for server threads, and every rank must list
    its peers explicitly.
    """

    def join_process_group(name: str, endpoints: Sequence[GroupMembership]) -> list[Transport]:
        own, size = rank_groups[index], sum(map(len, rank_groups))
        services = endpoints[0].size - len(own)
        hosts = sorted(rank for ranks in rank_groups for rank in ranks[:services])
        # Workers keep their global ranks, so that errors name the right worker. Services follow in host order.
        numbers = [*own, *(size + hosts.index(rank) for rank in own[:services])]
        renumbered = [
            GroupMembership(numbers[rank], size + len(hosts), tuple(numbers[peer] for peer in peers or ()))
            for rank, _, peers in endpoints
        ]
        return [Subgroup(comm, numbers) for comm in new_group(name, renumbered)]

    return join_process_group
