"""The trainer that runs `core.model_averaging` among peers, with an allreduce at the end of each round."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.base import GroupMembership
from sparkdl.comm import Transport, TransportOptions, allreduce
from sparkdl.comm.collectives import allgatherv
from sparkdl.comm.compress import BFloat16, Compressor, Uncompressed
from sparkdl.comm.compress.exchange import compressed_allreduce
from sparkdl.comm.compress.stochastic import ScatteredQSGD
from sparkdl.comm.topology import RankPlacement
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.core import model_averaging, ring_allreduce
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.reduction import (
    CompressedGradientReducer,
    export_compressor_states,
    restore_compressor_states,
)
from sparkdl.optim import Elastic, OuterOptimizer
from sparkdl.optim.muon import Ranks
from sparkdl.strategies._core_steps import CoreSteps
from sparkdl.strategies._local_steps import SHARED_WEIGHTS, STATE_BITS, ReplicaSteps, adapt_to_replicas
from sparkdl.strategies.averaging.driver import get_outer_optimizer_state
from sparkdl.strategies.averaging.rounds import (
    AveragingRoundState,
    ChangedEmbeddingRowTracker,
    compute_mean_learning_rate,
)
from sparkdl.train import StepStats
from sparkdl.train.local_steps import EXACT_BITS
from sparkdl.train.sparse.exchange import EmbeddingExchange, StepGradient
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.weight_average import select_average, without_average

if TYPE_CHECKING:
    from sparkdl.device.steps import ResidentSteps

# By bits per value. None of them keeps state, so a message may cover any embedding rows, and each leaves a 0 exact.
QUANTIZERS = {4: ScatteredQSGD(7, 128), 8: ScatteredQSGD(127), 16: BFloat16(), EXACT_BITS: Uncompressed()}


class RoundOptions(NamedTuple):
    """The options of `ModelAveraging` that a rank needs, with values for the omitted ones."""

    period: int
    outer: OuterOptimizer
    elastic: Elastic | None
    optimizer_state: str
    statistics: str
    start_step: int
    compressor: Compressor
    algorithm: str
    bits: int


class _Members(EmbeddingExchange):
    """The ranks that share one replica, and therefore sum their gradients in every step."""

    def __init__(self, context: WorkerContext, replicas: RankPlacement) -> None:
        rank = context.comm.rank
        members = replicas.get_colocated_ranks(rank)
        self._comm: Transport | None = None
        self._leaders: Transport | None = context.comm  # the first rank of each replica
        self.ranks = Ranks()
        if len(replicas.ranks_by_host) < context.comm.size:
            others = tuple(member for member in members if member != rank)
            (joined,) = context.new_group("replica", [GroupMembership(rank, context.comm.size, others)])
            self._comm = Subgroup(joined, members)
            self.ranks = Ranks(self._comm.rank, self._comm.size, self._sum)
            leaders = [ranks[0] for ranks in replicas.ranks_by_host]
            self._leaders = Subgroup(context.comm, leaders) if rank in leaders else None

    def pull_rows(self, needed: EmbeddingWorkingSet) -> tuple[EmbeddingWorkingSet, None]:
        return needed if self._comm is None else needed.union_with_rows(allgatherv(self._comm, needed.rows)), None

    def reduce_gradient(self, own: StepGradient) -> StepGradient:
        self._sum(own.sums.values)
        return own

    def connect(self, resident: ResidentSteps, options: TransportOptions) -> None:
        """Let the members' devices sum their gradients."""
        if self._comm is not None:
            resident.connect(self._comm, self._sum, options)

    def sum_quantized(self, vec: Array, quantizer: Compressor, seed: int, step: int) -> None:
        """Sum vec over the ranks of all replicas, in place. Only one rank of each replica sends quantized values."""
        self._sum(vec)
        if self._leaders is None:
            vec.fill(0)
        else:
            compressed_allreduce(self._leaders, quantizer, vec, {}, seed, step)
        self._sum(vec)

    def _sum(self, vec: Array) -> None:
        if self._comm is not None:
            allreduce(self._comm, vec, algorithm="shared")  # or by messages, where the ranks share no memory


class PeerAveragingTrainer(ReplicaSteps, CoreSteps):
    """Local SGD with periodic parameter averaging, on one rank.

    `_shared` holds the last averaged parameters. `_weight` is the weighted count of the samples trained on since then.

    Args:
        strategy: The options of the rounds.
        context: This rank's training state, data and connections.
        replicas: Which ranks share a replica.
    """

    def __init__(self, strategy: RoundOptions, context: WorkerContext, replicas: RankPlacement) -> None:
        super().__init__(context, strategy.algorithm)
        fit_spec = context.task
        run = context.run
        layout = fit_spec.model.layout
        self._strategy = strategy
        self._m = layout.num_trainable
        self._replicas = len(replicas.ranks_by_host)
        self._members = _Members(context, replicas)
        # The moving average follows the global weights, so local steps leave it alone.
        without_ema = replace(fit_spec, training=replace(fit_spec.training, ema_decay=None))
        self._local_task = adapt_to_replicas(without_ema, self._replicas, self._members.ranks)
        self._compressed: CompressedGradientReducer | None = None
        self._sum_state = self._choose_sum(max(strategy.bits, STATE_BITS))
        self._sum_changes = self._choose_sum(strategy.bits)
        if strategy.compressor != Uncompressed():
            summed = [(self._reducer, layout.trainable_segments)]
            compressed = CompressedGradientReducer(
                strategy.compressor, summed, run.params.dtype, fit_spec.training.seed
            )
            restore_compressor_states(compressed.compressor_states, context)
            self._compressed = compressed
            self._sum_changes = lambda change: compressed.sum_over_ranks(change, run.step)
        if strategy.compressor != Uncompressed() or strategy.bits != EXACT_BITS:
            self._sum_changes = partial(self._sum_with_exact_buffers, self._sum_changes)
        self._outer = get_outer_optimizer_state(strategy.outer, run, self._m)
        self._shared = run.strategy_state.setdefault(SHARED_WEIGHTS, run.params.copy())
        self._weight = np.zeros(1)
        self._rounds = 0
        self._rounds_made = False
        self._distance = 0.0
        self._mean: Array = self._shared
        self._mean_step: int | None = None
        if not context.restore_rank_state(self._get_local_state_arrays()) and strategy.elastic is None:
            self._shared[...] = run.params  # the number of ranks has changed: restart from the average
        self._changed: ChangedEmbeddingRowTracker | None = None
        if fit_spec.sparse_embeddings is not None and strategy.elastic is None and self._compressed is None:
            self._changed = ChangedEmbeddingRowTracker(
                fit_spec.model, fit_spec.sparse_embeddings, run.params, self._shared
            )
        if run.step >= strategy.start_step:
            self._move_to_device(self._local_task)
        if self._resident is not None:
            self._members.connect(self._resident, context.network)

    def _run_step(self, epoch: int, index: int) -> StepStats:
        fit_spec = self.context.task
        step = self.context.run.step
        if step < self._strategy.start_step:
            compute = partial(self._compute_gradient, None, epoch, index)
            allreduce = partial(self._sum_gradients, self._allreduce_gradient)
            return ring_allreduce.step(compute, allreduce, self._update_synchronously)
        # The moving average advances only with a round. If there is one, rounds therefore also end with each epoch.
        t = index if fit_spec.training.ema_decay else step
        steps = range(max(step - t % self._strategy.period, self._strategy.start_step), step + 1)
        period = 1 if fit_spec.training.ema_decay and index + 1 == fit_spec.steps_per_epoch else self._strategy.period
        end_round = partial(self._communicate, self._end_round, steps)
        if self._resident is None:
            compute = partial(self._compute_gradient, None if self._changed is None else self._members, epoch, index)
            stats = model_averaging.step(compute, self._update_replica, end_round, t, period)
        else:
            queue = partial(self._resident.compute_gradient, epoch, index)
            stats = model_averaging.step(queue, partial(self._update_on_device, self._resident), end_round, t, period)
        self._changed_rows = None if self._changed is None else self._changed.rows
        return stats._replace(rows=fit_spec.count_rows_in_step(index))

    def parameters(self) -> Array:
        """Return the weighted average of all workers' parameters, or the center variable of elastic averaging."""
        run = self.context.run
        if self._mean_step == run.step:
            return self._mean.copy()
        result: Array = self._shared.copy()
        sample_fraction, _ = self._sync_sample_fraction_and_stop_requests()
        with self._select_changed_rows(AveragingRoundState(run.params, result, {}, {}, self._m)) as now:
            mean = (now.params - now.shared) * sample_fraction
            self.allreduce(mean)
            at = slice(now.trainable, None) if self._strategy.elastic is not None else slice(None)
            now.shared[at] += mean[at]
        self._mean = result
        self._mean_step = run.step
        return result.copy()

    def reports_skipped_updates(self) -> bool:
        return self._members.ranks.rank == 0

    def per_rank_state(self) -> Mapping[str, Array]:
        residuals = {} if self._compressed is None else export_compressor_states(self._compressed.compressor_states)
        return {**self._get_local_state_arrays(), **residuals}

    def collect_epoch_metrics(self) -> dict[str, Any]:
        record = super().collect_epoch_metrics() | {"rounds": self._rounds, "distance": self._distance}
        record["period"] = int(self._strategy.period)
        record["replicas"] = self._replicas
        self._rounds = 0
        return record | ({} if self._compressed is None else self._compressed.collect_traffic_metrics())

    def _get_local_state_arrays(self) -> dict[str, Array]:
        """Return this rank's parameters, sample weight and optimizer state by name."""
        slots = {f"opt/{name}": slot for name, slot in without_average(self.context.run.opt_state).items()}
        return {"params": self.context.run.params, "gained": self._weight, **slots}

    def _allreduce_gradient(self, own: StepGradient) -> StepGradient:
        """Sum the gradients of all ranks, in the warm-up before local SGD starts."""
        self.allreduce(own.sums.values)
        return own

    def _update_synchronously(self, total: StepGradient) -> StepStats:
        context = self.context
        skipped = context.run.skipped
        stats = total.apply(context.task, context.run)
        if context.comm.rank:  # a skipped synchronous step counts once
            context.run.skipped = skipped
        self._shared[...] = context.run.params
        return stats

    def _update_replica(self, own: StepGradient) -> StepStats:
        """Update this rank's replica with the gradients of the ranks that share the replica."""
        fit_spec = self._local_task
        self._weight += fit_spec.divisor(own.sums.sample_weight_sum, own.sums.num_rows)
        if self._changed is not None and own.working is not None:
            self._changed.add(own.working)
        return self._members.reduce_gradient(own).apply(fit_spec, self.context.run)

    def _update_on_device(self, resident: ResidentSteps, _: None = None) -> StepStats:
        stats = super()._update_on_device(resident)
        self._weight += self._local_task.divisor(stats.weight, stats.rows) / self._members.ranks.size
        return stats

    def _end_round(self, steps: range) -> None:
        """Combine the workers' weights, buffers and optimizer state after `steps`, in place. Collective."""
        strategy = self._strategy
        run = self.context.run
        sample_fraction, self._stop_requests = self._sync_sample_fraction_and_stop_requests()
        slots = {} if strategy.optimizer_state == "keep" else without_average(run.opt_state)
        average = select_average(run.opt_state)
        whole = AveragingRoundState(run.params, self._shared, self._outer, slots, self._m, average)
        with self._select_changed_rows(whole) as weights, weights.track_moving_average(self.context.task, steps):
            m = weights.trainable
            self._distance = float(np.linalg.norm(weights.params[:m] - weights.shared[:m]))
            own_buffers = weights.params[m:].copy()
            if strategy.elastic is None:
                lr = compute_mean_learning_rate(self.context.task, run, steps)
                outer_step = partial(weights.step_outer, strategy.outer, lr, self._replicas)
                model_averaging.average(weights.params, weights.shared, sample_fraction, self._sum_changes, outer_step)
            else:
                self._pull_toward_center(strategy.elastic, weights, sample_fraction)
            weights.params[m:] = weights.shared[m:] if strategy.statistics == "average" else own_buffers
            self._merge_optimizer_state(weights.slots, sample_fraction)
        if self._changed is not None:
            self._changed.clear()
            if strategy.optimizer_state == "reset" and not self._rounds_made:
                # This also resets the rows that synchronous updates have changed.
                self._merge_optimizer_state(slots, sample_fraction)
                run.mark_rows_changed(None)
            self._rounds_made = True
        self._weight.fill(0)
        self._rounds += 1
        if strategy.elastic is None and strategy.statistics == "average":
            self._mean = self._shared
            self._mean_step = run.step

    def _select_changed_rows(self, whole: AveragingRoundState) -> AbstractContextManager[AveragingRoundState]:
        """Return a context with `whole`, less the embedding rows that no rank changed. All ranks must call this."""
        working = None if self._changed is None else self._changed.gather_union(self.context.comm)
        if working is not None:
            self.context.run.mark_rows_changed(working.rows)
        return whole.restrict_to_embedding_rows(working)

    def _sync_sample_fraction_and_stop_requests(self) -> tuple[float, float]:
        """Return this rank's coefficient in the parameter average, and the number of ranks that request a stop.

        The coefficient is the rank's fraction of the gradients' divisors since the last average. If all rows had
        weight 0, the ranks count equally, so that the averaged optimizer state is kept.
        """
        totals = np.array([self._weight[0], self.context.stop_request is not None])
        self.allreduce(totals)
        total, stop_requests = totals.tolist()
        return (float(self._weight[0]) / total if total else 1 / self.context.comm.size), stop_requests

    def _pull_toward_center(self, elastic: Elastic, weights: AveragingRoundState, sample_fraction: float) -> None:
        """Move the workers and the center toward each other, in place. The workers' weights stay different."""
        m = weights.trainable
        pull = elastic.pull_toward_center(weights.params[:m], weights.shared[:m], self._replicas)
        pull /= self._members.ranks.size  # each replica pulls once
        self.allreduce(pull)
        self.allreduce(change := (weights.params[m:] - weights.shared[m:]) * sample_fraction)
        weights.shared[:m] += pull
        weights.shared[m:] += change

    def _choose_sum(self, bits: int) -> Callable[[Array], None]:
        """Return the function that sums a vector over all ranks in place, with messages of `bits` bits per value."""
        if bits == EXACT_BITS:
            return self.allreduce
        seed = self.context.task.training.seed
        return lambda vec: self._members.sum_quantized(vec, QUANTIZERS[bits], seed, self.context.run.step)

    def _sum_with_exact_buffers(self, sum_weights: Callable[[Array], None], change: Array) -> None:
        """Sum `change` over all ranks in place: trainable weights with the lossy `sum_weights`, and buffers exactly."""
        m = change.size - (self.context.task.model.layout.size - self._m)
        sum_weights(change[:m])
        self.allreduce(change[m:])

    def _merge_optimizer_state(self, state: Mapping[str, Array], sample_fraction: float) -> None:
        """Reset or average the local optimizer state, in place."""
        if self._strategy.optimizer_state == "reset":
            for slot in state.values():
                slot.fill(0)
            return
        for name in sorted(name for name, slot in state.items() if slot.dtype.kind == "f"):
            state[name][...] *= sample_fraction
            self._sum_state(state[name])
