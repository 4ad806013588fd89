"""Choosing the fast training step on a device, and running it for a worker that trains alone."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from sparkdl._base.devices import require_device
from sparkdl._base.resources import available_cpus
from sparkdl._base.typing import Array
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.train.config import FitSpec
from sparkdl.train.loop import TrainingLoop
from sparkdl.train.profiling.usage import ResourceUsage, format_host_and_pid
from sparkdl.train.state import TrainState
from sparkdl.train.step.gradient import ShardWorker
from sparkdl.train.steps import StepResult, StepRunner

if TYPE_CHECKING:
    from sparkdl.device.steps import ResidentSteps

MAX_EXCHANGED_VALUES = 1 << 25  # a model with larger sparse embeddings exchanges only the rows that its steps use


def can_stay_on_device(fit_spec: FitSpec) -> bool:
    """Return whether the weights can stay on the workers' devices between steps. All ranks get the same answer.

    Otherwise the devices compute only the gradients, and the host does everything else as it does for NumPy's.
    """
    training = fit_spec.training
    if training.device == "cpu":
        return False
    from sparkdl.device.optimizers import runs_on_device

    is_alone = len(fit_spec.info.train_counts) == 1
    is_one_pass = is_alone and training.accumulate == 1 and training.microbatch_size is None
    is_large = fit_spec.sparse_embeddings is not None and fit_spec.model.layout.size > MAX_EXCHANGED_VALUES
    return (
        runs_on_device(fit_spec.optimizer)
        and all(fit_spec.info.train_counts)
        and not training.profile
        and (is_one_pass or not shares_negatives(fit_spec.model.loss))
        and (is_alone or not is_large)
    )


def open_resident_steps(fit_spec: FitSpec, run: TrainState, worker: ShardWorker) -> ResidentSteps:
    """Move a worker's training to its device. `fit_spec` is the fit as the worker's optimizer runs it."""
    from sparkdl.device.steps import ResidentSteps

    assigned = require_device(fit_spec.training.device)
    return ResidentSteps(fit_spec, run, worker, assigned, available_cpus())


def train_alone_on_device(loop: TrainingLoop, worker: ShardWorker) -> None:
    """Run the remaining epochs in this thread, on the only shard. The fit must satisfy `can_stay_on_device`."""
    resident = open_resident_steps(loop.task, loop.run, worker)
    try:
        loop.run_remaining_epochs(_LoneSteps(loop, worker, resident))
    except BaseException as error:
        resident.close(error)
        raise
    resident.close()


class _LoneSteps(StepRunner):
    def __init__(self, loop: TrainingLoop, worker: ShardWorker, resident: ResidentSteps) -> None:
        self._loop = loop
        self._worker = worker
        self._resident = resident
        checkpoint_steps = loop.checkpoints.every_steps if loop.checkpoints else None
        self._every_steps = 1 if loop.observes_each_step else checkpoint_steps

    def step(self, epoch: int, index: int) -> StepResult:
        started = time.perf_counter()
        cpu_s = time.process_time()
        resident = self._resident
        for step in range(index, index + resident.count_grouped_steps(index, self._every_steps)):
            resident.compute_gradient(epoch, step)
            resident.update()
        result = resident.finish()
        seconds = time.perf_counter() - started
        usage = ResourceUsage.measure_current_process(resident.waited_s, seconds - resident.waited_s)
        self._loop.run.record_job_usage(
            {0: (format_host_and_pid(), usage._replace(cpu_s=usage.cpu_s - cpu_s))}, seconds
        )
        return result

    def evaluate(self, params: Array) -> Array:
        return self._worker.evaluate(params).metrics
