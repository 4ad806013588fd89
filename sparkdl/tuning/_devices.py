"""Dividing the GPUs among the concurrent trials of a search."""

from __future__ import annotations

import queue
import threading
from dataclasses import replace

from sparkdl._base.devices import DeviceSlot, use_device_slot
from sparkdl.backends import Backend
from sparkdl.backends.gpus import find_gpus
from sparkdl.config.sections import TuneConfig
from sparkdl.data.spec import DataSpec
from sparkdl.tuning.slots import TrialExecutor
from sparkdl.tuning.trial_job import TrialJob, TrialOutcome


class DeviceQueue:
    """Lets a trial on a device wait for GPUs of its own, unless `tune.slots` says how many trials run at once."""

    def __init__(self, executor: TrialExecutor, backend: Backend, tune: TuneConfig) -> None:
        self._executor = executor
        self._backend = backend
        self._tune = tune
        self._lock = threading.Lock()
        self._free = queue.SimpleQueue[int]()
        self._count = 0

    def run_trial(self, spec: DataSpec, job: TrialJob) -> TrialOutcome:
        """Run a trial with the executor."""
        if (device := job.task.training.device) == "cpu":
            return self._executor.run_trial(spec, job)
        with self._lock:
            if not self._count:
                self._count = self._tune.slots or max(1, find_gpus(self._backend, device).total // self._tune.workers)
                for number in range(self._count):
                    self._free.put(number)
        slot = DeviceSlot(self._free.get(), self._count)
        try:
            with use_device_slot(slot):
                return self._executor.run_trial(spec, replace(job, device_slot=slot))
        finally:
            self._free.put(slot.number)
