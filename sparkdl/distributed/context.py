"""What a mode gets on each rank (`WorkerContext`), and what it must provide (`WorkerSteps`).

Every rank runs the same loop over its own shard and holds all parameters.
"""

from __future__ import annotations

import json
import time
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport, allgather, broadcast
from sparkdl.distributed.worker.groups import NewGroup
from sparkdl.train import Run, ShardWorker, Steps, Task
from sparkdl.train.profiling.usage import Usage
from sparkdl.train.sparse.dirty_rows import TableRows

__all__ = ["BY_RANK", "SPENT", "PeerMode", "WorkerContext", "WorkerSteps", "gather_own", "split_own"]

BY_RANK = "own/"  # names of what differs between ranks, in a mode's state: rows (P, ...)
OF_RANK = "own@"  # RANK:SIZE/, of what one rank has in a shape of its own
SPENT = ("data", "compute", "exposed")  # what a rank's time is split into


@dataclass
class WorkerContext:
    """What the steps of a mode work with on one rank.

    new_group: joins further process groups, which end with this rank at the latest. every_steps: number of updates
    after which all ranks together send the driver their state; None: only after an epoch. stop_request: why the driver
    wants the fit to end; only rank 0 knows it. own: what `WorkerSteps.own_state` returned on all ranks before a
    relaunch, by name, then by rank (`split_own`); the number of ranks may have changed since. spent_s: seconds of the
    epoch so far; total_s: of all epochs since the launch.
    """

    task: Task
    run: Run
    comm: Transport
    worker: ShardWorker
    new_group: NewGroup
    every_steps: int | None = None
    stop_request: str | None = None
    own: Mapping[str, Array] = field(default_factory=dict)
    spent_s: dict[str, float] = field(default_factory=lambda: dict.fromkeys(SPENT, 0.0))
    total_s: dict[str, float] = field(default_factory=lambda: dict.fromkeys(SPENT, 0.0))

    def record_time(self, started: float, data_s: float, exposed_s: float) -> None:
        """Add up how a step has spent the seconds since `started`: reading, waiting for other ranks, computing."""
        compute_s = time.perf_counter() - started - data_s - exposed_s
        for name, seconds in (("data", data_s), ("compute", compute_s), ("exposed", exposed_s)):
            self.spent_s[name] += seconds
            self.total_s[name] += seconds

    def usage(self, sent_bytes: float) -> dict[str, Any]:
        """What this rank has spent since the launch, as `MessageKind.USAGE` has it. Any thread may ask."""
        spent, profile = self.total_s, self.run.profile
        usage = Usage.of_process(spent["data"], spent["compute"], spent["exposed"], sent_bytes)
        return usage._asdict() | {"profile": None if profile is None else profile.to_dict()}

    def restore_own(self, arrays: Mapping[str, Array], rank: int | None = None) -> bool:
        """Fill arrays, in place, with what this rank, or another, had under their names before a relaunch.

        Returns False, and changes nothing, where one is not known, or the number of ranks has changed.
        """
        rank, size = self.comm.rank if rank is None else rank, self.comm.size
        if any(len(self.own.get(n, ())) != size or np.shape(self.own[n][rank]) != a.shape for n, a in arrays.items()):
            return False
        for name, a in arrays.items():
            a[...] = self.own[name][rank]
        return True

    def stop_if_requested(self, stop_requests: float) -> None:
        """Stops the run if stop_requests, a sum over all ranks, is not 0: then all ranks stop after the same step."""
        if stop_requests:
            self.run.stop(self.stop_request or "the driver asked for it")


class WorkerSteps(Steps):
    """How a mode makes its steps on one rank, and how figures of all ranks come together."""

    def __init__(self, context: WorkerContext) -> None:
        self.context = context

    @abstractmethod
    def allreduce(self, vec: Array) -> None:
        """Sums vec (n,) over all ranks, in place."""

    def close(self, error: BaseException | None = None) -> None:  # few modes hold more than memory
        """Releases threads and further process groups. After an error, ranks that wait in them are notified."""

    def optimizer_state(self) -> Mapping[str, Array]:
        """Returns the optimizer's whole state on rank 0. All ranks call it together."""
        return self.context.run.opt_state

    def parameters(self) -> Array:
        """Returns, on all ranks, the parameters that the fit would end with now. They call it together."""
        return self.context.run.params

    def own_state(self) -> Mapping[str, Array]:
        """Returns arrays that differ between ranks and that a relaunch needs, by name. Their shapes may differ too."""
        return {}

    def part_state(self) -> Mapping[str, Array]:
        """Returns what this rank's compressor remembers of its part of the model, where none holds all of it.

        By the names of `named_memories`, vectors with an entry for each trainable parameter of the part. Every rank
        sends its own straight to the driver; after a relaunch `WorkerContext.own` has those of all as rows.
        """
        return {}

    def changed_rows(self) -> TableRows | None:
        """Returns the rows of large tables in which the state differs from the last one that the driver got.

        They must be the same on all ranks, whichever has changed them. None: any row may differ.
        """
        return None

    def mode_state(self, rows: TableRows | None = None) -> Mapping[str, Any]:
        """Returns, on rank 0, what a relaunch needs of the mode. All ranks call it together.

        rows: what `changed_rows` gave.
        """
        own = self.own_state() if rows is None else rows.take(self.own_state())
        return self.context.run.strategy_state | gather_own(self.context.comm, own)

    def survivor_state(self) -> Mapping[str, Array] | None:
        """Returns what this rank holds of the fit, for `PeerStrategy.recover` after a loss; None: nothing of use."""
        return None

    def totals(self, sums: Array) -> Array:
        total = sums.copy()
        self.allreduce(total)
        return total

    def evaluate(self, params: Array) -> Array:
        sums = self.context.worker.evaluate(self.parameters()).metrics
        self.allreduce(sums)
        return sums

    def figures(self) -> dict[str, Any]:
        """Returns seconds of the epoch by rank.

        Communication is the least time that any rank spent in it; what others spent beyond that is waiting.
        """
        context, size = self.context, self.context.comm.size
        table = np.zeros(size * len(SPENT))
        at = slice(context.comm.rank * len(SPENT), (context.comm.rank + 1) * len(SPENT))
        table[at] = list(context.spent_s.values())
        context.spent_s = dict.fromkeys(SPENT, 0.0)
        allgather(context.comm, table, tuple(range(0, len(table) + 1, len(SPENT))))
        data, compute, exposed = table.reshape(size, len(SPENT)).T
        least = float(exposed.min())
        return {
            "data_s": data.tolist(),
            "compute_s": compute.tolist(),
            "waiting_s": (exposed - least).tolist(),
            "communication_s": least,
            "slowest_rank": int(np.argmax(data + compute)),
        }

    def agree(self) -> None:
        flag = np.array([self.context.stop_request is not None], np.uint8)
        broadcast(self.context.comm, flag)
        self.context.stop_if_requested(float(flag[0]))


class PeerMode(Protocol):
    """What the runtime needs of a mode."""

    def steps(self, context: WorkerContext) -> WorkerSteps:
        """Returns what makes the mode's steps on one rank. All ranks call it together."""


def gather_own(comm: Transport, own: Mapping[str, Array]) -> dict[str, Array]:
    """Returns the named arrays of all ranks on rank 0, in the form that `split_own` reads, and nothing elsewhere.

    An array that all ranks have in the same shape becomes rows (P, ...). Others, such as slices of different lengths,
    are kept one by one.
    """
    kinds = [(name, str(a.dtype), a.shape) for name, a in own.items()]
    if comm.rank:
        text = np.frombuffer(json.dumps(kinds).encode(), np.uint8)
        for part in (np.array([len(text)]), text, *own.values()):
            comm.isend(0, 0, np.ascontiguousarray(part).reshape(-1)).wait()
        return {}
    of_ranks = [kinds, *(_receive_kinds(comm, rank) for rank in range(1, comm.size))]
    common = set.intersection(*map(set, of_ranks))
    found: dict[str, Array] = {}
    for rank, kinds in enumerate(of_ranks):
        for name, dtype, shape in kinds:
            if (name, dtype, shape) in common:
                place = found.setdefault(f"{BY_RANK}{name}", np.empty((comm.size, *shape), dtype))[rank, ...]
            else:
                place = found[f"{OF_RANK}{rank}:{comm.size}/{name}"] = np.empty(shape, dtype)
            if rank:
                comm.recv(rank, 0, place.reshape(-1))
            else:
                place[...] = own[name]
    return found


def split_own(state: Mapping[str, Any]) -> tuple[dict[str, Array], dict[str, Any]]:
    """Returns what `gather_own` has put into a mode's state, by name, and the rest of the state.

    The first index of an array is the rank. Where shapes differ it is an array (P,) of arrays, None for a rank that
    had none.
    """
    own: dict[str, Array] = {}
    rest: dict[str, Any] = {}
    for key, value in state.items():
        start, _, name = key.partition("/")
        if key.startswith(BY_RANK):
            own[name] = value
        elif key.startswith(OF_RANK):
            rank, size = map(int, start.removeprefix(OF_RANK).split(":"))
            own.setdefault(name, np.full(size, None, object))[rank] = value
        else:
            rest[key] = value
    return own, rest


def _receive_kinds(comm: Transport, rank: int) -> list[tuple[str, str, tuple[int, ...]]]:
    length = np.empty(1, np.int64)
    comm.recv(rank, 0, length)
    text = np.empty(int(length[0]), np.uint8)
    comm.recv(rank, 0, text)
    return [(name, dtype, tuple(shape)) for name, dtype, shape in json.loads(text.tobytes())]
