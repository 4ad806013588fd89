"""Workers of one host that update the same weights in shared memory, without locks.

Niu et al. 2011 (HOGWILD!, arXiv:1106.5730).
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport, allgather, barrier, broadcast
from sparkdl.distributed.context import BY_RANK, WorkerContext, WorkerSteps
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.distributed.reduce.reduction import reducer_for
from sparkdl.distributed.worker.work_queue import AsyncSteps
from sparkdl.errors import ConfigError
from sparkdl.simulate import SimulatedMode, SimulatedSharedMemory
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.train import Part, Run, StepSums, StepVector, apply_update

__all__ = ["Hogwild"]

PATH_BYTES = 4096


@dataclass(frozen=True)
class Hogwild(PeerStrategy):
    """Every worker reads the weights as they are, trains a minibatch, and adds what its optimizer makes of it.

    Only entries that the update changes are written. Two workers that write the same entry at once may lose one of the
    two additions; where gradients are sparse that is rare, and with disjoint ones the result is the serial one. Each
    worker has optimizer slots of its own. A queue assigns the minibatches of an epoch to free workers. All
    workers must run on one host, as the tasks of one executor or of local[N] do.

    The history has the staleness: how many updates others made between a worker's read and its write.
    """

    def simulated(self, workers: int) -> SimulatedMode:
        """As `Strategy.simulated`."""
        return SimulatedSharedMemory()

    def recover(self, run: Run, survivors: SurvivorStates) -> bool:
        """The workers that are left still have the weights in memory."""
        survivors.count(run)
        run.params[...] = survivors.arrays[survivors.furthest]["params"]
        for name in set(survivors.names()) - {"params"}:
            run.strategy_state[f"{BY_RANK}{name}"] = survivors.rows(name)
        return True

    def steps(self, context: WorkerContext) -> WorkerSteps:
        """As `PeerStrategy.steps`."""
        return _HogwildSteps(context)


class _HogwildSteps(AsyncSteps):
    """`weights` (n,) and `counts` (P,), the updates that each worker has made, lie in memory that all ranks map."""

    def __init__(self, context: WorkerContext) -> None:
        _check_one_host(context.comm)
        super().__init__(context)
        params, size = context.run.params, context.comm.size
        self._reducer = reducer_for("auto", context)
        self._sums = StepVector.empty(context.task.model.layout, params.dtype)
        at = -(-params.nbytes // 64) * 64
        memory = _shared_memory(context.comm, at + 8 * size)
        self._weights: Array = memory[: params.nbytes].view(params.dtype)
        self._counts: Array = memory[at:].view(np.int64)
        self._staleness: list[int] = []
        context.restore_own(self.own_state())
        if context.comm.rank == 0:
            self._weights[...] = params
        barrier(context.comm)

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def update(self, epoch: int, index: int) -> tuple[Part, StepSums]:
        context, weights, started = self.context, self._weights, time.perf_counter()
        seen = int(self._counts.sum())
        read: Array = weights.copy()
        context.run.params[...] = read
        part = context.worker.gradient(context.run.params, epoch, index, self._sums)
        made = apply_update(context.task, context.run, self._sums)
        change = context.run.params
        change -= read
        self._staleness.append(int(self._counts.sum()) - seen)
        np.add(weights, change, out=weights, where=change != 0)
        self._counts[context.comm.rank] += 1
        context.record_time(started, part.data_s, 0.0)
        return part, made

    def parameters(self) -> Array:
        """The weights, between two epochs."""
        barrier(self.context.comm)
        self.context.run.params[...] = self._weights
        barrier(self.context.comm)  # no rank writes before all have read
        return self.context.run.params

    def own_state(self) -> Mapping[str, Array]:
        return {f"opt/{name}": slot for name, slot in self.context.run.opt_state.items()}

    def survivor_state(self) -> Mapping[str, Array]:
        return {"params": self._weights.copy(), **self.own_state()}

    def figures(self) -> dict[str, Any]:
        size, rank = self.context.comm.size, self.context.comm.rank
        table = np.zeros(2 * size)
        table[2 * rank : 2 * rank + 2] = sum(self._staleness), max(self._staleness, default=0)
        allgather(self.context.comm, table, tuple(range(0, 2 * size + 1, 2)))
        counts = np.array([len(self._staleness)], np.float64)
        self.allreduce(counts)
        self._staleness = []
        mean, most = table[::2].sum() / max(counts[0], 1), table[1::2].max()
        return super().figures() | {"staleness": float(mean), "staleness_max": int(most)}


def _check_one_host(comm: Transport) -> None:
    if len(set(comm.hosts)) > 1:
        raise ConfigError(
            f'strategy.name = "hogwild" shares memory among workers of one host; these run on {len(set(comm.hosts))}. '
            "Give one executor as many cores as there are workers, or take parameter_server, gossip or allreduce."
        )


def _shared_memory(comm: Transport, nbytes: int) -> Array:
    """Zeroed bytes (nbytes,) that all ranks of this host map; nothing is left behind once they have ended."""
    name = np.zeros(PATH_BYTES, np.uint8)
    if comm.rank == 0:
        folder = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        descriptor, path = tempfile.mkstemp(prefix="sparkdl-", dir=folder)
        os.truncate(descriptor, nbytes)
        os.close(descriptor)
        name[: len(os.fsencode(path))] = np.frombuffer(os.fsencode(path), np.uint8)
    broadcast(comm, name)
    path = os.fsdecode(bytes(name).rstrip(b"\0"))
    memory: Array = np.memmap(path, np.uint8, "r+", shape=(nbytes,))
    barrier(comm)
    if comm.rank == 0:
        Path(path).unlink()
    return memory.view(np.ndarray)
