"""Several server processes on one listening socket, which start and stop together."""

from __future__ import annotations

import logging
import multiprocessing
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection, wait
from multiprocessing.context import SpawnProcess
from typing import Any, NamedTuple

from sparkdl._base.stopping import handle_signal
from sparkdl.backends.processes import THREADS
from sparkdl.errors import SparkdlError
from sparkdl.serve.board import RECORD, Board

log = logging.getLogger(__name__)

STOP_S = 60.0  # for a worker to finish its requests and write its log


class Worker(NamedTuple):
    """A worker's socket and board, and its pipe to the parent. The parent closes the pipe to stop it."""

    listener: socket.socket
    memory: Any
    rank: int
    pipe: Connection

    def report(self, error: SparkdlError | None = None) -> None:
        """Tell the parent that this worker is ready, or why it cannot start."""
        with suppress(OSError):  # the parent has gone, and the worker is about to stop
            self.pipe.send(error)


class WorkerPool:
    """The parent of `count` processes.

    Attributes:
        board: The records of the workers.
    """

    def __init__(self, count: int) -> None:
        # A fork server would die of a SIGTERM to the process group, and take the workers' exit codes with it.
        self._context = multiprocessing.get_context("spawn")
        self._memory = self._context.RawArray("b", count * RECORD.itemsize)
        self.board = Board(self._memory)

    def run(self, serve: Callable[[Worker], int], listener: socket.socket, on_ready: Callable[[], None]) -> None:
        """Run `serve`, which returns an exit code, in each worker until SIGTERM or Ctrl-C.

        Raises:
            SparkdlError: If a worker cannot start, ends early or fails. The others have then finished their requests.
        """
        processes: list[SpawnProcess] = []
        pipes = []
        with ExitStack() as stack:
            stopped = stack.enter_context(_receive_sigterm())
            stack.callback(_join, processes)
            with listener, _limit_blas_threads():  # the port closes only when no process has the socket
                for rank in range(len(self.board.records)):
                    ours, theirs = self._context.Pipe()
                    pipes.append(stack.enter_context(ours))
                    with theirs:
                        worker = Worker(listener, self._memory, rank, theirs)
                        process = self._context.Process(target=_run_worker, args=(serve, worker))
                        process.start()
                    processes.append(process)
            ended = _supervise(pipes, stopped, on_ready)
        for rank, process in enumerate(processes):
            # SIGTERM ends a worker that is still starting.
            if rank == ended or process.exitcode not in (0, -signal.SIGTERM):
                code = process.exitcode or 0
                how = f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"
                raise SparkdlError(f"Worker {rank} (process {process.pid}) {how}. The server has stopped; restart it.")


def _supervise(pipes: list[Connection], stopped: socket.socket, on_ready: Callable[[], None]) -> int | None:
    """Wait for SIGTERM, or return the rank of the first worker to end."""
    starting = len(pipes)
    while stopped not in (readable := wait([stopped, *pipes])):
        rank = next(rank for rank, pipe in enumerate(pipes) if pipe in readable)
        try:
            error = pipes[rank].recv()
        except EOFError, OSError:
            log.error("worker %d has ended; stopping the others", rank)
            return rank
        if error is not None:
            raise error
        starting -= 1
        if not starting:
            on_ready()
    return None


def _join(processes: Sequence[SpawnProcess]) -> None:
    deadline = time.monotonic() + STOP_S
    for process in processes:
        process.join(max(0, deadline - time.monotonic()))
        process.kill()
        process.join()


def _run_worker(serve: Callable[[Worker], int], worker: Worker) -> None:
    def stop_with_parent() -> None:
        wait([worker.pipe])  # also returns if the parent is killed
        os.kill(os.getpid(), signal.SIGTERM)

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent reports Ctrl-C
    threading.Thread(target=stop_with_parent, name="sparkdl-parent", daemon=True).start()
    raise SystemExit(serve(worker))


@contextmanager
def _receive_sigterm() -> Iterator[socket.socket]:
    """Yield a socket that SIGTERM makes readable."""
    reader, writer = socket.socketpair()
    with reader, writer, handle_signal(signal.SIGTERM, lambda *_: writer.close()):
        yield reader


@contextmanager
def _limit_blas_threads() -> Iterator[None]:
    """Give new processes one BLAS thread each, unless the environment sets a number."""
    is_set = any(name in os.environ for name in THREADS)
    if not is_set:
        os.environ[THREADS[0]] = "1"
    try:
        yield
    finally:
        if not is_set:
            del os.environ[THREADS[0]]
