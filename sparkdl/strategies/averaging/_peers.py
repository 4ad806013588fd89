"""Model averaging among peers: every rank takes local steps, and an allreduce ends each round."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.backends.base import GroupMembership
from sparkdl.comm import Transport, allgatherv, allreduce
from sparkdl.comm.compress import BFloat16, Compressor, Uncompressed, compressed_allreduce
from sparkdl.comm.compress.stochastic import ScatteredQSGD
from sparkdl.comm.topology import RankPlacement
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.defaults.local_steps import EXACT_BITS
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.reduction import (
    CompressedGradientReducer,
    export_compressor_states,
    restore_compressor_states,
)
from sparkdl.optim import Elastic, OuterOptimizer
from sparkdl.optim.muon import Ranks
from sparkdl.strategies._local_steps import SHARED_WEIGHTS, STATE_BITS, ReplicaSteps, adapt_to_replicas
from sparkdl.strategies.averaging.driver import get_outer_optimizer_state
from sparkdl.strategies.averaging.rounds import (
    AveragingRoundState,
    ChangedEmbeddingRowTracker,
    compute_mean_learning_rate,
)
from sparkdl.train import EmbeddingWorkingSet, PartialResult, StepResult, StepStats, apply_update
from sparkdl.train.read_ahead import read_ahead
from sparkdl.train.sparse.exchange import EmbeddingExchange, StepGradient
from sparkdl.train.weight_average import select_average, without_average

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


class PeerAveragingTrainer(ReplicaSteps):
    """Local SGD with periodic parameter averaging, on one rank.

    `_shared` holds the last averaged parameters. `_weight` is the weighted count of the samples trained on since then.

    Args:
        strategy: The options of the rounds.
        context: This rank's training state, data and connections.
        replicas: Which ranks share a replica.
    """

    def __init__(self, strategy: RoundOptions, context: WorkerContext, replicas: RankPlacement) -> None:
        super().__init__(context, strategy.algorithm)
        task = context.task
        run = context.run
        layout = task.model.layout
        self._strategy = strategy
        self._m = layout.num_trainable
        self._replicas = len(replicas.ranks_by_host)
        self._members = _Members(context, replicas)
        # The moving average follows the global weights, so local steps leave it alone.
        without_ema = replace(task, training=replace(task.training, ema_decay=None))
        self._local_task = adapt_to_replicas(without_ema, self._replicas, self._members.ranks)
        self._compressed: CompressedGradientReducer | None = None
        if strategy.compressor != Uncompressed():
            summed = [(self._reducer, layout.trainable_segments)]
            self._compressed = CompressedGradientReducer(
                strategy.compressor, summed, run.params.dtype, task.training.seed
            )
            restore_compressor_states(self._compressed.compressor_states, context)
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
        if task.sparse_embeddings is not None and strategy.elastic is None and self._compressed is None:
            self._changed = ChangedEmbeddingRowTracker(task.model, task.sparse_embeddings, run.params, self._shared)

    def step(self, epoch: int, index: int) -> StepResult:
        context = self.context
        run = self.context.run
        started = time.perf_counter()
        read_s = read_ahead(context.worker, epoch, index)
        changed: Array | None = None
        if run.step < self._strategy.start_step:
            part = context.worker.gradient(run.params, epoch, index, self._sums)
            summary, stop_requests, exposed_s = self._step_synchronously()
        else:
            part, summary = self._step_locally(epoch, index)
            stop_requests, exposed_s = self._average_weights_if_due(index)
            changed = None if self._changed is None else self._changed.rows
        context.record_time_breakdown(started, read_s + part.data_s, exposed_s)
        context.stop_if_requested(stop_requests)
        return StepResult(summary, part.metrics, part.profile, changed=changed)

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
        return {
            **self._get_local_state_arrays(),
            **({} if self._compressed is None else export_compressor_states(self._compressed.compressor_states)),
        }

    def collect_epoch_metrics(self) -> dict[str, Any]:
        record = super().collect_epoch_metrics() | {"rounds": self._rounds, "distance": self._distance}
        record["meetings"] = self._rounds  # the history key of the first release
        record["period"] = int(self._strategy.period)
        record["replicas"] = self._replicas
        self._rounds = 0
        return record | ({} if self._compressed is None else self._compressed.collect_traffic_metrics())

    def _get_local_state_arrays(self) -> dict[str, Array]:
        """Return this rank's parameters, sample weight and optimizer state by name."""
        slots = {f"opt/{name}": slot for name, slot in without_average(self.context.run.opt_state).items()}
        return {"params": self.context.run.params, "gained": self._weight, **slots}

    def _step_synchronously(self) -> tuple[StepStats, float, float]:
        """Allreduce the gradients and apply them, as in the warm-up before local SGD starts.

        Return the step's statistics, the number of ranks that request a stop, and the seconds spent communicating.
        """
        context = self.context
        sums = self._sums
        started = time.perf_counter()
        sums.request_stop(context.stop_request is not None)
        self.allreduce(sums.values)
        exposed_s = time.perf_counter() - started
        skipped = context.run.skipped
        summary = apply_update(context.task, context.run, sums)
        if context.comm.rank:  # a skipped synchronous step counts once
            context.run.skipped = skipped
        self._shared[...] = context.run.params
        return summary, sums.num_stop_requests, exposed_s

    def _step_locally(self, epoch: int, index: int) -> tuple[PartialResult, StepStats]:
        """Train this rank's replica on one minibatch, updating embedding tables sparsely if enabled."""
        task = self._local_task
        run = self.context.run
        exchange = None if self._changed is None else self._members
        part, own, _ = self.context.worker.compute_step_gradient(exchange, run.params, epoch, index, self._sums)
        self._weight += task.divisor(own.sums.sample_weight_sum, own.sums.num_rows)
        if self._changed is not None and own.working is not None:
            self._changed.add(own.working)
        summary = self._members.reduce_gradient(own).apply(task, run)
        return part, summary._replace(rows=task.count_rows_in_step(index))

    def _find_finished_round(self, index: int) -> range:
        """Return the steps of the round that the step at position `index` of the epoch has finished, if any.

        The moving average advances only with a round. If there is one, rounds therefore also end with each epoch.
        """
        task = self.context.task
        step = self.context.run.step
        period = self._strategy.period
        length = 1 + (index if task.training.ema_decay else step - 1) % period
        if length < period and not (task.training.ema_decay and index + 1 == task.steps_per_epoch):
            return range(0)
        return range(max(step - length, self._strategy.start_step), step)

    def _average_weights_if_due(self, index: int) -> tuple[float, float]:
        """Average the workers' weights if the step at position `index` of the epoch has finished a round.

        Return the number of ranks that request a stop and the seconds spent communicating.
        """
        strategy = self._strategy
        run = self.context.run
        if not (steps := self._find_finished_round(index)):
            return 0.0, 0.0
        started = time.perf_counter()
        sample_fraction, stop_requests = self._sync_sample_fraction_and_stop_requests()
        slots = {} if strategy.optimizer_state == "keep" else without_average(run.opt_state)
        whole = AveragingRoundState(
            run.params, self._shared, self._outer, slots, self._m, select_average(run.opt_state)
        )
        with self._select_changed_rows(whole) as weights, weights.track_moving_average(self.context.task, steps):
            self._apply_averaging_round(weights, sample_fraction, steps)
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
        return stop_requests, time.perf_counter() - started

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

    def _apply_averaging_round(self, weights: AveragingRoundState, sample_fraction: float, steps: range) -> None:
        """Combine the workers' weights, buffers and optimizer state at the end of a round, in place. Collective.

        `sample_fraction` is this rank's coefficient in the averages: its fraction of the round's total sample weight.
        """
        strategy = self._strategy
        m = weights.trainable
        change = weights.params - weights.shared
        self._distance = float(np.linalg.norm(change[:m]))
        change *= sample_fraction
        if strategy.elastic is None:
            self._average(weights, change, steps)
        else:
            self._pull_toward_center(strategy.elastic, weights, change)
        if strategy.statistics == "average":
            weights.params[m:] = weights.shared[m:]
        self._merge_optimizer_state(weights.slots, sample_fraction)

    def _average(self, weights: AveragingRoundState, change: Array, steps: range) -> None:
        """Set all workers' weights to their mean, in place. The ranks' weighted changes sum to the mean change."""
        self._allreduce_parameter_changes(change, weights.trainable)
        lr = compute_mean_learning_rate(self.context.task, self.context.run, steps)
        weights.apply_mean_change(change, self._strategy.outer, lr, self._replicas)

    def _pull_toward_center(self, elastic: Elastic, weights: AveragingRoundState, change: Array) -> None:
        """Move the workers and the center toward each other, in place. The workers' weights stay different."""
        m = weights.trainable
        pull = elastic.pull_toward_center(weights.params[:m], weights.shared[:m], self._replicas)
        pull /= self._members.ranks.size  # each replica pulls once
        self.allreduce(pull)
        self.allreduce(change[m:])
        weights.shared[:m] += pull
        weights.shared[m:] += change[m:]

    def _allreduce_parameter_changes(self, delta: Array, trainable: int) -> None:
        """Sum the changes over all ranks, in place. Buffers are never compressed."""
        if self._compressed is None and self._strategy.bits == EXACT_BITS:
            self.allreduce(delta)
            return
        if self._compressed is None:
            self._allreduce_in_bits(delta[:trainable], self._strategy.bits)
        else:
            self._compressed.sum_over_ranks(delta[:trainable], self.context.run.step)
        self.allreduce(delta[trainable:])

    def _allreduce_in_bits(self, vec: Array, bits: int) -> None:
        if bits == EXACT_BITS:
            self.allreduce(vec)
        else:
            self._members.sum_quantized(vec, QUANTIZERS[bits], self.context.task.training.seed, self.context.run.step)

    def _merge_optimizer_state(self, state: Mapping[str, Array], sample_fraction: float) -> None:
        """Reset or average the local optimizer state, in place."""
        if self._strategy.optimizer_state == "reset":
            for slot in state.values():
                slot.fill(0)
            return
        for name in sorted(name for name, slot in state.items() if slot.dtype.kind == "f"):
            state[name][...] *= sample_fraction
            self._allreduce_in_bits(state[name], max(self._strategy.bits, STATE_BITS))
