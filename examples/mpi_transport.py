"""Training under MPI, with the same bits as over TCP. Needs `pip install mpi4py mpich`.

    mpirun -n 3 python examples/mpi_transport.py   # a driver and two workers, over MPI
    python examples/mpi_transport.py               # two workers over TCP, with the same digest

Shows a `Transport`, and a `Backend` that launches on it. sparkdl's own collectives run on MPI's point-to-point calls,
so every sum keeps its order. The shards are local files, so all processes run on one host.
"""

import hashlib
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from mpi4py import MPI, futures

import sparkdl
from sparkdl.backends import Backend, LaunchedRank, LaunchHandle, LocalBackend, ProcessBackend, Shards
from sparkdl.comm import CommError, Op, SendHandle, Transport, TransportOptions
from sparkdl.data import ShardHandle
from sparkdl.nn import Array
from sparkdl.strategies import AllReduce

DIGITS = Path(__file__).resolve().parents[1] / "data" / "digits"
SPEC = sparkdl.DataSpec(("pixels",), "label", scale=1 / 16)
HEADER, PAYLOAD, FAILURE = range(3)  # MPI tags


class MPITransport(Transport):
    """Messages over an MPI communicator. It polls instead of blocking, to notice failures and deadlines."""

    def __init__(self, comm: Any, timeout_s: float) -> None:
        self.comm = comm
        self.rank = comm.rank
        self.size = comm.size
        self.timeout_s = timeout_s
        self.hosts = tuple(comm.allgather(MPI.Get_processor_name()))
        self.failure: str | None = None

    def poll(self, is_done: Callable[[], bool]) -> None:
        """Wait for a condition. Raise CommError at the deadline, or as soon as any rank has failed."""
        deadline = time.monotonic() + self.timeout_s
        while self.failure is None and not is_done():
            if self.comm.iprobe(tag=FAILURE):
                self.failure = self.comm.recv(tag=FAILURE)
            elif time.monotonic() > deadline:
                self.abort(f"no progress within {self.timeout_s} s")
            time.sleep(1e-4)  # leaves the core to other ranks
        if self.failure is not None:
            raise CommError(self.failure, rank=self.rank)

    def isend(self, peer: int, tag: int, buf: Array) -> SendHandle:
        header = self.comm.isend((tag, buf.dtype.str, buf.size), peer, HEADER)
        payload = self.comm.Isend(buf.view(np.uint8), peer, PAYLOAD)
        return SimpleNamespace(wait=lambda: self.poll(lambda: header.Test() and payload.Test()))

    def recv(self, peer: int, tag: int, out: Array) -> None:
        self.poll(lambda: self.comm.iprobe(peer, HEADER))
        header = self.comm.recv(source=peer, tag=HEADER)
        if header != (expected := (tag, out.dtype.str, out.size)):
            self.abort(f"expected (tag, dtype, length) {expected} from rank {peer}; got {header}")
            raise CommError(str(self.failure), rank=self.rank, peer=peer)
        self.poll(self.comm.Irecv(out.view(np.uint8), peer, PAYLOAD).Test)

    def recv_reduce(self, peer: int, tag: int, out: Array, op: Op) -> None:
        incoming = np.empty_like(out)
        self.recv(peer, tag, incoming)
        (np.add if op == "sum" else np.maximum)(out, incoming, out=out)

    def wait_any(self, peers: Sequence[int], timeout_s: float | None = None) -> int | None:
        end = time.monotonic() + (np.inf if timeout_s is None else timeout_s)
        self.poll(lambda: any(self.comm.iprobe(peer, HEADER) for peer in peers) or time.monotonic() >= end)
        return next((peer for peer in peers if self.comm.iprobe(peer, HEADER)), None)

    def abort(self, reason: str) -> None:
        if self.failure is None:
            self.failure = f"rank {self.rank} failed: {reason}"
            for peer in set(range(self.size)) - {self.rank}:
                self.comm.send(self.failure, peer, FAILURE)

    interrupt = abort

    def close(self) -> None:
        self.failure = self.failure or "the transport is closed"


@dataclass(frozen=True)
class MPIRank:
    """What a worker needs to start: its rank, its shard and a way to reach the others."""

    rank: int
    size: int
    handle: ShardHandle

    def connect(self, group: object, options: TransportOptions, allgather: object, endpoint: Any = None) -> Transport:
        workers = futures.get_comm_workers()
        if self.size != workers.size or (endpoint and (endpoint.rank, endpoint.size) != (self.rank, self.size)):
            raise ValueError(f"MPIBackend needs one group of all processes. Use allreduce and workers={workers.size}.")
        return MPITransport(workers.Split(key=self.rank), options.operation_timeout_s)


class MPIBackend(LocalBackend):
    """Runs one worker on each process of an `MPICommExecutor`."""

    def __init__(self, pool: Executor) -> None:
        super().__init__()
        self.pool = pool

    def run_peers(self, shards: Shards, fn: Callable[[LaunchedRank], None]) -> LaunchHandle:
        jobs = [self.pool.submit(fn, MPIRank(r, len(shards.handles), shard)) for r, shard in enumerate(shards.handles)]
        return SimpleNamespace(
            running=lambda: True,
            done=lambda: all(job.done() for job in jobs),
            wait=lambda: [job.result() for job in jobs],
            cancel=lambda: None,  # a failed worker tells the others, and mpirun ends all processes if one dies
        )


def train(backend: Backend, workers: int, epochs: int) -> None:
    """Train on a backend, and print the accuracy and a digest of the weights."""
    strategy = AllReduce(network=TransportOptions(shared_memory=False))
    options: dict[str, Any] = {"training": {"epochs": epochs}, "strategy": strategy, "workers": workers}
    model = sparkdl.fit(DIGITS / "train.parquet", "mlp", SPEC, backend=backend, **options)
    accuracy = model.evaluate(DIGITS / "test.parquet")["accuracy"]
    print(f"test accuracy {accuracy:.3f}, weights {hashlib.sha256(model.params.tobytes()).hexdigest()[:16]}")


def main(epochs: int = 5) -> None:
    """Train over MPI if mpirun started this process, and over TCP otherwise."""
    if MPI.COMM_WORLD.size == 1:
        train(ProcessBackend(2), 2, epochs)
        return
    with futures.MPICommExecutor() as pool:
        if pool is not None:  # process 0; the others have served its jobs when they get here
            train(MPIBackend(pool), MPI.COMM_WORLD.size - 1, epochs)


if __name__ == "__main__":
    main()
