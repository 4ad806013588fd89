"""What an application's settings say about GPUs, and how its tasks should ask for them."""

from __future__ import annotations

import math
from fractions import Fraction
from functools import partial
from typing import Any, NamedTuple

from sparkdl._base.devices import ASSIGN
from sparkdl._base.spark_settings import read_setting
from sparkdl.errors import ConfigError
from sparkdl.spark.slots import read_task_cpus, uses_dynamic_allocation

TASK_AMOUNT = "spark.task.resource.gpu.amount"


class GpuSettings(NamedTuple):
    """The GPUs and cores of an executor and of a task. An amount is 0 if it is not set."""

    is_local: bool
    is_dynamic: bool
    executor_gpus: int
    task_gpus: Fraction
    executor_cores: int
    task_cpus: Fraction

    @classmethod
    def read(cls, spark: Any) -> GpuSettings:
        """Read the settings of a classic or a Connect session."""
        get_setting = partial(read_setting, spark)
        return cls(
            get_setting("spark.master").partition("[")[0] == "local",
            uses_dynamic_allocation(get_setting),
            int(get_setting("spark.executor.resource.gpu.amount", "0")),
            Fraction(get_setting(TASK_AMOUNT, "0")),
            int(get_setting("spark.executor.cores", "0")),
            read_task_cpus(get_setting),
        )

    @property
    def assigns_gpus(self) -> bool:
        """Whether a training task gets an address. Under dynamic allocation, a profile would get other executors."""
        return not self.is_local and self.executor_gpus > 0 and (self.task_gpus > 0 or not self.is_dynamic)

    def require_progress(self) -> None:
        """Raise ConfigError if Spark would never start a task."""
        if self.is_local and self.task_gpus:
            raise ConfigError(
                f"Local mode schedules no GPUs, so no task would start with {TASK_AMOUNT} = {float(self.task_gpus):g}. "
                "Remove that setting: a fit finds the host's GPUs without it."
            )

    def require_assignment(self) -> None:
        """Raise ConfigError if the tasks of a cluster get no GPU."""
        if not (self.is_local or self.assigns_gpus):
            raise ConfigError(
                f'device = "cuda" cannot be used: Spark assigns no GPUs to the tasks of this application. {ASSIGN} '
                'when it starts, or set device = "cpu".'
            )

    def count_gpus(self, slots: int, executor_slots: int) -> int:
        """Count the GPUs that `slots` task slots can use at once. `executor_slots` is 0 if unknown."""
        if self.task_gpus >= 1:
            return max(1, slots)
        by_cores = self.executor_cores // self.task_cpus or math.inf
        by_gpus = self.executor_gpus * (1 // self.task_gpus) if self.task_gpus else math.inf
        executors = math.ceil(slots / (executor_slots or min(by_cores, by_gpus))) or 1
        return max(1, min(slots, executors * self.executor_gpus))

    def count_tasks_per_gpu(self, tasks: int, gpus: int) -> int | None:
        """Return how many of `tasks` should share a GPU to spread evenly, or None to keep the default profile.

        Spark fills one GPU with fractional tasks before it uses the next.
        """
        if self.is_dynamic or self.task_gpus >= 1:
            return None
        sharers = math.ceil(tasks / gpus)
        return None if sharers * self.task_gpus >= 1 else sharers

    def build_profile(self, sharers: int) -> Any:
        """Return the task profile with which `sharers` tasks divide a GPU and its share of the executor's cores."""
        from pyspark.resource import ResourceProfileBuilder, TaskResourceRequests

        cpus = max(self.executor_cores // (self.executor_gpus * sharers), float(self.task_cpus))
        requests = TaskResourceRequests().resource("gpu", 1 / sharers)
        requests.cpus(int(cpus) if cpus.is_integer() else cpus)
        return ResourceProfileBuilder().require(requests).build


def check_gpu_settings(spark: Any | None, setting: str) -> None:
    """Raise ConfigError before the first job if a session's settings rule out the device."""
    if spark is None or setting == "cpu":
        return
    settings = GpuSettings.read(spark)
    settings.require_progress()
    if setting == "cuda":
        settings.require_assignment()
