"""Local SGD: workers train independently and average their weights every `period` steps.

McMahan et al. 2017 (arXiv:1602.05629), Stich 2019 (arXiv:1805.09767), Lin et al. 2020 (post-local SGD,
arXiv:1808.07217); outer optimizers and elastic averaging are in `optim.outer`.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from sparkdl import simulate
from sparkdl._typing import Array
from sparkdl.backends.base import Backend, Shards, TaskSlots
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.reduce.reduction import (
    CompressedGradientReducer,
    check_algorithm_suits_hosts,
    check_allreduce_algorithm_name,
    create_reducer,
    export_compressor_states,
    restore_compressor_states,
)
from sparkdl.fields import COUNT, NATURAL
from sparkdl.optim import Average, Elastic, OuterOptimizer
from sparkdl.strategies._traits import StrategyTraits
from sparkdl.strategies.averaging.driver import DriverAveragingTrainer, LocalSgdConfig, get_outer_optimizer_state
from sparkdl.strategies.averaging.rounds import AveragingRoundState, ChangedEmbeddingRowTracker
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.tree_aggregate import DRIVER_BYTES_PER_S, STAGE_S
from sparkdl.train import PartialResult, StepResult, StepStats, StepVector, TrainingLoop, apply_update
from sparkdl.train.sparse.dirty_rows import EmbeddingRowSelection
from sparkdl.train.update import learning_rate

__all__ = ["ModelAveraging"]


@dataclass(frozen=True)
class ModelAveraging(PeerStrategy):
    """Train a local model on each worker and average the weights periodically (local SGD).

    Each worker is weighted by the samples that it processed in the round, so period 1 with plain SGD equals synchronous
    SGD. Validation, checkpoints and the final model use the average.

    Args:
        period: Local steps between two averages.
        outer: Optimizer applied to the average: plain averaging, SlowMo, BMUF or DiLoCo.
        elastic: Use elastic averaging (EASGD, or EAMSGD with momentum) instead of `outer`.
        optimizer_state: Whether each worker's optimizer state is kept, averaged or reset after a round.
        statistics: Whether batch normalization statistics are averaged or kept per worker.
        start_step: Number of synchronous steps before local training starts (post-local SGD).
        compressor: Compressor for the weight changes. Not used with `elastic`.
        algorithm: Allreduce algorithm, as in `AllReduce`.
        through: "peers" averages by allreduce. "driver" runs each round as one Spark job, which needs no concurrent
            task slots and relies on Spark's retries; `optimizer_state` must then be "average" or "reset".

    Raises:
        ConfigError: If two options are incompatible.
    """

    period: int = field(default=8, metadata=COUNT)
    outer: OuterOptimizer = field(default_factory=Average)
    elastic: Elastic | None = None
    optimizer_state: Literal["keep", "average", "reset"] = "keep"
    statistics: Literal["average", "keep"] = "average"
    start_step: int = field(default=0, metadata=NATURAL)
    compressor: Compressor = field(default_factory=Uncompressed)
    algorithm: str = "auto"
    through: Literal["peers", "driver"] = "peers"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_allreduce_algorithm_name(self.algorithm)
        check_compatibility(self)

    def plan(self, workers: int, slots: TaskSlots) -> tuple[Strategy, int]:
        if self.through == "driver":
            return self, workers
        check_algorithm_suits_hosts(self.algorithm, slots)
        return super().plan(workers, slots)

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        if self.through == "peers":
            super().train(loop, shards, backend)
            return
        with backend.share(loop.task) as task:
            average_slots = self.optimizer_state == "average"
            timeout_s = self.network.operation_timeout_s
            rounds = LocalSgdConfig(self.period, self.outer, self.start_step, average_slots, timeout_s)
            loop.fit(DriverAveragingTrainer(rounds, loop, shards, backend, task))

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        return _AveragingTrainer(self, context)

    @property
    def _traits(self) -> StrategyTraits:
        return super()._traits._replace(is_resizable=True, exchange="rare", state="replicated")

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        # The synchronous warm-up is not modeled.
        if self.through == "driver":
            return simulate.SimulatedDriverAggregation(STAGE_S, DRIVER_BYTES_PER_S, self.period, slots=True)
        averaged = self.optimizer_state == "average"
        return simulate.SimulatedAveraging(self.period, self.algorithm, self.compressor, slots=averaged)


class _AveragingTrainer(WorkerSteps):
    """Local SGD with periodic parameter averaging, on one rank.

    `_shared` holds the last averaged parameters. `_weight` is the weighted count of the samples trained on since then.
    """

    def __init__(self, strategy: ModelAveraging, context: WorkerContext) -> None:
        super().__init__(context)
        run = context.run
        layout = context.task.model.layout
        self._strategy = strategy
        self._m = layout.num_trainable
        self._reducer = create_reducer(strategy.algorithm, context)
        self._sums = StepVector.empty(layout, run.params.dtype)
        self._compressed: CompressedGradientReducer | None = None
        if strategy.compressor != Uncompressed():
            summed = [(self._reducer, layout.trainable_segments)]
            self._compressed = CompressedGradientReducer(
                strategy.compressor, summed, run.params.dtype, context.task.training.seed
            )
            restore_compressor_states(self._compressed.compressor_states, context)
        self._outer = get_outer_optimizer_state(strategy.outer, run, self._m)
        self._shared = run.strategy_state.setdefault("shared", run.params.copy())
        self._weight = np.zeros(1)
        self._rounds = 0
        self._rounds_made = False
        self._distance = 0.0
        if not context.restore_rank_state(self._get_local_state_arrays()) and strategy.elastic is None:
            self._shared[...] = run.params  # the number of ranks has changed: restart from the average
        self._changed: ChangedEmbeddingRowTracker | None = None
        if context.task.sparse_embeddings is not None and strategy.elastic is None and self._compressed is None:
            self._changed = ChangedEmbeddingRowTracker(
                context.task.model, context.task.sparse_embeddings, run.params, self._shared
            )

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def step(self, epoch: int, index: int) -> StepResult:
        context = self.context
        run = self.context.run
        started = time.perf_counter()
        changed: Array | None = None
        if run.step < self._strategy.start_step:
            part = context.worker.gradient(run.params, epoch, index, self._sums)
            summary, stop_requests, exposed_s = self._step_synchronously()
        else:
            part, summary = self._step_locally(epoch, index)
            stop_requests, exposed_s = self._average_weights_if_due()
            changed = None if self._changed is None else self._changed.rows
        context.record_time_breakdown(started, part.data_s, exposed_s)
        context.stop_if_requested(stop_requests)
        return StepResult(summary, part.metrics, part.profile, changed=changed)

    def parameters(self) -> Array:
        """Return the weighted average of all workers' parameters, or the center variable of elastic averaging."""
        result: Array = self._shared.copy()
        sample_fraction, _ = self._sync_sample_fraction_and_stop_requests()
        with self._select_vectors_to_average(result) as now:
            mean = (now.params - now.shared) * sample_fraction
            self.allreduce(mean)
            at = slice(now.trainable, None) if self._strategy.elastic is not None else slice(None)
            now.shared[at] += mean[at]
        return result

    def changed_embedding_rows(self) -> EmbeddingRowSelection | None:
        return self.context.run.changed_rows()

    def reports_skipped_updates(self) -> bool:
        return True

    def per_rank_state(self) -> Mapping[str, Array]:
        return {
            **self._get_local_state_arrays(),
            **({} if self._compressed is None else export_compressor_states(self._compressed.compressor_states)),
        }

    def collect_epoch_metrics(self) -> dict[str, Any]:
        record = super().collect_epoch_metrics() | {"rounds": self._rounds, "distance": self._distance}
        record["meetings"] = self._rounds  # the history key of the first release
        self._rounds = 0
        return record | ({} if self._compressed is None else self._compressed.collect_traffic_metrics())

    def _get_local_state_arrays(self) -> dict[str, Array]:
        """Return this rank's parameters, sample weight and optimizer state by name."""
        slots = {f"opt/{name}": slot for name, slot in self.context.run.opt_state.items()}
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
        """Train on one minibatch without communication, updating embedding tables sparsely if enabled."""
        task, run = self.context.task, self.context.run
        part, own, _ = self.context.worker._compute_step_gradient(self._changed, run.params, epoch, index, self._sums)
        self._weight += own.sums.sample_weight_sum
        return part, own.apply(task, run)._replace(rows=task.count_rows_in_step(index))

    def _average_weights_if_due(self) -> tuple[float, float]:
        """Average the workers' weights if the step number is a multiple of the averaging period.

        Return the number of ranks that request a stop and the seconds spent communicating.
        """
        if self.context.run.step % self._strategy.period:
            return 0.0, 0.0
        started = time.perf_counter()
        sample_fraction, stop_requests = self._sync_sample_fraction_and_stop_requests()
        with self._select_vectors_to_average(self._shared) as weights:
            self._apply_averaging_round(weights, sample_fraction)
        if self._changed is not None:
            self._changed.clear()
            if self._strategy.optimizer_state == "reset" and not self._rounds_made:
                # This also resets the rows that synchronous updates have changed.
                self._merge_optimizer_state(self.context.run.opt_state, sample_fraction)
                self.context.run.mark_rows_changed(None)
            self._rounds_made = True
        self._weight.fill(0)
        self._rounds += 1
        return stop_requests, time.perf_counter() - started

    @contextmanager
    def _select_vectors_to_average(self, global_params: Array) -> Iterator[AveragingRoundState]:
        """Yield the weights to average, leaving out embedding rows that no rank changed. All ranks must call this."""
        run = self.context.run
        slots = {} if self._strategy.optimizer_state == "keep" else run.opt_state
        whole = AveragingRoundState(run.params, global_params, self._outer, slots, self._m)
        if self._changed is None:
            yield whole
            return
        working = self._changed.gather_union(self.context.comm)
        run.mark_rows_changed(working.rows)
        with whole.restrict_to_embedding_rows(working) as part:
            yield part

    def _sync_sample_fraction_and_stop_requests(self) -> tuple[float, float]:
        """Return this rank's coefficient in the parameter average, and the number of ranks that request a stop.

        The coefficient is the rank's fraction of the weighted sample count since the last average. If all rows had
        weight 0, the ranks count equally, so that the averaged optimizer state is kept.
        """
        totals = np.array([self._weight[0], self.context.stop_request is not None])
        self.allreduce(totals)
        total, stop_requests = totals.tolist()
        return (float(self._weight[0]) / total if total else 1 / self.context.comm.size), stop_requests

    def _apply_averaging_round(self, weights: AveragingRoundState, sample_fraction: float) -> None:
        """Combine the workers' weights, buffers and optimizer state at the end of a round, in place. Collective.

        The outer optimizer updates the global weights from the workers' weighted average, and every worker continues
        from the result. In elastic mode, each worker and the center variable instead move toward each other, so the
        workers' weights stay different.

        In both modes, non-trainable buffers are averaged into the global vector, and replace the worker's buffers if
        `statistics` is "average". The local optimizer state is kept, averaged or reset, as `optimizer_state` selects.

        Args:
            weights: The local and global parameters, and the state of the outer and local optimizers.
            sample_fraction: This rank's coefficient in the averages: its fraction of the round's total sample weight.
        """
        strategy = self._strategy
        m = weights.trainable
        params, shared = weights.params, weights.shared
        delta = params - shared
        self._distance = float(np.linalg.norm(delta[:m]))
        delta *= sample_fraction
        if strategy.elastic is not None:
            pull = strategy.elastic.pull_toward_center(params[:m], shared[:m], self.context.comm.size)
            self.allreduce(pull)
            shared[:m] += pull
            self.allreduce(delta[m:])
        else:
            self._allreduce_parameter_changes(delta)
            delta[:m] += shared[:m]
            lr = learning_rate(self.context.task, self.context.run)
            strategy.outer.step(shared[:m], delta[:m], dict(weights.outer), lr, self.context.comm.size)
            params[:m] = shared[:m]
        shared[m:] += delta[m:]
        if strategy.statistics == "average":
            params[m:] = shared[m:]
        self._merge_optimizer_state(weights.slots, sample_fraction)

    def _allreduce_parameter_changes(self, delta: Array) -> None:
        if self._compressed is None:
            self.allreduce(delta)
        else:
            self._compressed.sum_over_ranks(delta[: self._m], self.context.run.step)
            self.allreduce(delta[self._m :])

    def _merge_optimizer_state(self, state: Mapping[str, Array], sample_fraction: float) -> None:
        """Reset or average the local optimizer state, in place."""
        if self._strategy.optimizer_state == "reset":
            for slot in state.values():
                slot.fill(0)
            return
        for name in sorted(name for name, slot in state.items() if slot.dtype.kind == "f"):
            state[name][...] *= sample_fraction
            self.allreduce(state[name])
