"""Sums of vectors over all ranks of a mode: by a chosen algorithm, and compressed where that is asked for."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._typing import Array
from sparkdl.backends.base import Slots
from sparkdl.comm import AllReducer, Transport
from sparkdl.comm.chooser import Choice, algorithms
from sparkdl.comm.collectives import ALLREDUCE_ALGORITHMS
from sparkdl.comm.compress import Compressor, CompressorState, compressed_allreduce
from sparkdl.comm.topology import Hosts
from sparkdl.comm.transport.in_process import InProcessTransport
from sparkdl.distributed.context import WorkerContext
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.nn.layout import Segment
from sparkdl.train import StepVector

__all__ = [
    "MEMORY",
    "NAMES",
    "CompressedSum",
    "SummedPiece",
    "check_algorithm",
    "check_hosts",
    "from_zero",
    "named_memories",
    "reducer_for",
    "restore_memories",
]

HIERARCHICAL = ("hierarchical", "hierarchical_sliced")
NAMES = ("auto", "fastest", *ALLREDUCE_ALGORITHMS, *HIERARCHICAL)
BUDGET_S = 0.3  # of the race between algorithms
MEMORY = "memory/"  # names of a compressor's state among what differs between ranks
EARLIER = "compress/"  # the same in checkpoints of version 0.1.0


def check_algorithm(name: str) -> None:
    """Raise ValueError unless `reducer_for` knows the name."""
    if name not in NAMES:
        raise InvalidValueError(f"algorithm must be one of {', '.join(NAMES)}; got {name!r}.")


def check_hosts(name: str, slots: Slots) -> None:
    """Raise ConfigError for an algorithm that needs several hosts, where all ranks will run on one."""
    if name in HIERARCHICAL and slots.within != "cluster":
        raise ConfigError(_needs_hosts(name, "all workers run on one host"))


def reducer_for(name: str, context: WorkerContext, group: Transport | None = None) -> AllReducer:
    """The named algorithm, or a choice among several ("auto", "fastest"), which stays what it was over a relaunch.

    All ranks call it together. group: of the ranks that reduce, where that is not all.
    Errors: ConfigError where the algorithm does not suit the hosts.
    """
    comm = context.comm if group is None else group
    if name == "auto":
        budget_s = 0.0 if isinstance(context.comm, InProcessTransport) else BUDGET_S  # threads need no race
        return AllReducer(comm, budget_s=budget_s, reproducible=True)
    if name in HIERARCHICAL and name not in algorithms(Hosts.of(comm.hosts)):
        raise ConfigError(_needs_hosts(name, f"{comm.size} workers run on {len(set(comm.hosts))} of them"))
    if name != "fastest":
        return AllReducer(comm, algorithm=name)
    known = context.run.strategy_state.get("table")
    reducer = AllReducer(comm, table=known and [Choice(*row) for row in known])
    context.run.strategy_state["table"] = [list(choice) for choice in reducer.table]
    return reducer


def _needs_hosts(name: str, found: str) -> str:
    return (
        f'strategy.algorithm = "{name}" sums within hosts and then between them: it needs several hosts, and several '
        f'workers on one of them, but {found}. Take "auto".'
    )


def named_memories(states: Sequence[CompressorState]) -> dict[str, Array]:
    """The state of the compressors of consecutive pieces of a vector, by the names under which a relaunch finds it."""
    return {f"{MEMORY}{k}/{name}": a for k, state in enumerate(states) for name, a in state.items()}


def restore_memories(
    states: Sequence[CompressorState], context: WorkerContext, heir: int = 0, sums_of: float = 1
) -> None:
    """Give compressors the state that they had before a relaunch, in place.

    Where the ranks, the pieces or the compressor have changed, the rank `heir` owes what all ranks owed. sums_of: the
    weight of a full minibatch, by which sums that version 0.1.0 remembered are divided.
    """
    found = {name.removeprefix(MEMORY): a for name, a in context.own.items() if name.startswith(MEMORY)}
    for name, a in context.own.items():
        if name.startswith(EARLIER):
            name = name.removeprefix(EARLIER)
            found[name if "/" in name else f"0/{name}"] = a / sums_of if a.dtype.kind == "f" else a
    slots = {f"{k}/{name}": slot for k, state in enumerate(states) for name, slot in state.items()}
    if {name: a.shape[1:] for name, a in found.items()} == {name: slot.shape for name, slot in slots.items()} and all(
        len(a) == context.comm.size for a in found.values()
    ):
        for name, slot in slots.items():
            slot[...] = found[name][context.comm.rank]
        return
    owed = [found[f"{k}/residual"].sum(axis=0) for k in range(len(found)) if f"{k}/residual" in found]
    if owed and context.comm.rank == heir:
        whole, at = np.concatenate(owed), 0
        for state in states:
            if "residual" in state:
                size = state["residual"].size
                state["residual"][...] = whole[at : at + size]
                at += size


def from_zero(segments: Sequence[Segment]) -> list[Segment]:
    """Returns consecutive segments of a vector as those of a vector that has no others."""
    return [s._replace(start=s.start - segments[0].start, stop=s.stop - segments[0].start) for s in segments]


class SummedPiece(NamedTuple):
    """A piece of a vector, `where` it stands, what sums it over its ranks, and what their compressor remembers."""

    where: slice
    reducer: AllReducer
    state: CompressorState


class CompressedSum:
    """Sums of vectors by compressed messages.

    Each rank remembers what its messages leave out and adds it to its next vector. Vectors are therefore parts of the
    update itself: gradient sums come divided by the weight of the whole minibatch, which differs from step to step.

    summed: what sums which consecutive parameters, by their places in the vector; others are left as they are.
    """

    def __init__(
        self,
        compressor: Compressor,
        summed: Sequence[tuple[AllReducer, Sequence[Segment]]],
        dtype: DTypeLike,
        seed: int,
    ) -> None:
        self._compressor, self._seed = compressor, seed
        self._sent = self._dense = 0
        self.pieces: list[SummedPiece] = []
        for reducer, segments in summed:
            start, stop = (segments[0].start, segments[-1].stop) if segments else (0, 0)
            state = compressor.init(stop - start, dtype, from_zero(segments))
            self.pieces.append(SummedPiece(slice(start, stop), reducer, state))

    @property
    def memories(self) -> list[CompressorState]:
        """The state of each piece's compressor, which a relaunch must know."""
        return [piece.state for piece in self.pieces]

    def add_up(self, vec: Array, step: int) -> None:
        """Sum vec over the ranks, in place; step sets the random numbers of this sum apart."""
        for where, reducer, state in self.pieces:
            traffic = compressed_allreduce(
                reducer.transport, self._compressor, vec[where], state, self._seed, step, 0, reducer
            )
            self._sent += traffic.sent
            self._dense += traffic.dense

    def mean(self, sums: StepVector, step: int) -> Array:
        """The mean gradient, of which each rank compresses its part: what one minibatch owes then fits any other.

        sums: gradients of this rank, which are used up, and figures of all. A minibatch without weight, or with a loss
        that is not finite, makes no update: nothing is sent, and all is owed as before.
        """
        if not math.isfinite(sums.loss):
            sums.gradient.fill(np.nan)
        elif sums.weight > 0:
            self.add_up(sums.mean(), step)
        return sums.gradient

    def figures(self) -> dict[str, Any]:
        """Of the epoch: megabytes that this rank sent, and their ratio to what a ring would have sent."""
        figures = {"sent_mb": self._sent / 1e6, "sent_ratio": self._sent / self._dense if self._dense else 1.0}
        self._sent = self._dense = 0
        return figures
