"""The fast training step: the state and the data stay on the device, and the host waits only after a group of steps."""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Callable

import numpy as np
import torch

from sparkdl._base.devices import AssignedDevice
from sparkdl._base.typing import Array
from sparkdl.comm import CommError, Transport, TransportOptions
from sparkdl.device.collectives import DeviceSum, create_device_sum
from sparkdl.device.gradient import DeviceGradient
from sparkdl.device.runtime import hold_device, release_memory
from sparkdl.device.state import DeviceState
from sparkdl.device.update import MAX_GROUPED_STEPS, DeviceUpdate
from sparkdl.optim.groups import GroupPlateau
from sparkdl.train.config import FitSpec
from sparkdl.train.state import TrainState
from sparkdl.train.step.gradient import ShardWorker
from sparkdl.train.steps import StepResult
from sparkdl.train.update import StepStats, check_finite_or_record_skip

log = logging.getLogger(__name__)

GROUP_WORK = 5e12  # forward operations between two waits, which take a large GPU about a tenth of a second
MIN_GROUPED_STEPS = 8  # by their work, which counts the padding of texts
GROUP_OUTPUTS = 1 << 26


class ResidentSteps:
    """A rank's gradient, sum and update, as arguments for the `step` functions of `sparkdl.core`.

    They only queue work. `finish` waits for it, and must be called before the host reads the training state.

    Args:
        fit_spec: The fit as this rank's optimizer runs it.
        run: The training state, which lends its vectors to the device.
        worker: The rank's worker.
        assigned: The rank's device.
        cores: Number of threads that prepare batches.

    Attributes:
        stop_requests: The number of ranks that have asked to stop in the finished steps.
        waited_s: Seconds for which the device has waited for data in those steps.
    """

    def __init__(
        self, fit_spec: FitSpec, run: TrainState, worker: ShardWorker, assigned: AssignedDevice, cores: int
    ) -> None:
        self._fit_spec = fit_spec
        self._run = run
        self._assigned = assigned
        self._device = torch.device(assigned.name)
        self._state = DeviceState(run, self._device, fit_spec.training.ema_decay)
        on_device = worker.task.model.open_on_device(assigned)
        self._gradient = DeviceGradient(worker, on_device, (run.params, self._state.params), assigned.share, cores)
        self._create_update = functools.partial(DeviceUpdate, fit_spec, self._state, self._gradient.sums)
        self._update = self._create_update(is_bfloat16=self._gradient.network.is_bfloat16)
        self._sum: DeviceSum | None = None
        self._report_device = worker.check_device
        self.stop_requests = 0.0
        self.waited_s = 0.0

    def connect(self, comm: Transport, host_allreduce: Callable[[Array], None], options: TransportOptions) -> None:
        """Let `sum_gradients` sum over the ranks of `comm`, which all call this together."""
        if comm.size > 1:
            self._sum = create_device_sum(comm, self._assigned, host_allreduce=host_allreduce, options=options)
            exact_ranks = np.array([not self._gradient.network.is_bfloat16], np.float64)
            host_allreduce(exact_ranks)  # replicas would drift apart if their updates rounded differently
            self._update = self._create_update(is_bfloat16=not exact_ranks[0])
            log.info("the ranks sum their gradients through %s", self._sum.name)

    def count_grouped_steps(self, index: int, every_steps: int | None) -> int:
        """Return how many steps, from number `index` of the epoch on, may run before `finish`. All ranks agree.

        A group ends with the epoch, and at each multiple of `every_steps`.
        """
        fit_spec = self._fit_spec
        if isinstance(fit_spec.schedule, GroupPlateau):  # which reads each step's loss
            return 1
        rows = fit_spec.count_rows_in_step(0) / len(fit_spec.info.train_counts)
        by_work = max(MIN_GROUPED_STEPS, GROUP_WORK / (rows * self._row_work))
        limits = [MAX_GROUPED_STEPS, fit_spec.steps_per_epoch - index, by_work]
        if self._gradient.keeps_outputs:
            limits.append(GROUP_OUTPUTS / (rows * math.prod(fit_spec.model.out_shape)))
        if every_steps is not None:
            limits.append(every_steps - self._run.step % every_steps)
        return max(1, int(min(limits)))

    def compute_gradient(self, epoch: int, index: int) -> None:
        """Queue the passes over this rank's rows of a step."""
        self._state.borrow()
        self._gradient.compute(epoch, index)

    def sum_gradients(self, _: None = None, *, requests_stop: bool = False) -> None:
        """Queue the sum of the gradients, and of the stop requests, over the connected ranks."""
        if requests_stop:
            self._gradient.sums[-1].fill_(1)
        if self._sum is not None:
            self._sum.allreduce(self._gradient.sums)

    def update(self, _: None = None) -> None:
        """Queue the update, and advance the step counter."""
        self._state.borrow()  # an exchange may have come between the gradient and the update
        with hold_device(self._device):
            self._update.apply(self._run)

    def finish(self) -> StepResult:
        """Wait for the queued steps, and return their summed statistics with the last rate and gradient norm.

        Raises:
            TrainingError: If a step was not finite and `on_nonfinite` is "error". No later step has been applied.
        """
        if self._sum is not None:
            self._sum.wait()
        metrics = self._gradient.read_metrics()
        records = self._update.read_records()
        run = self._run
        last_step = run.step
        for run.step, record in enumerate(records, last_step - len(records)):
            if self._fit_spec.divisor(record.weight, record.rows) > 0:
                check_finite_or_record_skip(self._fit_spec, run, record.loss, record.grad_norm)
        run.step = last_step
        self._report_device()
        loss, weight, rows, self.stop_requests, *_ = map(sum, zip(*records, strict=True))
        self.waited_s, self._gradient.waited_s = self._gradient.waited_s, 0.0
        stats = StepStats(loss, weight, int(rows), records[-1].lr, records[-1].grad_norm)
        return StepResult(stats, metrics, updates=len(records))

    def close(self, error: BaseException | None = None) -> None:
        """Return the vectors to the host, and free the device's memory."""
        try:
            if self._sum is not None:
                self._sum.close(error)
            self._gradient.close()
            if not isinstance(error, CommError | torch.AcceleratorError):  # after which the device's state is unsound
                self._run.reclaim()
        finally:
            self._run.reclaim(is_current=False)
            del self._state, self._gradient, self._update, self._create_update
            release_memory(self._device)

    @functools.cached_property
    def _row_work(self) -> int:
        model = self._fit_spec.model
        return max(1, model.net.estimate_cost(model.in_shape).work)
