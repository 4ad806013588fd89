"""The trainer that runs `core.ring_allreduce` on tensors that stay on the ranks' devices."""

from __future__ import annotations

import time
from collections.abc import Mapping
from functools import partial

from sparkdl._base.typing import Array
from sparkdl.core import ring_allreduce
from sparkdl.distributed.context import WorkerContext
from sparkdl.strategies.allreduce._replicas import LOSS_SUMS, LockstepSteps
from sparkdl.train import StepResult
from sparkdl.train.resident import open_resident_steps


class DeviceTrainer(LockstepSteps):
    """Queues a group of steps on the device, and then waits for their results."""

    def __init__(self, algorithm: str, context: WorkerContext) -> None:
        super().__init__(context, algorithm, is_replicated=True)
        self._resident = open_resident_steps(context.task, context.run, context.worker)
        self._resident.connect(context.comm, self.allreduce, context.network)

    def step(self, epoch: int, index: int) -> StepResult:
        started = time.perf_counter()
        context, resident = self.context, self._resident
        allreduce = partial(resident.sum_gradients, requests_stop=context.stop_request is not None)
        every_steps = 1 if context.observes_each_step else context.every_steps
        for step in range(index, index + resident.count_grouped_steps(index, every_steps)):
            ring_allreduce.step(partial(resident.compute_gradient, epoch, step), allreduce, resident.update)
        result = resident.finish()
        if self._is_replicated:
            result.metrics[LOSS_SUMS] = result.sums[LOSS_SUMS]
        context.stop_if_requested(resident.stop_requests)
        context.record_time_breakdown(started, resident.waited_s, 0.0)
        return result

    def get_recovery_state(self) -> Mapping[str, Array] | None:
        return None  # the device may have applied a sum that another rank's failure has cut short

    def close(self, error: BaseException | None = None) -> None:
        self._resident.close(error)
