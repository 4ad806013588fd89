"""Compile collective algorithms to cached lists of send, receive and wait instructions, and execute them."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from enum import Enum
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.schedules.base import CollectiveSchedule, list_schedule_steps
from sparkdl.comm.transport.base import SendHandle, Transport
from sparkdl.comm.transport.errors import NO_DATA, CommError, Op
from sparkdl.core.interfaces import Recv, ScheduleStep, Send

REDUCERS = {"sum": np.add, "max": np.maximum}
MAX_IN_FLIGHT = 8  # enough outstanding sends to keep a link busy, while bounding the queue
SCRATCH_BYTES = 1 << 22  # scratch buffers up to this size are reused


class OpCode(Enum):
    """The kinds of instruction that a rank executes during a collective, such as send, reduce and wait."""

    SEND = "send"
    COPY = "copy"
    REDUCE = "reduce"
    STAGE = "stage"  # receive into scratch
    MERGE_HIGHER = "merge higher"  # reduce scratch into the vector as the second operand: it came from a higher rank
    MERGE_LOWER = "merge lower"  # reduce scratch as the first operand: it came from a lower rank
    WAIT = "wait"  # wait for an earlier send to complete


class Instruction(NamedTuple):
    """One operation of a collective, such as sending the vector elements [start, stop) to a peer.

    Depending on the operation, `extra` is an offset into the scratch buffer or the index of a send to wait for.
    """

    act: OpCode
    peer: int
    start: int
    stop: int
    extra: int


class CompiledSchedule(NamedTuple):
    """The instructions that one rank executes in a collective, and the length of the scratch buffer they need."""

    instructions: tuple[Instruction, ...]
    scratch: int


@lru_cache(maxsize=128)
def compile_schedule(schedule: CollectiveSchedule, rank: int, size: int, count: int, segment: int) -> CompiledSchedule:
    """Translate one rank's part of a collective algorithm into a flat list of send, receive and wait instructions.

    A send is awaited only before its slice is overwritten, when too many sends are outstanding, or at the end. A slow
    peer therefore delays a rank only when the rank needs its data.
    """
    code = tuple(_ScheduleCompiler().emit_instructions(list_schedule_steps(schedule, rank, size, count, segment), rank))
    return CompiledSchedule(code, max((i.extra + i.stop - i.start for i in code if i.act is OpCode.STAGE), default=0))


class _ScheduleCompiler:
    def __init__(self) -> None:
        self.sends = 0
        self.in_flight: dict[int, Send] = {}

    def emit_instructions(self, steps: tuple[ScheduleStep, ...], rank: int) -> Iterator[Instruction]:
        for step in steps:
            for send_index in list(self.in_flight)[: max(0, len(self.in_flight) - MAX_IN_FLIGHT)]:
                yield self._emit_wait_for_send(send_index)
            for send in step.sends:
                self.in_flight[self.sends] = send
                self.sends += 1
                yield Instruction(OpCode.SEND, *send, 0)
            yield from self._emit_receives(step, rank)
        for send_index in list(self.in_flight):
            yield self._emit_wait_for_send(send_index)

    def _emit_receives(self, step: ScheduleStep, rank: int) -> Iterator[Instruction]:
        merges, at = [], 0
        for recv in step.recvs:
            if recv.how == "merge":
                yield Instruction(OpCode.STAGE, *recv[:3], at)
                merges.append((recv, at))
                at += recv.stop - recv.start
            else:
                yield from self._emit_waits_for_overlapping_sends(recv)
                yield Instruction(OpCode.COPY if recv.how == "copy" else OpCode.REDUCE, *recv[:3], 0)
        for recv, at in merges:
            yield from self._emit_waits_for_overlapping_sends(recv)
            yield Instruction(OpCode.MERGE_LOWER if recv.peer < rank else OpCode.MERGE_HIGHER, *recv[:3], at)

    def _emit_waits_for_overlapping_sends(self, recv: Recv) -> Iterator[Instruction]:
        """Emit waits for outstanding sends whose data `recv` would overwrite."""
        for send_index, send in list(self.in_flight.items()):
            if send.start < recv.stop and recv.start < send.stop:
                yield self._emit_wait_for_send(send_index)

    def _emit_wait_for_send(self, send_index: int) -> Instruction:
        return Instruction(OpCode.WAIT, *self.in_flight.pop(send_index), send_index)


class _ScratchBuffer(threading.local):
    """A reusable, thread-local buffer for received data, which saves collectives an allocation on every call."""

    def __init__(self) -> None:
        self.block = np.empty(0, np.uint8)
        self.last_view: Array = self.block  # training reduces the same length and dtype in every step

    def get_array(self, count: int, dtype: np.dtype[Any]) -> Array:
        view = self.last_view
        if len(view) == count and view.dtype is dtype:
            return view
        nbytes = count * dtype.itemsize
        if nbytes > SCRATCH_BYTES:
            return np.empty(count, dtype)
        if nbytes > self.block.size:
            self.block = np.empty(nbytes, np.uint8)
        self.last_view = self.block[:nbytes].view(dtype)
        return self.last_view


_scratch = _ScratchBuffer()


def execute_schedule(t: Transport, program: CompiledSchedule, vec: Array, op: Op = "sum", tag: int = 0) -> None:
    """Run this rank's instructions for a collective on `vec`, in place.

    If communication fails, the CommError says which operation failed.
    """
    sends: list[SendHandle] = []
    count, staged = len(vec), program.scratch
    scratch = _scratch.get_array(staged, vec.dtype) if staged else NO_DATA
    try:
        for act, peer, a, b, extra in program.instructions:
            if act is OpCode.WAIT:
                sends[extra].wait()
                continue
            own = vec if b - a == count else vec[a:b]  # small vectors are sent whole, and a view has a cost
            if act is OpCode.SEND:
                sends.append(t.isend(peer, tag, own))
            elif act is OpCode.REDUCE:
                t.recv_reduce(peer, tag, own, op)
            elif act is OpCode.COPY:
                t.recv(peer, tag, own)
            else:
                other = scratch if b - a == staged else scratch[extra : extra + b - a]
                if act is OpCode.STAGE:
                    t.recv(peer, tag, other)
                elif act is OpCode.MERGE_HIGHER:
                    REDUCERS[op](own, other, out=own)
                else:
                    REDUCERS[op](other, own, out=own)
    except CommError as error:
        error.add_note(f"rank {t.rank}: failed to {act.value} elements {a} to {b} of {vec.size}, with rank {peer}")
        raise
