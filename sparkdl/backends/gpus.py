"""Finding out which GPUs the workers of a backend can use."""

from __future__ import annotations

import functools
import resource
import socket
from typing import NamedTuple, cast

from sparkdl._base.devices import (
    Device,
    DeviceSlot,
    get_device_slot,
    has_gpu_driver,
    import_torch,
    require_device,
    use_device_slot,
)
from sparkdl.backends.base import Backend
from sparkdl.errors import ConfigError


class Gpus(NamedTuple):
    """The devices of a backend. Under "torch:cpu", a host's CPU counts as one.

    Attributes:
        name: The model of one of them.
        memory_bytes: Its memory, or 0 for a CPU.
        total: How many can train at once.
        are_slots: Whether each task slot has one of its own.
    """

    name: str
    memory_bytes: int
    total: int
    are_slots: bool = False

    def __str__(self) -> str:
        return f"{self.name} ({self.memory_bytes / 1e9:.0f} GB)" if self.memory_bytes else self.name


def may_have_gpus(backend: Backend) -> bool:
    """Return whether `find_gpus` is worth calling. This runs no job and does not import PyTorch."""
    known = getattr(backend, "may_have_gpus", None)
    return has_gpu_driver() if known is None else bool(known)


def find_gpus(backend: Backend, setting: Device) -> Gpus:
    """Try one of the backend's devices, and count them. Raise ConfigError with the cause if it cannot be used."""
    with use_device_slot(get_device_slot() or DeviceSlot()):
        return cast(Gpus, getattr(backend, "find_gpus", _find_host_gpus)(setting))


@functools.cache
def _find_host_gpus(setting: Device) -> Gpus:
    if isinstance(found := try_device(setting), str):
        raise ConfigError(found)
    return found


def try_device(setting: Device, task: int = 0) -> Gpus | str:
    """Multiply two small matrices on this worker's device. Return the host's devices, or what has gone wrong."""
    try:
        name = require_device(setting).name
        torch = import_torch()
        ones = torch.ones(8, 8, device=name)
        if (total := float((ones @ ones).sum())) != 8**3:
            raise RuntimeError(f"a product gave {total} instead of {8**3}")
        if setting == "torch:cpu":
            return Gpus("PyTorch on the CPU", 0, 1)
        properties = torch.cuda.get_device_properties(name)
        return Gpus(properties.name, properties.total_memory, torch.cuda.device_count())
    except ConfigError as error:
        problem = str(error)
    except RuntimeError as error:
        problem = f'device = "{setting}" cannot be used: {str(error).splitlines()[0]}. Check it with nvidia-smi.'
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        problem += " CUDA also needs unlimited address space: unset spark.executor.pyspark.memory and ulimit -v."
    return f"On {socket.gethostname()}, {problem}"
