"""Process groups for communication tests, with ranks as threads or as killable processes."""

from __future__ import annotations

import ctypes
import gc
import multiprocessing
import os
import selectors
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import cache
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from sparkdl.comm import Transport, TransportOptions, in_process_group
from sparkdl.comm.rendezvous import connect
from sparkdl.comm.transport.tls import load_or_generate_certificate
from sparkdl.errors import SparkdlError

SECRET = b"0123456789abcdef0123456789abcdef"
SOON_S = 25.0  # long enough for a busy machine, but shorter than every default timeout
KINDS = ("inproc", "tcp", "streams", "tls", "shm")


def options_of(kind: str, **settings: Any) -> TransportOptions:
    """Return transport options that select this kind of channel between ranks on one host."""
    extra = tls_options() if kind == "tls" else {"streams": 3} if kind == "streams" else {}
    return TransportOptions(shared_memory=kind == "shm", **{"interface": "lo", **extra, **settings})


def thread_allgather(size: int) -> Callable[[str], list[str]]:
    """Create a rendezvous allgather for ranks that are threads. They may arrive in any order."""
    texts: list[str] = []
    barrier = threading.Barrier(size, timeout=300)

    def allgather(text: str) -> list[str]:
        texts.append(text)
        barrier.wait()
        gathered = list(texts)
        if barrier.wait() == 0:
            texts.clear()
        barrier.wait()
        return gathered

    return allgather


def on_ranks(size: int, fn: Callable[[int], Any]) -> list[Any]:
    """Return [fn(0), fn(1), ...], computed in threads. Re-raise the lowest rank's exception."""
    with ThreadPoolExecutor(size) as pool:
        return [future.result() for future in [pool.submit(fn, rank) for rank in range(size)]]


@cache
def tls_options() -> dict[str, Any]:
    """TLS with a certificate for all tests of this process."""
    made = load_or_generate_certificate(TransportOptions(tls=True))
    return {"tls": True, "tls_certificate": made.tls_certificate, "tls_key": made.tls_key}


@contextmanager
def group(kind: str, size: int, **settings: Any) -> Iterator[list[Transport]]:
    """The connected transports of `size` ranks of this process."""
    options = options_of(kind, **settings)
    with ExitStack() as stack:
        if kind == "inproc":
            transports = in_process_group(size, options)
        else:
            allgather = thread_allgather(size)
            transports = on_ranks(
                size, lambda rank: connect(rank, size, allgather, SECRET, job_id="test", options=options)
            )
        for transport in transports:
            stack.callback(transport.close)
        yield transports


def run(transports: list[Transport], fn: Callable[[Transport], Any]) -> list[Any]:
    """Call `fn` on every transport concurrently, each in its own thread."""
    return on_ranks(len(transports), lambda rank: fn(transports[rank]))


def held() -> tuple[int, int, int]:
    """Descriptors, threads and shared mappings of this process."""
    gc.collect()  # errors of earlier tests, whose tracebacks hold views
    maps = Path("/proc/self/maps").read_text().count("memfd:sparkdl")
    return len(os.listdir("/proc/self/fd")), threading.active_count(), maps


def shared_files() -> set[str]:
    """List the shared-memory files, except named semaphores, which sparkdl does not create."""
    return {name for name in os.listdir("/dev/shm") if not name.startswith("sem.")}


def lasting_files(before: set[str]) -> set[str]:
    """List new shared-memory files that persist, ignoring transient files of other processes."""
    deadline = time.monotonic() + SOON_S
    while (new := shared_files() - before) and time.monotonic() < deadline:
        time.sleep(0.01)
    return new


@contextmanager
def nothing_kept() -> Iterator[tuple[int, int, int]]:
    """Assert that the block leaks no descriptors, threads or shared memory. Yield the initial resources."""
    before, files = held(), shared_files()
    yield before
    assert held() == before
    assert not lasting_files(files)


class SilentConnections:
    """Holds idle connections to an address, reconnecting whenever the peer closes one."""

    def __init__(self, address: tuple[str, int], count: int) -> None:
        self._address, self._closed = address, threading.Event()
        self._selector = selectors.DefaultSelector()
        for _ in range(count):
            self._connect()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> SilentConnections:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._closed.set()
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()

    def _connect(self) -> None:
        sock = socket.socket()
        sock.setblocking(False)
        sock.connect_ex(self._address)
        self._selector.register(sock, selectors.EVENT_READ)

    def _run(self) -> None:
        while not self._closed.is_set():
            for key, _ in self._selector.select(0.05):
                self._selector.unregister(key.fileobj)
                key.fileobj.close()
                self._connect()


class Processes:
    """Runs fn(transport, say, *args) in one process per rank. `say` sends a value to the test.

    `networks` optionally names each rank's network namespace.
    """

    def __init__(
        self,
        size: int,
        fn: Callable[..., Any],
        *args: Any,
        kind: str = "tcp",
        networks: Sequence[str | None] = (),
        **settings: Any,
    ) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["tests.support.ranks"])
        self._pipes, self._processes = [], []
        for rank, network in zip(range(size), networks or [None] * size, strict=True):
            here, there = context.Pipe()
            work = (there, rank, size, fn, args, options_of(kind, **settings), network)
            process = context.Process(target=_work, args=work, daemon=True)
            process.start()
            there.close()
            self._pipes.append(here)
            self._processes.append(process)
        for _ in range(2):
            texts = [pipe.recv() for pipe in self._pipes]
            for pipe in self._pipes:
                pipe.send(texts)

    def __enter__(self) -> Processes:
        return self

    def __exit__(self, *exc: object) -> None:
        for process, pipe in zip(self._processes, self._pipes, strict=True):
            process.kill()
            process.join()
            process.close()
            pipe.close()

    def signal(self, rank: int, what: signal.Signals) -> None:
        os.kill(self._processes[rank].pid, what)

    def heard(self, rank: int, timeout_s: float = 60.0) -> Any:
        """Receive a rank's next `say` value, or finally its result or the SparkdlError that it raised."""
        assert self._pipes[rank].poll(timeout_s), f"rank {rank} has not answered within {timeout_s} s"
        return self._pipes[rank].recv()


def _work(
    pipe: Connection,
    rank: int,
    size: int,
    fn: Callable[..., Any],
    args: tuple[Any, ...],
    options: TransportOptions,
    network: str | None,
) -> None:
    def allgather(text: str) -> list[str]:
        pipe.send(text)
        return pipe.recv()

    if network is not None:
        with open(f"/run/netns/{network}") as namespace:
            assert ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) == 0
    try:
        with connect(rank, size, allgather, SECRET, job_id="test", options=options) as transport:
            value = fn(transport, pipe.send, *args)
    except SparkdlError as error:
        value = error
    pipe.send(value)
