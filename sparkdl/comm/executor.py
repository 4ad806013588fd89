"""Carries out schedules over a transport, with as little Python and as few waits per message as possible."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from enum import Enum
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.schedules.base import CollectiveSchedule, Recv, ScheduleStep, Send, planned
from sparkdl.comm.transport.base import CommError, Op, Pending, Transport

__all__ = ["MAX_UNDERWAY", "REDUCERS", "Instruction", "OpCode", "Program", "compiled", "execute"]

REDUCERS = {"sum": np.add, "max": np.maximum}
MAX_UNDERWAY = 8  # sends left unfinished behind a step; enough to keep a link full, and it bounds what is queued
SCRATCH_BYTES = 1 << 22  # kept for the next call; longer scratch is returned


class OpCode(Enum):
    """The kinds of instructions."""

    SEND = "send"
    COPY = "copy"
    REDUCE = "reduce"
    STAGE = "stage"  # receive into scratch
    MERGE_HIGHER = "merge higher"  # reduce scratch into the vector as the second operand: it came from a higher rank
    MERGE_LOWER = "merge lower"  # as the first
    WAIT = "wait"  # until an earlier send is complete


class Instruction(NamedTuple):
    """Elements [start, stop) and the peer they concern; `extra` is an offset in scratch, or the number of a send."""

    act: OpCode
    peer: int
    start: int
    stop: int
    extra: int


class Program(NamedTuple):
    """The instructions of one rank, and how many elements of scratch they need."""

    instructions: tuple[Instruction, ...]
    scratch: int


@lru_cache(maxsize=128)
def compiled(schedule: CollectiveSchedule, rank: int, size: int, count: int, segment: int) -> Program:
    """The program of one rank.

    It waits for a send only before its slice is overwritten, where too many are under way, and at the end. So a slow
    neighbour delays a rank only where the rank needs that neighbour's data.
    """
    code = tuple(_Compiler().run(planned(schedule, rank, size, count, segment), rank))
    return Program(code, max((i.extra + i.stop - i.start for i in code if i.act is OpCode.STAGE), default=0))


class _Compiler:
    def __init__(self) -> None:
        self.sends = 0
        self.underway: dict[int, Send] = {}

    def run(self, steps: tuple[ScheduleStep, ...], rank: int) -> Iterator[Instruction]:
        for step in steps:
            for number in list(self.underway)[: max(0, len(self.underway) - MAX_UNDERWAY)]:
                yield self._wait(number)
            for send in step.sends:
                self.underway[self.sends] = send
                self.sends += 1
                yield Instruction(OpCode.SEND, *send, 0)
            yield from self._receive(step, rank)
        for number in list(self.underway):
            yield self._wait(number)

    def _receive(self, step: ScheduleStep, rank: int) -> Iterator[Instruction]:
        merges, at = [], 0
        for recv in step.recvs:
            if recv.how == "merge":
                yield Instruction(OpCode.STAGE, *recv[:3], at)
                merges.append((recv, at))
                at += recv.stop - recv.start
            else:
                yield from self._free(recv)
                yield Instruction(OpCode.COPY if recv.how == "copy" else OpCode.REDUCE, *recv[:3], 0)
        for recv, at in merges:
            yield from self._free(recv)
            yield Instruction(OpCode.MERGE_LOWER if recv.peer < rank else OpCode.MERGE_HIGHER, *recv[:3], at)

    def _free(self, recv: Recv) -> Iterator[Instruction]:
        """Wait for the sends out of what `recv` is about to overwrite."""
        for number, send in list(self.underway.items()):
            if send.start < recv.stop and recv.start < send.stop:
                yield self._wait(number)

    def _wait(self, number: int) -> Instruction:
        return Instruction(OpCode.WAIT, *self.underway.pop(number), number)


class _Scratch(threading.local):
    """One growing buffer per thread, so that a step in a training loop allocates nothing."""

    def __init__(self) -> None:
        self.block = np.empty(0, np.uint8)

    def take(self, count: int, dtype: np.dtype[Any]) -> Array:
        nbytes = count * dtype.itemsize
        if nbytes > SCRATCH_BYTES:
            return np.empty(count, dtype)
        if nbytes > self.block.size:
            self.block = np.empty(nbytes, np.uint8)
        return self.block[:nbytes].view(dtype)


_scratch = _Scratch()


def execute(t: Transport, program: Program, vec: Array, op: Op = "sum", tag: int = 0) -> None:
    """Runs `program`, compiled for this rank and for vec (count,), in place. A CommError gets a note on what failed."""
    sends: list[Pending] = []
    scratch = _scratch.take(program.scratch, vec.dtype)
    try:
        for act, peer, a, b, extra in program.instructions:
            if act is OpCode.SEND:
                sends.append(t.isend(peer, tag, vec[a:b]))
            elif act is OpCode.REDUCE:
                t.recv_reduce(peer, tag, vec[a:b], op)
            elif act is OpCode.COPY:
                t.recv(peer, tag, vec[a:b])
            elif act is OpCode.WAIT:
                sends[extra].wait()
            elif act is OpCode.STAGE:
                t.recv(peer, tag, scratch[extra : extra + b - a])
            else:
                own, other = vec[a:b], scratch[extra : extra + b - a]
                first, second = (own, other) if act is OpCode.MERGE_HIGHER else (other, own)
                REDUCERS[op](first, second, out=own)
    except CommError as error:
        error.add_note(f"rank {t.rank}: to {act.value} elements {a} to {b} of {vec.size}, with rank {peer}, failed")
        raise
