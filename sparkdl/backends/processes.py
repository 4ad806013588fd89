"""Processes of this machine in place of a cluster, each on a core of its own, without a JVM."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import forkserver
from multiprocessing.process import BaseProcess
from typing import Any, TypeVar

import numpy as np

from sparkdl.backends.base import Endpoint, GroupId, Member, Peers, Remote, Shards, Slots
from sparkdl.backends.rendezvous import connect_member
from sparkdl.backends.threads import LocalBackend
from sparkdl.comm import AllGather, Transport, TransportOptions
from sparkdl.data import Handle
from sparkdl.errors import ConfigError, TrainingError

__all__ = ["ProcessBackend", "new_process"]

T = TypeVar("T")

UNGUARDED = 64  # exit code of a process in which the script would start processes
PRELOADED = ["sparkdl.strategies"]  # imported once, by the server that forks the processes
IN_FILE_BYTES = 16 << 20  # that an array must have to be handed over as a file
THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")  # of the library that multiplies matrices


class ProcessBackend(LocalBackend):
    """Runs ranks as processes; all else is as in `LocalBackend`.

    What they are given is pickled, so that custom layers and losses must be defined in a module. Each process computes
    on one core unless OMP_NUM_THREADS is set. prepare: called with the rank, first thing in each process. driver_host:
    an address of this process that all of them reach.
    """

    def __init__(
        self, processes: int, prepare: Callable[[int], None] | None = None, driver_host: str = "127.0.0.1"
    ) -> None:
        if getattr(multiprocessing.current_process(), "_inheriting", False):
            os._exit(UNGUARDED)  # a process of ours that imports the script, which would start processes in turn
        super().__init__(processes)
        self._prepare, self._driver_host = prepare, driver_host

    @property
    def driver_host(self) -> str:
        """Loopback, unless the processes are elsewhere."""
        return self._driver_host

    def slots(self) -> Slots:
        """As many processes as there are peers."""
        return Slots(None, within="host" if self._prepare is None else "cluster")  # it may move them elsewhere

    @contextmanager
    def share(self, value: T) -> Iterator[Remote[T]]:
        """As `Backend.share`. A large array reaches processes as a file, of which each reads what it needs."""
        if not isinstance(value, np.ndarray) or value.nbytes < IN_FILE_BYTES:
            with super().share(value) as held:
                yield held
            return
        with tempfile.TemporaryDirectory(prefix="sparkdl-array-") as folder:
            large: Remote[Any] = _LargeArray(value, os.path.join(folder, "array"))
            del value  # or this frame would keep it in memory
            yield large

    def run_peers(self, shards: Shards, fn: Callable[[Member], None]) -> Peers:
        """As `Backend.run_peers`."""
        size = len(shards.handles)
        members = (_ProcessMember(rank, size, handle, self._driver_host) for rank, handle in enumerate(shards.handles))
        return _Processes(members, fn, self._prepare)


class _LargeArray:
    """An array that goes to a file of this machine, and out of this process's memory, when it is first pickled."""

    def __init__(self, array: Any, path: str) -> None:
        self._array, self._path, self._kind = array, path, (array.dtype, array.shape)

    @property
    def value(self) -> Any:
        if self._array is not None:
            return self._array
        dtype, shape = self._kind
        return np.memmap(self._path, dtype, "r", shape=shape)

    def read_once(self) -> Any:
        return self.value

    def __getstate__(self) -> dict[str, Any]:
        if self._array is not None:
            self._array.tofile(self._path)
            self._array = None
        return vars(self)


@dataclass(frozen=True)
class _ProcessMember:
    rank: int
    size: int
    handle: Handle
    driver_host: str

    def connect(
        self, group: GroupId, options: TransportOptions, allgather: AllGather, endpoint: Endpoint | None = None
    ) -> Transport:
        return connect_member(self, group, options, allgather, endpoint, self.driver_host)


class _Processes:
    def __init__(
        self, members: Iterable[Member], fn: Callable[[Member], None], prepare: Callable[[int], None] | None
    ) -> None:
        self._processes: list[BaseProcess] = []
        for member in members:
            process = new_process(_run, (member, fn, prepare), f"sparkdl-rank-{member.rank}")
            self._processes.append(process)
            process.start()

    def running(self) -> bool:
        return True

    def done(self) -> bool:
        return not any(process.is_alive() for process in self._processes)

    def wait(self) -> None:
        for process in self._processes:
            process.join()
        codes = [process.exitcode for process in self._processes]
        for process in self._processes:
            process.close()
        if UNGUARDED in codes:
            raise ConfigError(
                "Every process imports the script that starts them, and this one would train again there. Put what it "
                'does under `if __name__ == "__main__":`.'
            )
        if any(codes):
            rank = next(r for r, code in enumerate(codes) if code)
            raise TrainingError(f"the process of rank {rank} ended with exit code {codes[rank]}")

    def cancel(self) -> None:
        for process in self._processes:
            process.kill()


def new_process(target: Callable[..., None], args: tuple[Any, ...], name: str) -> BaseProcess:
    """A process of this machine, not started yet, that ends with this one; of how many cores, `_start_server` says."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    _start_server()
    return context.Process(target=target, args=args, name=name, daemon=True)


def _start_server() -> None:
    """Starts the server that forks the processes, once. They compute on one core unless the environment says otherwise.

    By default each would have as many threads as there are cores, which spin while those of the others compute.
    """
    added = {} if any(name in os.environ for name in THREADS) else {THREADS[0]: "1"}
    os.environ.update(added)
    try:
        forkserver.ensure_running()
    finally:
        for name in added:
            del os.environ[name]


def _run(member: Member, fn: Callable[[Member], None], prepare: Callable[[int], None] | None) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches all processes of a terminal; the driver stops these
    if prepare is not None:
        prepare(member.rank)
    try:
        fn(member)
    except Exception:  # reported to the driver
        sys.exit(1)
