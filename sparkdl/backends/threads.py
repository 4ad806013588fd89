"""A backend that runs workers as threads of this process, without a JVM."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from operator import attrgetter

from sparkdl._base.devices import divide_device_slot
from sparkdl.backends import base
from sparkdl.comm import Transport, TransportOptions, in_process_group
from sparkdl.comm.rendezvous import AllGather
from sparkdl.compiled.dispatch import inherit_kernels
from sparkdl.data import Placement, ShardHandle
from sparkdl.data.shards.local import LocalShards
from sparkdl.errors import InvalidValueError
from sparkdl.storage.files import Files, LocalFiles
from sparkdl.storage.filesystems import is_remote
from sparkdl.storage.session import open_session_filesystem


@dataclass(frozen=True)
class _InProcessBroadcast[T]:
    value: T

    def read_once(self) -> T:
        return self.value


class _ThreadPools(threading.local):
    """A thread's pools by size. As a reentrant context manager, the outermost exit shuts the pools down."""

    def __init__(self) -> None:
        self.by_size: dict[int, ThreadPoolExecutor] = {}
        self._depth = 0

    def __enter__(self) -> dict[int, ThreadPoolExecutor]:
        self._depth += 1
        return self.by_size

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        while not self._depth and self.by_size:
            self.by_size.popitem()[1].shutdown()


_pools = _ThreadPools()


class LocalBackend:
    """Run workers as threads of this process.

    Args:
        threads: Number of data shards that `tree_aggregate` processes concurrently.

    Raises:
        ValueError: If `threads` is less than 1.
    """

    max_result_bytes: int | None = None

    def __init__(self, threads: int = 1) -> None:
        if threads < 1:
            raise InvalidValueError(f"LocalBackend requires at least one thread; got {threads}.")
        self.threads = threads

    def files(self, path: str) -> Files:
        """Return the file system with which the driver accesses `path`.

        Args:
            path: A local path, or a URL, which an active Spark session resolves with its own settings.

        Returns:
            An object that reads, writes and lists files on that file system.
        """
        return open_session_filesystem(path) if is_remote(path) else LocalFiles()

    @contextmanager
    def share[T](self, value: T) -> Iterator[base.BroadcastRef[T]]:
        """Share `value` with the worker threads, without copying it.

        Until the context exits, this thread's calls of `tree_aggregate` reuse their threads and scratch memory.

        Args:
            value: The object that the workers need to read.

        Returns:
            A context manager that yields a reference. Workers read the object from its `value` attribute.
        """
        with _pools:
            yield _InProcessBroadcast(value)

    def tree_aggregate[T](
        self,
        shards: base.Shards,
        fn: Callable[[ShardHandle], T],
        plus: Callable[[T, T], T],
        depth: int,
        pace: base.AdaptiveTimeout | None = None,
    ) -> T:
        """Apply a function to every data shard in a thread pool, and combine the results in shard order.

        Args:
            shards: The training data, one shard per worker.
            fn: Computes one shard's result, given a reference to the shard's files.
            plus: Combines two results into one.
            depth: Ignored, because the results are combined sequentially.
            pace: Ignored, because threads have no timeout.

        Returns:
            The combined result of all shards.
        """
        fn = divide_device_slot(fn, len(shards.handles), attrgetter("part"))
        if self.threads == 1 or len(shards.handles) == 1:
            return functools.reduce(plus, map(fn, shards.handles))
        with _pools as pools:
            if self.threads not in pools:
                pools[self.threads] = ThreadPoolExecutor(self.threads)
            return functools.reduce(plus, pools[self.threads].map(inherit_kernels(fn), shards.handles))

    @property
    def driver_host(self) -> str:
        """The loopback address, since the workers run in this process."""
        return "127.0.0.1"

    def slots(self) -> base.TaskSlots:
        """Report that any number of workers can run concurrently, since each gets a new thread."""
        return base.TaskSlots(None, within="process")

    def poll_slot_count(self) -> None:
        """Return None, since the number of concurrent local workers is not limited."""

    def rebuild_shards(self, shards: base.Shards, missing: bool = True) -> None:
        """Do nothing, since local data shards are not lost when a worker fails. Both arguments are ignored."""

    def spread(self, shards: base.Shards, placement: Placement | int) -> base.Shards:
        """Regroup the stored training rows into a new set of shards.

        Args:
            shards: The training data, one shard per worker.
            placement: The new assignment of shards to ranks, or a number of shards.

        Returns:
            The new shards, which the caller must delete.
        """
        assert isinstance(shards, LocalShards)
        return shards.reshard(Placement.from_rank_count(placement) if isinstance(placement, int) else placement)

    def run_peers(self, shards: base.Shards, fn: Callable[[base.LaunchedRank], None]) -> base.LaunchHandle:
        """Start one worker thread per data shard, without waiting for the threads to finish.

        Args:
            shards: The training data, one shard per worker.
            fn: Function that each worker runs. Its argument provides the rank and the data shard.

        Returns:
            An object with which to wait for the workers or cancel them.
        """
        return _WorkerThreads(shards.handles, divide_device_slot(fn, len(shards.handles), attrgetter("rank")))

    def open_worker_launcher(self) -> AbstractContextManager[base._WorkerLauncher]:
        def start_worker(start: base.WorkerStart, fn: Callable[[ShardHandle | None], None]) -> base.LaunchHandle:
            run = functools.partial(_run_single_worker, fn, start.shard is not None)
            return self._run_one_rank(start.rank, start.shards.handles[start.shard or 0], run)

        return nullcontext(start_worker)

    def _run_one_rank(
        self, rank: int, handle: ShardHandle, fn: Callable[[base.LaunchedRank], None]
    ) -> base.LaunchHandle:
        return _WorkerThreads((handle,), fn)


def _run_single_worker(fn: Callable[[ShardHandle | None], None], has_shard: bool, member: base.LaunchedRank) -> None:
    fn(member.handle if has_shard else None)


@dataclass
class _ProcessGroupRegistry:
    """Holds the connections between worker threads for each process group, and creates them on first use."""

    size: int
    transports: dict[base.ProcessGroupCredentials, list[Transport]] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def get_or_create(
        self, group: base.ProcessGroupCredentials, size: int, options: TransportOptions
    ) -> list[Transport]:
        with self.lock:
            if group not in self.transports:
                self.transports[group] = in_process_group(size, options)
            return self.transports[group]


@dataclass(frozen=True)
class _ThreadRank:
    rank: int
    handle: ShardHandle
    groups: _ProcessGroupRegistry

    @property
    def size(self) -> int:
        return self.groups.size

    def connect(
        self,
        group: base.ProcessGroupCredentials,
        options: TransportOptions,
        allgather: AllGather,
        endpoint: base.GroupMembership | None = None,
    ) -> Transport:
        rank, size, _ = endpoint or base.GroupMembership(self.rank, self.size)
        return self.groups.get_or_create(group, size, options)[rank]


class _WorkerThreads:
    """Runs each rank in a thread, and lets the driver wait for or cancel the threads."""

    def __init__(self, handles: tuple[ShardHandle, ...], fn: Callable[[base.LaunchedRank], None]) -> None:
        self._groups = _ProcessGroupRegistry(len(handles))
        pool = ThreadPoolExecutor(len(handles), thread_name_prefix="sparkdl-rank")
        members = (_ThreadRank(rank, handle, self._groups) for rank, handle in enumerate(handles))
        self._futures: list[Future[None]] = [pool.submit(fn, member) for member in members]
        pool.shutdown(wait=False)

    def running(self) -> bool:
        return True

    def done(self) -> bool:
        if any(future.done() and future.exception() is not None for future in self._futures):
            self.cancel()  # the others may be waiting for a rank that never connected
        return all(future.done() for future in self._futures)

    def wait(self) -> None:
        for future in self._futures:
            future.result()

    def cancel(self) -> None:
        with self._groups.lock:
            transports = [transport for group in self._groups.transports.values() for transport in group]
        for transport in transports:
            transport.interrupt("the fit was cancelled")
