"""What the workers of a fit spend, as far as the driver knows while they train: seconds, processor, memory, bytes."""

from __future__ import annotations

import functools
import os
import socket
import time
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array

__all__ = ["Usage", "WorkerTable", "place_of_process"]


class Usage(NamedTuple):
    """What a worker has spent, and the memory that its process takes.

    data_s: reading and preparing rows. compute_s: all else that it does. exposed_s: on other workers, be it messages or
    waiting. cpu_s: time of all processors that its process has used. sent_bytes: to other hosts.
    """

    data_s: float = 0.0
    compute_s: float = 0.0
    exposed_s: float = 0.0
    cpu_s: float = 0.0
    sent_bytes: float = 0.0
    memory_bytes: float = 0.0

    @classmethod
    def of_process(cls, data_s: float, compute_s: float, exposed_s: float = 0.0, sent_bytes: float = 0.0) -> Usage:
        """With what this process has used of the processor since it began, and the memory that it takes."""
        return cls(data_s, compute_s, exposed_s, time.process_time(), sent_bytes, _memory_bytes())


class WorkerTable:
    """The `Usage` of each worker since the workers were started, by rank.

    spent: (P, fields of Usage). places: host and process, as far as they are known. heard: when each last reported, on
    `time.monotonic`, on which they `began`. Where workers are started again, a new table begins.
    """

    def __init__(self, size: int, began: float | None = None) -> None:
        self.began = time.monotonic() if began is None else began
        self.places = [""] * size
        self.spent: Array = np.zeros((size, len(Usage._fields)))
        self.heard: Array = np.zeros(size)

    def note(self, rank: int, usage: Usage) -> None:
        """Take over what a worker has spent so far."""
        self.spent[rank], self.heard[rank] = usage, time.monotonic()

    def add_job(self, shares: Mapping[int, tuple[str, Usage]], seconds: float) -> None:
        """Add what the parts of a job of the driver took, by rank, with their places. seconds: of the whole job."""
        now = time.monotonic()
        for rank, (place, usage) in shares.items():
            self.places[rank], self.heard[rank] = place, now
            exposed_s = max(0.0, seconds - usage.data_s - usage.compute_s)
            self.spent[rank] += usage._replace(exposed_s=exposed_s, memory_bytes=0.0)
            self.spent[rank, -1] = usage.memory_bytes


_host = functools.cache(socket.gethostname)


def place_of_process() -> str:
    """The name of this host and the number of this process."""
    return f"{_host()}, process {os.getpid()}"


def _memory_bytes() -> float:
    """What this process holds in memory; 0 where the system does not tell. It is looked up once a second."""
    return _memory_at(os.getpid(), int(time.monotonic()))


@functools.lru_cache(maxsize=1)
def _memory_at(process: int, second: int) -> float:
    try:
        with open("/proc/self/statm", "rb") as f:
            return float(f.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0.0
