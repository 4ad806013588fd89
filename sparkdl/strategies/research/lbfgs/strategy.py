"""The L-BFGS strategy, with gradients reduced by allreduce or by tree aggregation."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np

from sparkdl import simulate
from sparkdl._base.fields import COUNT, NON_NEGATIVE
from sparkdl._base.typing import Array
from sparkdl.backends.base import Backend, BroadcastRef, Shards, TaskSlots
from sparkdl.data import ShardHandle
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.errors import ConfigError
from sparkdl.nn import Ctx
from sparkdl.strategies._core_steps import ReducerSteps
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.research.lbfgs.solver import Solver, allocate_curvature_history, compute_full_gradient
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.strategies.tree_aggregate import DriverSteps, TreeAggregate, choose_tree_depth
from sparkdl.train import FitSpec, PartialResult, StepResult, StepVector, TrainingLoop, TrainState
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.step.gradient import get_cached_shard_worker


@dataclass(frozen=True)
class LBFGS(PeerStrategy):
    """Minimize the full-batch loss with L-BFGS and a strong Wolfe line search.

    One epoch is one iteration, so `epochs` is the iteration limit. The optimizer, the learning rate schedule and the
    batch size are not used. The result is independent of the worker count up to rounding. The loss must be a
    deterministic function of the weights, which excludes dropout, batch normalization and data augmentation.

    Args:
        history: Number of curvature pairs. Each pair takes twice the memory of the weights.
        tol: Stop when an iteration lowers the objective by at most this fraction.
        l2: Adds `l2 / 2` times the squared norm of the weight matrices, without biases, to the mean loss.
        max_evaluations: Maximum number of passes over the data per line search.
        through: "peers" reduces gradients by allreduce, and by default falls back to "driver" if the workers cannot
            connect. "driver" uses tree aggregation.
    """

    history: int = field(default=10, metadata=COUNT)
    tol: float = field(default=1e-6, metadata=NON_NEGATIVE)
    l2: float = field(default=0.0, metadata=NON_NEGATIVE)
    max_evaluations: int = field(default=20, metadata=COUNT)
    through: Literal["peers", "driver"] = "peers"
    on_insufficient_slots: Literal["error", "run", "tree_aggregate"] = field(default="tree_aggregate", kw_only=True)

    def plan(self, workers: int, slots: TaskSlots) -> tuple[Strategy, int]:
        return (self, workers) if self.through == "driver" else super().plan(workers, slots)

    def create_fallback(self) -> LBFGS:
        return replace(self, through="driver")

    def describe_fallback_changes(self) -> list[str]:
        return []

    def to_full_batch_spec(self, task: FitSpec) -> FitSpec:
        """Return a copy of the training configuration in which each epoch is one step over all training rows.

        Args:
            task: The model, data description and hyperparameters of the fit.

        Returns:
            The copy, with gradient accumulation and sparse embedding updates disabled.
        """
        rows = max(1, task.info.train_rows)
        training = replace(task.training, batch_size=rows, accumulate=1, steps_per_epoch=None)
        if training.device != "cpu" and training.precision == "auto":  # a line search compares nearly equal losses
            training = replace(training, precision="float32")
        return replace(task, training=replace(training, embedding_updates="dense"))

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        _check_model_is_deterministic(loop.task, loop.run.params)
        loop.task = self.to_full_batch_spec(loop.task)
        loop.run.steps_per_epoch = 1
        loop.run.marks = None
        loop.callbacks.items["Convergence"] = _StopOnConvergence()
        allocate_curvature_history(loop.run, self.history)
        if self.through == "peers":
            super().train(loop, shards, backend)
            return
        with loop.manage_fit_lifecycle():
            self.continue_training(loop, shards, backend)

    def continue_training(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        """Run the remaining iterations by tree aggregation, without restarting callbacks.

        Args:
            loop: The training loop, whose state is updated in place.
            shards: The training data, one shard per worker.
            backend: Runs the workers, as threads, processes or Spark tasks.
        """
        with backend.share(loop.task) as task:
            loop.run_remaining_epochs(_DriverLbfgsTrainer(self, loop, shards, backend, task))

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        return _AllReduceLbfgsTrainer(self, context)

    @property
    def traits(self) -> StrategyTraits:
        return super().traits._replace(is_full_batch=True, adapt_task=self.to_full_batch_spec)

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        from sparkdl.simulate.synchronous import SimulatedAllReduce

        return TreeAggregate().simulated(workers) if self.through == "driver" else SimulatedAllReduce("auto", 0)


def _check_model_is_deterministic(fit_spec: FitSpec, params: Array) -> None:
    """Raise ConfigError if any layer, including a custom one, draws random numbers or keeps running statistics."""
    model = replace(fit_spec.model, device="cpu")  # a device would draw its seed from the generator
    rng = np.random.default_rng(0)
    initial_state = rng.bit_generator.state
    if not getattr(model.net, "pads_inputs", False):  # such a network takes no zeros, and declares its randomness
        with np.errstate(all="ignore"):
            model.forward(params, np.zeros((2, *model.in_shape), params.dtype), Ctx(train=True, rng=rng))
    if rng.bit_generator.state != initial_state or model.layout.size > model.layout.num_trainable:
        raise ConfigError(
            "LBFGS needs a deterministic loss, but a layer of this network draws random numbers or keeps batch "
            'statistics. Remove that layer or use the "allreduce" strategy.'
        )


class _StopOnConvergence(Callback):
    """Ends the fit on the driver once the solver reports convergence, including after a resume."""

    def begin(self, run: TrainState) -> None:
        if len(run.history) > run.stale_epochs:
            self.epoch_end(run, run.history[-1])

    def epoch_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        if logs.get("converged"):
            run.stop(f"L-BFGS converged after {run.epoch} iterations")


class _AllReduceLbfgsTrainer(ReducerSteps):
    """Runs the same solver on every rank, with gradients summed by allreduce."""

    def __init__(self, options: LBFGS, context: WorkerContext) -> None:
        super().__init__(context)
        self._solver = Solver(
            context.task, context.run, self._sum_full_gradient, options.tol, options.l2, options.max_evaluations
        )

    def step(self, epoch: int, index: int) -> StepResult:
        return self._solver.iterate()

    def collect_epoch_metrics(self) -> dict[str, Any]:
        return super().collect_epoch_metrics() | self._solver.record

    def _sum_full_gradient(self, params: Array) -> PartialResult:
        started = time.perf_counter()
        part = compute_full_gradient(self.context.worker, params)
        computed = time.perf_counter()
        self.allreduce(part.vec)
        self.context.record_time_breakdown(started, 0.0, time.perf_counter() - computed)
        return part


class _DriverLbfgsTrainer(DriverSteps):
    """Runs the solver on the driver, with one backend job per evaluation of the objective."""

    def __init__(
        self, options: LBFGS, loop: TrainingLoop, shards: Shards, backend: Backend, task: BroadcastRef[FitSpec]
    ) -> None:
        super().__init__(loop, shards, backend, task, options.network.operation_timeout_s)
        nbytes = 8 * StepVector.compute_buffer_length(loop.task.model.layout)
        self._depth = choose_tree_depth(len(shards.handles), nbytes, backend.max_result_bytes)
        self._solver = Solver(
            loop.task, loop.run, self._sum_full_gradient, options.tol, options.l2, options.max_evaluations
        )

    def step(self, epoch: int, index: int) -> StepResult:
        with self._loop.save_if_failing():  # the weights change only after the line search
            return self._solver.iterate()

    def collect_epoch_metrics(self) -> dict[str, Any]:
        return self._solver.record

    def _sum_full_gradient(self, params: Array) -> PartialResult:
        started = time.perf_counter()
        part = self._sum_over_shards(_compute_shard_gradient, params, self._pace)
        self._loop.run.record_job_usage(part.usage, time.perf_counter() - started, kernels=part.kernels)
        return part


def _compute_shard_gradient(
    task: BroadcastRef[FitSpec], params: BroadcastRef[Array], handle: ShardHandle
) -> PartialResult:
    return PartialResult.compute_and_measure_usage(
        handle.part, lambda: compute_full_gradient(get_cached_shard_worker(task.value, handle), params.value)
    )
