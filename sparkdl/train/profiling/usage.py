"""Time, CPU, memory and network usage that workers report to the driver."""

from __future__ import annotations

import functools
import logging
import os
import socket
import threading
import time
import weakref
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np

from sparkdl._base.devices import read_task_address
from sparkdl._base.logs import inform, question
from sparkdl._base.typing import Array
from sparkdl.compiled import KernelStatus

log = logging.getLogger(__name__)


class DeviceUsage(NamedTuple):
    """The device of one worker, with the arguments of `report_device` and the GPU address of its Spark task, or ""."""

    name: str
    used_bytes: int
    total_bytes: int
    precision: str
    address: str = ""


_devices = weakref.WeakKeyDictionary[threading.Thread, DeviceUsage]()  # by thread, since ranks may share a process


def report_device(name: str, used_bytes: int, total_bytes: int, precision: str) -> None:
    """Record the device of the worker that runs in this thread. The latest values travel with its `ResourceUsage`."""
    address = read_task_address() or ""
    _devices[threading.current_thread()] = DeviceUsage(name, int(used_bytes), int(total_bytes), precision, address)


class ResourceUsage(NamedTuple):
    """The resource usage of one worker.

    Attributes:
        data_s: Seconds spent reading and preprocessing rows.
        compute_s: Seconds spent on other local work.
        exposed_s: Seconds spent communicating or waiting that did not overlap with computation.
        cpu_s: CPU time of the process, over all cores.
        sent_bytes: Bytes sent to other hosts.
        memory_bytes: Resident memory of the process.
        device: What the worker's thread has last passed to `report_device`.
    """

    data_s: float = 0.0
    compute_s: float = 0.0
    exposed_s: float = 0.0
    cpu_s: float = 0.0
    sent_bytes: float = 0.0
    memory_bytes: float = 0.0
    device: DeviceUsage | None = None

    @classmethod
    def measure_current_process(
        cls,
        data_s: float,
        compute_s: float,
        exposed_s: float = 0.0,
        sent_bytes: float = 0.0,
        thread: threading.Thread | None = None,
    ) -> ResourceUsage:
        """Create a usage record with this process's CPU time and memory, and the device of the worker's `thread`."""
        device = _devices.get(thread or threading.current_thread())
        return cls(data_s, compute_s, exposed_s, time.process_time(), sent_bytes, _get_rss_bytes(), device)


NUMBERS = len(ResourceUsage._fields) - 1  # the fields before `device`


class ResourceUsageByRank:
    """Cumulative resource usage by rank. It is replaced whenever the workers restart.

    Attributes:
        began: `time.monotonic` value at which the workers started.
        places: Host and process ID of each worker, or "" if unknown.
        spent: Usage values (workers, numeric fields of `ResourceUsage`).
        devices: The device of each worker, or None if it has reported none.
        heard: `time.monotonic` value of each worker's last report.
    """

    def __init__(self, size: int, began: float | None = None) -> None:
        self.began = time.monotonic() if began is None else began
        self.places = [""] * size
        self.kernels: list[KernelStatus | None] = [None] * size  # None until the rank has reported
        self.spent: Array = np.zeros((size, NUMBERS))
        self.devices: list[DeviceUsage | None] = [None] * size
        self.heard: Array = np.zeros(size)

    def record_usage(self, rank: int, usage: ResourceUsage) -> None:
        """Store a worker's latest totals of time, CPU, network and memory use."""
        self.spent[rank] = usage[:NUMBERS]
        self.devices[rank] = DeviceUsage(*usage.device) if usage.device else None  # a message holds a list
        self.heard[rank] = time.monotonic()

    def compute_busy_share(self) -> float | None:
        """Return the share of the steps' time in which the workers neither wait nor communicate, or None if unknown."""
        total = ResourceUsage(*self.spent.sum(axis=0).tolist())
        busy_s = total.data_s + total.compute_s
        return busy_s / (busy_s + total.exposed_s) if busy_s > 0 else None

    def record_numba_status(self, rank: int, status: KernelStatus) -> None:
        """Record whether a rank uses compiled kernels. Warn once for each cause that forces ranks to use NumPy."""
        if status.problem and not any(other and other.problem == status.problem for other in self.kernels):
            inform(log, "Rank %d (%s) uses the slower NumPy kernels: %s", rank, self.places[rank], status.problem)
        self.kernels[rank] = status

    def report_bfloat16_emulation(self) -> bool:
        """Warn if a rank emulates bfloat16. Return True once a warning was logged or all ranks have reported."""
        ranks = [rank for rank, status in enumerate(self.kernels) if status and not status.has_bfloat16]
        if ranks:
            question(
                log,
                "Rank %d (%s) emulates bfloat16, which is slower than float32, because it lacks the avx512_bf16 "
                'instructions or numba. Set training.precision = "float32" unless you are testing the accuracy',
                ranks[0],
                self.places[ranks[0]] or "this host",
            )
        return bool(ranks) or all(self.kernels)

    def add_job_usage(self, shares: Mapping[int, tuple[str, ResourceUsage]], seconds: float) -> None:
        """Add the resource usage of one job to each worker's totals.

        `shares` maps each rank to its process description and its usage. `seconds` is the job's wall time.
        """
        for rank, (place, usage) in shares.items():
            self.places[rank] = place
            exposed_s = max(0.0, seconds - usage.data_s - usage.compute_s)
            total = ResourceUsage(*(self.spent[rank] + usage._replace(exposed_s=exposed_s)[:NUMBERS]))
            # Memory is a level, not a sum.
            self.record_usage(rank, total._replace(memory_bytes=usage.memory_bytes, device=usage.device))


_get_hostname = functools.cache(socket.gethostname)


def format_host_and_pid() -> str:
    """Return the host name and process ID as text."""
    return f"{_get_hostname()}, process {os.getpid()}"


def _get_rss_bytes() -> float:
    """Return the resident memory of this process, or 0 if unavailable. The value is cached for a second."""
    return _read_rss_bytes(os.getpid(), int(time.monotonic()))


@functools.lru_cache(maxsize=1)
def _read_rss_bytes(cache_key_pid: int, cache_key_time: int) -> float:
    try:
        return float(Path("/proc/self/statm").read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0.0
