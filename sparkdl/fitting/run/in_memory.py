"""Training an additional network for a fit in the calling thread, on preprocessed rows in memory."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.threads import LocalBackend
from sparkdl.data import ShardReader
from sparkdl.data.shards.reader import Batch
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.train import FitSpec, StepResult, StepRunner, TrainingLoop, TrainState
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.resident import can_stay_on_device, train_alone_on_device
from sparkdl.train.sparse.exchange import EmbeddingExchange
from sparkdl.train.step.divisor import Divisor, sum_loss_weights
from sparkdl.train.step.gradient import RowAssignment, ShardWorker


def initialize_network(fit_spec: FitSpec, freeze: Sequence[str]) -> tuple[FitSpec, TrainState]:
    """Return the `FitSpec` with the `freeze` patterns applied, and the initial training state."""
    return StartingPoint({}).initialize_training_state(fit_spec, LocalBackend(), None, freeze)[:2]


def train_in_memory(
    fit_spec: FitSpec, run: TrainState, train: Batch, valid: Batch, callbacks: Sequence[Callback]
) -> None:
    """Train `run` in place on in-memory rows. `fit_spec.info` must describe the rows as one shard.

    Raises:
        TrainingError: If the training diverges.
    """
    if fit_spec.is_weighted:
        fit_spec = replace(
            fit_spec, divisor=Divisor.from_total(sum_loss_weights(fit_spec.model, *train[1:]), len(train[1]))
        )
    worker = ShardWorker(fit_spec, ShardReader.from_batches(fit_spec.info, train, valid), RowAssignment(0))
    with closing(worker), np.errstate(all="ignore"):
        loop = TrainingLoop(fit_spec, run, callbacks)
        with loop.manage_fit_lifecycle():
            if can_stay_on_device(fit_spec):
                train_alone_on_device(loop, worker)
            else:
                loop.run_remaining_epochs(_SingleWorkerSteps(worker, run))


@dataclass
class Stop(Callback):
    """Stops training after `steps` updates, or once `signals` has been asked to stop."""

    signals: TrainState
    steps: float = math.inf

    def step_end(self, run: TrainState, logs: object) -> None:
        if self.signals.stop_reason is not None or run.step >= self.steps:
            run.stop(self.signals.stop_reason or "reached the best epoch of other networks")


@dataclass(frozen=True)
class _SingleWorkerSteps(StepRunner):
    worker: ShardWorker
    run: TrainState

    def step(self, epoch: int, index: int) -> StepResult:
        part, gradient, _ = self.worker.compute_step_gradient(EmbeddingExchange(), self.run.params, epoch, index)
        return StepResult(gradient.apply(self.worker.task, self.run), part.metrics, changed=part.rows)

    def evaluate(self, params: Array) -> Array:
        return self.worker.evaluate(params).metrics
