"""Scoring on a device, as the host sees it: which device a job gets, and the threads that work ahead of it."""

from __future__ import annotations

import functools
import itertools
import os
import sys
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from typing import Any, NamedTuple, get_args

import numpy as np

from sparkdl._base import devices
from sparkdl._base.devices import AssignedDevice, Device, DeviceSlot
from sparkdl._base.fields import check_choice
from sparkdl._base.resources import available_cpus
from sparkdl._base.typing import Array

DEFAULT_DEVICE: Device = "cpu"  # of a stage on which `setDevice` has not been called
START_OPERATIONS = 5e11  # what one core computes while PyTorch and CUDA start
MIN_ROW_OPERATIONS = 5e7  # a cheaper row takes longer to read than to score
MAX_THREADS = 32
CHECKSUM_BYTES = 8 << 20


class ScoringOptions(NamedTuple):
    """How a trained model or an encoder uses its device.

    Attributes:
        allows_float16: Whether a check on the rows chooses the precision.
        is_required: Whether a process without the device raises an error, instead of computing with NumPy.
        slot: How the tasks of a Spark job divide the GPUs.
    """

    allows_float16: bool = True
    is_required: bool = True
    slot: DeviceSlot = DeviceSlot()


class _Job(NamedTuple):
    setting: Device  # which "auto" stands for
    checksums: dict[int, tuple[Array, Any]]  # by the ID of the weights, which do not change during a job


_job = ContextVar[_Job | None]("scoring_job", default=None)
_fixed = weakref.WeakValueDictionary[int, Any]()


def check_device(owner: str, value: Any) -> Device:
    """Return the setting that a user's value stands for, or raise ValueError."""
    device: Device = devices.parse_device(value)
    check_choice(owner, "device", device, get_args(Device))
    return device


def find_scoring_device(setting: Device, options: ScoringOptions) -> AssignedDevice | None:
    """Return this task's device, or None if it scores with NumPy. Raise ConfigError if a required one is unusable."""
    if setting == "auto":
        setting = job.setting if (job := _job.get()) else "cpu"
    if setting == "cpu":
        return None
    rank = context.partitionId() if (context := devices._get_task_context()) else options.slot.number
    with devices.use_device_slot(devices.get_device_slot() or options.slot._replace(number=rank)):
        return (devices.require_device if options.is_required else devices.find_device)(setting, rank)


def count_device_rows(row_operations: float, cores: int = 0) -> float:
    """Return the row count from which "auto" scores on a GPU instead of on `cores`, by default this task's."""
    if row_operations < MIN_ROW_OPERATIONS:
        return np.inf
    has_started = not cores and "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized()
    return 2 if has_started else max(2, START_OPERATIONS * (cores or count_cores()) / row_operations)


def choose_local_device(is_large: bool) -> Device:
    """Resolve "auto" for a job in this process. Without a GPU, this does not import PyTorch."""
    return "cuda" if is_large and devices.has_gpu_driver() and devices.find_device("cuda") else "cpu"


def is_in_task() -> bool:
    """Return whether this process runs a Spark task."""
    return bool(devices._get_task_context())


def count_cores() -> int:
    """Return the cores of this Spark task, or else those of this process."""
    context = devices._get_task_context()
    return max(1, min(MAX_THREADS, int(context.cpus()) if context else available_cpus()))


def bind_to_job[T, R](function: Callable[[T], R], setting: Device) -> Callable[[T], R]:
    """Return a function that any thread can call as a part of one job, in which "auto" means `setting`."""
    context = copy_context()
    context.run(_job.set, _Job(setting, outer.checksums if (outer := _job.get()) else {}))
    return lambda item: context.copy().run(function, item)


def map_ahead[T, R](function: Callable[[T], R], items: Iterable[T], setting: Device) -> Generator[R]:
    """Yield the results in order, while a thread for each core computes the next, all in one job."""
    call = bind_to_job(function, setting)
    items = iter(items)
    first = list(itertools.islice(items, 2))
    if len(first) < 2:
        yield from map(call, first)
        return
    threads = count_cores() + 1  # one of them waits for the device
    pool = ThreadPoolExecutor(threads, "sparkdl-score")
    ahead = deque[Future[R]]()
    try:
        for item in itertools.chain((first.pop(0) for _ in range(2)), items):
            ahead.append(pool.submit(call, item))
            if len(ahead) > threads:
                yield ahead.popleft().result()
        while ahead:
            yield ahead.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)


def map_on_cores[T, R](function: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Apply a function that releases the GIL, such as a decoder, on all cores. It must not call this function."""
    if len(items) < 2 or (cores := count_cores()) == 1:
        return list(map(function, items))
    step = -(-len(items) // cores)
    parts = (items[start : start + step] for start in range(0, len(items), step))
    return [result for part in _get_pool(cores).map(lambda part: list(map(function, part)), parts) for result in part]


def fix_weights(params: Array) -> None:
    """Promise that an array never changes, which spares each job its checksum."""
    _fixed[id(params)] = params


def identify_weights(params: Array) -> Any:
    """Return a value that differs between arrays of different contents. A job computes it once."""
    if _fixed.get(id(params)) is params:
        return "fixed", id(params)
    known = job.checksums if (job := _job.get()) else {}
    if id(params) not in known:
        data = np.ascontiguousarray(params).view(np.uint8)
        parts = [data[start : start + CHECKSUM_BYTES].data for start in range(0, len(data), CHECKSUM_BYTES)]
        known[id(params)] = params, (params.dtype, map_on_cores(zlib.crc32, parts))
    return known[id(params)][1]


@functools.cache
def _get_pool(cores: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(cores, "sparkdl-decode")


if hasattr(os, "register_at_fork"):  # a forked process inherits the pool without its threads
    os.register_at_fork(after_in_child=_get_pool.cache_clear)
