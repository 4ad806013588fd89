"""A backend that runs ranks as local processes, without a JVM."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import forkserver
from multiprocessing.process import BaseProcess
from operator import attrgetter
from typing import Any

import numpy as np

from sparkdl._base.devices import divide_device_slot
from sparkdl._base.security import get_security
from sparkdl.backends.base import (
    BroadcastRef,
    GroupMembership,
    LaunchedRank,
    LaunchHandle,
    ProcessGroupCredentials,
    Shards,
    TaskSlots,
)
from sparkdl.backends.errors import WorkerExitError
from sparkdl.backends.rendezvous import join_process_group
from sparkdl.backends.threads import LocalBackend
from sparkdl.comm import Transport, TransportOptions
from sparkdl.comm.descriptors import reserve_descriptors
from sparkdl.comm.rendezvous import AllGather
from sparkdl.data import ShardHandle
from sparkdl.errors import ConfigError

UNGUARDED = 64  # exit code of a child whose main script lacks the `__main__` guard
PRELOADED = ["sparkdl.strategies", "sparkdl.fitting.fit"]  # imported once, by the fork server
IN_FILE_BYTES = 16 << 20  # arrays of at least this size are passed as files
RANK_DESCRIPTORS = 3  # on the driver: two pipes to the process, and its connection
THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")  # BLAS thread limits
ACCELERATE_THREADS = "VECLIB_MAXIMUM_THREADS"  # Apple's BLAS reads only this limit, and no other BLAS does


class ProcessBackend(LocalBackend):
    """Run ranks as local processes. Tree aggregation uses threads, as in `LocalBackend`.

    Arguments are pickled, so custom layers, losses and metrics must be defined in an importable module. Each process
    uses one core unless OMP_NUM_THREADS is set.

    Args:
        processes: Number of workers.
        prepare: Called with the rank at the start of each process.
        driver_host: Address at which the processes reach this one.
    """

    def __init__(
        self, processes: int, prepare: Callable[[int], None] | None = None, driver_host: str = "127.0.0.1"
    ) -> None:
        if getattr(multiprocessing.current_process(), "_inheriting", False):
            os._exit(UNGUARDED)  # this child is importing the main script, and would start children recursively
        super().__init__(processes)
        self._prepare, self._driver_host = prepare, driver_host

    @property
    def driver_host(self) -> str:
        return self._driver_host

    def slots(self) -> TaskSlots:
        """Report that any number of workers can run concurrently, since each gets a new process."""
        return TaskSlots(None, within="host" if self._prepare is None else "cluster")  # it may switch namespaces

    @contextmanager
    def share[T](self, value: T) -> Iterator[BroadcastRef[T]]:
        # Large arrays become memory-mapped files.
        if not isinstance(value, np.ndarray) or value.nbytes < IN_FILE_BYTES or get_security().encrypts_disks:
            with super().share(value) as held:
                yield held
            return
        with tempfile.TemporaryDirectory(prefix="sparkdl-array-") as folder:
            large: BroadcastRef[Any] = _FileBackedArray(value, os.path.join(folder, "array"))
            del value  # or this frame would keep it in memory
            yield large

    def run_peers(self, shards: Shards, fn: Callable[[LaunchedRank], None]) -> LaunchHandle:
        size = len(shards.handles)
        reserve_descriptors(f"The driver of {size} workers", RANK_DESCRIPTORS * size)
        members = (_ProcessRank(rank, size, handle, self._driver_host) for rank, handle in enumerate(shards.handles))
        return _WorkerProcesses(members, divide_device_slot(fn, size, attrgetter("rank")), self._prepare)

    def _run_one_rank(self, rank: int, handle: ShardHandle, fn: Callable[[LaunchedRank], None]) -> LaunchHandle:
        return _WorkerProcesses([_ProcessRank(rank, rank + 1, handle, self._driver_host)], fn, self._prepare)


class _FileBackedArray:
    """An array that is moved from memory to a local file when it is first pickled."""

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
class _ProcessRank:
    rank: int
    size: int
    handle: ShardHandle
    driver_host: str

    def connect(
        self,
        group: ProcessGroupCredentials,
        options: TransportOptions,
        allgather: AllGather,
        endpoint: GroupMembership | None = None,
    ) -> Transport:
        return join_process_group(self, group, options, allgather, endpoint, self.driver_host)


class _WorkerProcesses:
    def __init__(
        self, members: Iterable[LaunchedRank], fn: Callable[[LaunchedRank], None], prepare: Callable[[int], None] | None
    ) -> None:
        self._processes: list[BaseProcess] = []
        for member in members:
            process = new_process(_run_worker_process, (member, fn, prepare), f"sparkdl-rank-{member.rank}")
            self._processes.append(process)
            try:
                process.start()
            except (AttributeError, pickle.PicklingError) as error:
                raise ConfigError(
                    f"Worker processes need metrics, losses and layers that can be pickled: {error}. Replace lambdas "
                    'and local definitions with ones at the top level of a module, or use backend="threads".'
                ) from error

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
                "Worker processes import the main script, which would start training again. Put the training "
                'code under `if __name__ == "__main__":`.'
            )
        if any(codes):
            rank = next(r for r, code in enumerate(codes) if code)
            raise WorkerExitError(
                f"the process of rank {rank} ended with exit code {codes[rank]}. Check that worker's error output."
            )

    def cancel(self) -> None:
        for process in self._processes:
            process.kill()


def new_process(target: Callable[..., None], args: tuple[Any, ...], name: str) -> BaseProcess:
    """Create an unstarted daemon process that is forked from the shared fork server."""
    context = multiprocessing.get_context("forkserver")
    # On macOS, system libraries such as NumPy's BLAS may crash after a fork if they were used before it.
    context.set_forkserver_preload([] if sys.platform == "darwin" else PRELOADED)
    _start_fork_server()
    return context.Process(target=target, args=args, name=name, daemon=True)


def _start_fork_server() -> None:
    """Start the fork server once, with single-threaded BLAS unless the environment sets a thread count.

    Otherwise every process would start one BLAS thread per core and oversubscribe the machine.
    """
    added = {} if any(name in os.environ for name in THREADS) else {THREADS[0]: "1"}
    if ACCELERATE_THREADS not in os.environ:
        added[ACCELERATE_THREADS] = os.environ.get(THREADS[0], "1")
    os.environ.update(added)
    try:
        forkserver.ensure_running()
    finally:
        for name in added:
            del os.environ[name]


def _run_worker_process(
    launched_rank: LaunchedRank, fn: Callable[[LaunchedRank], None], initializer: Callable[[int], None] | None
) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches all processes of a terminal; the driver stops these
    if initializer is not None:
        initializer(launched_rank.rank)
    try:
        fn(launched_rank)
    except Exception:  # reported to the driver
        sys.exit(1)
