"""A backend that runs workers as threads of this process, without a JVM."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from sparkdl.backends.base import (
    AdaptiveTimeout,
    BroadcastRef,
    Endpoint,
    GroupId,
    LaunchedRank,
    LaunchHandle,
    Shards,
    Slots,
)
from sparkdl.comm import AllGather, Transport, TransportOptions, in_process_group
from sparkdl.data import LocalShards, Placement, ShardHandle
from sparkdl.errors import InvalidValueError
from sparkdl.storage.files import Files
from sparkdl.storage.filesystems import open_files

__all__ = ["LocalBackend"]

T = TypeVar("T")


@dataclass(frozen=True)
class _LocalValue(Generic[T]):
    value: T

    def read_once(self) -> T:
        return self.value


class LocalBackend:
    """Run workers as threads of this process.

    Args:
        threads: Number of shards that tree aggregation processes at once.

    Raises:
        ValueError: If `threads` is less than 1.
    """

    max_result_bytes: int | None = None

    def __init__(self, threads: int = 1) -> None:
        if threads < 1:
            raise InvalidValueError(f"LocalBackend requires at least one thread; got {threads}.")
        self.threads = threads

    def files(self, path: str) -> Files:
        """Return the file system with which the driver accesses `path`."""
        return open_files(path)

    @contextmanager
    def share(self, value: T) -> Iterator[BroadcastRef[T]]:
        """Yield a reference to `value`, without copying it."""
        yield _LocalValue(value)

    def tree_aggregate(
        self,
        shards: Shards,
        fn: Callable[[ShardHandle], T],
        plus: Callable[[T, T], T],
        depth: int,
        pace: AdaptiveTimeout | None = None,
    ) -> T:
        """Apply `fn` to every shard and combine the results in order. `depth` and `pace` are ignored."""
        with ThreadPoolExecutor(self.threads) as pool:
            return functools.reduce(plus, pool.map(fn, shards.handles))

    @property
    def driver_host(self) -> str:
        """The loopback address, since the workers run in this process."""
        return "127.0.0.1"

    def slots(self) -> Slots:
        """Return unlimited slots, since a thread is started for every rank."""
        return Slots(None, within="process")

    def poll_slot_count(self) -> None:
        """Return None, since local workers are never short of slots."""

    def rebuild_shards(self, shards: Shards, missing: bool = True) -> None:
        """Do nothing, since local shards are not lost when a worker fails."""

    def spread(self, shards: Shards, placement: Placement | int) -> Shards:
        """Read the data again and shard it for a new placement or shard count."""
        assert isinstance(shards, LocalShards)
        return shards.over(Placement.of(placement) if isinstance(placement, int) else placement)

    def run_peers(self, shards: Shards, fn: Callable[[LaunchedRank], None]) -> LaunchHandle:
        """Start `fn` in one thread per shard, and return a handle without waiting."""
        return _LocalPeers(shards.handles, fn)


@dataclass
class _ProcessGroupRegistry:
    """The transports of each process group, made by the first thread that asks for them."""

    size: int
    transports: dict[GroupId, list[Transport]] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def get_or_create(self, group: GroupId, size: int, options: TransportOptions) -> list[Transport]:
        with self.lock:
            if group not in self.transports:
                self.transports[group] = in_process_group(size, options)
            return self.transports[group]


@dataclass(frozen=True)
class _LocalMember:
    rank: int
    handle: ShardHandle
    groups: _ProcessGroupRegistry

    @property
    def size(self) -> int:
        return self.groups.size

    def connect(
        self, group: GroupId, options: TransportOptions, allgather: AllGather, endpoint: Endpoint | None = None
    ) -> Transport:
        rank, size, _ = endpoint or Endpoint(self.rank, self.size)
        return self.groups.get_or_create(group, size, options)[rank]


class _LocalPeers:
    """A launch that runs each rank in a thread."""

    def __init__(self, handles: tuple[ShardHandle, ...], fn: Callable[[LaunchedRank], None]) -> None:
        self._groups = _ProcessGroupRegistry(len(handles))
        pool = ThreadPoolExecutor(len(handles), thread_name_prefix="sparkdl-rank")
        members = (_LocalMember(rank, handle, self._groups) for rank, handle in enumerate(handles))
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
