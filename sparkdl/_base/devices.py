"""The `device` setting, and the device that it gives to this process or Spark task. PyTorch is imported on demand."""

from __future__ import annotations

import sys
from typing import Literal, NamedTuple

from sparkdl.errors import ConfigError

Device = Literal["auto", "cpu", "cuda", "torch:cpu"]


class AssignedDevice(NamedTuple):
    """The device of a worker.

    Attributes:
        name: PyTorch's name, such as "cuda:1" or "cpu".
        share: The fraction of the device's memory that the worker may use.
    """

    name: str
    share: float = 1.0


def read_task_address() -> str | None:
    """Return the address of the GPU that Spark has assigned to the running task, if any."""
    module = sys.modules.get("pyspark.taskcontext")
    context = module and module.TaskContext.get()
    resource = context and context.resources().get("gpu")
    return str(resource.addresses[0]) if resource and resource.addresses else None


def find_device(setting: Device, rank: int = 0) -> AssignedDevice | None:
    """Return this task's device, or None if it computes with NumPy or has no usable GPU."""
    if setting == "cpu":
        return None
    import torch

    if setting == "torch:cpu":
        return AssignedDevice("cpu")
    return AssignedDevice(f"cuda:{rank % torch.cuda.device_count()}") if torch.cuda.is_available() else None


def require_device(setting: Device, rank: int = 0) -> AssignedDevice:
    """Return this task's device, or raise ConfigError with the reason why it has none."""
    if (device := find_device(setting, rank)) is None:
        raise ConfigError(f'device = "{setting}" needs a GPU, but PyTorch finds none.')
    return device
