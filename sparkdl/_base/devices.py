"""The `device` setting, and the device that it gives to this process or Spark task. PyTorch is imported on demand."""

from __future__ import annotations

import functools
import glob
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple

from sparkdl.errors import ConfigError, InvalidValueError

Device = Literal["auto", "cpu", "cuda", "torch:cpu"]

DRIVER_FILES = ("/dev/nvidia[0-9]*", "/proc/driver/nvidia/gpus/*", "/dev/dxg")  # the last one is that of WSL
VISIBLE = "CUDA_VISIBLE_DEVICES"
INSTALL = 'Install the extra "gpu" of sparkdl-train on every host that trains'
ASSIGN = "Set spark.executor.resource.gpu.amount and spark.task.resource.gpu.amount"


class AssignedDevice(NamedTuple):
    """The device of a worker.

    Attributes:
        name: PyTorch's name, such as "cuda:1" or "cpu".
        share: The fraction of the device's memory that the worker may use.
        address: The GPU that Spark has assigned to the task, as Spark names it, if any.
    """

    name: str
    share: float = 1.0
    address: str | None = None


class DeviceSlot(NamedTuple):
    """A worker's place among the `workers` that divide the GPUs of a host, or `share` of the GPU of a Spark task."""

    number: int = 0
    workers: int = 1
    share: float = 1.0


_slot = ContextVar[DeviceSlot | None]("device_slot", default=None)


def parse_device(value: Any) -> Any:
    """Convert "gpu" or a `torch.device` to the setting. Raise ValueError if it names one GPU."""
    name = str(value).lower()
    if name.startswith(("cuda:", "gpu:")) or type(value) is int:
        raise InvalidValueError(
            f'device must not name one GPU, because each worker gets its own; got {value!r}. Write "cuda", and choose '
            f"the GPUs with Spark's resource settings or with {VISIBLE}."
        )
    return {"gpu": "cuda", "cuda": "cuda", "cpu": "cpu"}.get(name, value)


def uses_torch(setting: Device) -> bool:
    """Return whether a setting is known to train with PyTorch. "auto" is undecided."""
    return setting in ("cuda", "torch:cpu")


def has_gpu_driver() -> bool:
    """Return whether this host seems to have an NVIDIA GPU, without loading any library."""
    return any(map(glob.glob, DRIVER_FILES))


def get_device_slot() -> DeviceSlot | None:
    """Return this thread's slot, or None outside a fit on a device."""
    return _slot.get()


@contextmanager
def use_device_slot(slot: DeviceSlot | None) -> Iterator[None]:
    """Give this thread a slot. Backends then divide it among the workers that the thread starts."""
    token = _slot.set(slot)
    try:
        yield
    finally:
        _slot.reset(token)


def divide_device_slot[A, R](
    fn: Callable[[A], R], ranks: int, get_rank: Callable[[A], int], share: float | None = None
) -> Callable[[A], R]:
    """Return `fn` for `ranks` workers that divide this thread's slot, or that each get `share` of a GPU from Spark."""
    if (slot := _slot.get()) is None:
        return fn
    if share is not None:
        return functools.partial(_call_in_slot, fn, DeviceSlot(share=share), 1, get_rank)
    return functools.partial(_call_in_slot, fn, slot, ranks, get_rank)


def _call_in_slot[A, R](fn: Callable[[A], R], slot: DeviceSlot, ranks: int, get_rank: Callable[[A], int], arg: A) -> R:
    with use_device_slot(DeviceSlot(slot.number * ranks + get_rank(arg) % ranks, slot.workers * ranks, slot.share)):
        return fn(arg)


def _get_task_context() -> Any:
    module = sys.modules.get("pyspark.taskcontext")
    return module and module.TaskContext.get()


def read_task_address() -> str | None:
    """Return the address of the GPU that Spark has assigned to the running task, if any."""
    context = _get_task_context()
    resource = context and context.resources().get("gpu")
    return str(resource.addresses[0]) if resource and resource.addresses else None


def find_device(setting: Device, rank: int = 0) -> AssignedDevice | None:
    """Return this task's device, or None if it computes with NumPy or has no usable GPU."""
    if not uses_torch(setting) or (setting == "cuda" and "torch" not in sys.modules and not has_gpu_driver()):
        return None
    try:
        return require_device(setting, rank)
    except ConfigError:
        return None


def require_device(setting: Device, rank: int = 0) -> AssignedDevice:
    """Return this task's device, or raise ConfigError with the reason why it has none.

    Call this in every task, because a reused Python worker gets other GPUs. Without an address from Spark, the workers
    take the host's GPUs in turn, by their slot or else by `rank`.
    """
    slot = _slot.get() or DeviceSlot()
    address = read_task_address()
    if address is not None:
        os.environ.setdefault("CUDA_DEVICE_ORDER", "PCI_BUS_ID")  # as in nvidia-smi, which discovery scripts call
    try:
        count = _count_devices(setting)
        if address is None and setting == "cuda" and _slot.get() is None and _get_task_context():
            raise ConfigError(f"Spark has assigned no GPU to this task. {ASSIGN}")
        if address is None:
            index = (slot.number if slot.workers > 1 else rank) % count
            sharers = math.ceil(slot.workers / count)
        else:
            index = 0 if setting == "torch:cpu" else _locate_address(address, count)
            sharers = slot.workers
    except ConfigError as error:
        raise ConfigError(f'device = "{setting}" cannot be used: {error}, or set device = "cpu".') from error
    return AssignedDevice("cpu" if setting == "torch:cpu" else f"cuda:{index}", slot.share / sharers, address)


def import_torch() -> Any:
    """Return the module `torch`, or raise ConfigError."""
    try:
        import torch
    except Exception as error:  # also a library that does not load
        raise ConfigError(f"PyTorch cannot be imported ({error}). {INSTALL}") from error
    return torch


@functools.cache
def _count_devices(setting: Device) -> int:
    torch = import_torch()
    if setting == "torch:cpu":
        return 1
    if not torch.backends.cuda.is_built():
        raise ConfigError(f"PyTorch {torch.__version__} is a build for CPUs only. Install a build with CUDA")
    try:
        torch.cuda.init()
    except Exception as error:
        reason = str(error).partition("\n")[0].rstrip(".")
        if VISIBLE in os.environ:
            reason += f"; {VISIBLE} is {os.environ[VISIBLE]!r}"
        remedy = f"Check that nvidia-smi lists a GPU and that its driver supports CUDA {torch.version.cuda}"
        raise ConfigError(f"CUDA does not start ({reason}). {remedy}") from error
    return int(torch.cuda.device_count())


def _locate_address(address: str, count: int) -> int:
    """Return PyTorch's index of the GPU with a Spark address, among the `count` visible ones.

    An address is an entry of CUDA_VISIBLE_DEVICES, or else an index into it, or a UUID. A platform that shows a task
    only one GPU has already applied the address.
    """
    visible = [entry.strip() for entry in os.environ.get(VISIBLE, "").split(",")][:count]
    if count == 1:
        return 0
    if address in visible:
        return visible.index(address)
    if address.isdecimal() and int(address) < count:
        return int(address)
    if address.startswith("GPU-"):
        for index in range(count):
            if f"GPU-{import_torch().cuda.get_device_properties(index).uuid}".startswith(address):
                return index
    raise ConfigError(
        f"Spark has assigned the GPU {address!r}, which is none of the {count} that PyTorch sees "
        f"({VISIBLE} is {os.environ.get(VISIBLE)!r}). Correct the discovery script or that variable"
    )
