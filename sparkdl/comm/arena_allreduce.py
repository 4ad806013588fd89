"""Allreduce in memory that the ranks of a host share: no rank sends anything, each adds up a slice.

A vector is reduced in rounds, each of as much as a slot holds. In a round every rank copies its part of the others'
slices into its slot; then it adds up its own slice over all slots, into its own; then it copies all slices from their
owners' slots. The three stages of successive rounds overlap. For a short vector a second synchronisation would cost
more than it saves: every rank adds up all of it.

A vector made by `zeros` is in memory that all ranks of the host can read. Then nothing is copied into slots: slices are
added up in place and copied from there, and the call ends once no other rank reads the vector any more.

Additions are made in the order of the butterflies (see `schedules.halving`), whichever rank makes them. With several
hosts, the i-th ranks of all hosts reduce the i-th slice among each other, by messages, before it is copied.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.executor import REDUCERS, compiled, execute
from sparkdl.comm.schedules import (
    CollectiveSchedule,
    RingAllgather,
    ScheduleStep,
    cuts,
    group_schedule,
    pieces,
    rabenseifner_schedule,
)
from sparkdl.comm.topology import Hosts
from sparkdl.comm.transport.arena import COPIED, REDUCED, SLOTS, TAKEN, Arena, arena_bytes, vectors_bytes
from sparkdl.comm.transport.base import CommError, Op, Transport
from sparkdl.comm.transport.memory_sharing import common_memory

__all__ = ["SharedMemoryAllreduce", "arenas", "in_butterfly_order", "is_short", "zeros"]

SHORT_BYTES = 1 << 20  # up to here every rank adds up the whole vectors: synchronising twice costs as much
FOLD_BYTES = 1 << 17  # added up over all ranks at a time, so that the sum stays in the cache
MIN_SLOT_BYTES, MAX_SLOT_BYTES = 1 << 16, 1 << 21
ARENA_BYTES = 24 << 20  # of all slots of a host: the size of many processors' last-level cache


@dataclass(frozen=True)
class SharedMemoryAllreduce:
    """The algorithm. `between` is the allreduce between hosts, and between all ranks where none share memory."""

    between: CollectiveSchedule = rabenseifner_schedule

    def reduce(self, t: Transport, vec: Array, op: Op, tag: int) -> None:
        """Reduces vec (n,) over all ranks, in place. A CommError gets a note on what failed."""
        layout = arenas(t, tag)
        if not vec.size or t.size == 1:
            return
        if t.arena is None or len(layout.members) == t.size:
            execute(t, compiled(self.between, t.rank, t.size, vec.size, vec.size), vec, op, tag)
            return
        try:
            if len(layout.members) == 1 and is_short(t.size, vec.nbytes) and vec.nbytes <= t.arena.slot_bytes:
                _reduce_short(t.arena, vec, op, tag)
            else:
                _Long(t, t.arena, layout, self.between, vec, op, tag).run()
        except CommError as error:
            error.add_note(f"rank {t.rank}: to reduce {vec.size} elements in shared memory failed")
            raise


def is_short(size: int, nbytes: int) -> bool:
    """Whether each of `size` ranks of one host adds up the whole vector, if a slot can hold it."""
    return (size - 1) * nbytes <= SHORT_BYTES


def arenas(t: Transport, tag: int = 0) -> Hosts:
    """Returns which ranks share an arena. All ranks call it together; the first call creates the arenas."""
    arena = t.arena
    if arena is None:
        return Hosts(tuple(range(t.size)))
    if arena.layout is None:
        rows = np.zeros((t.size, t.size), np.uint8)  # row r: with whom rank r can share
        rows[t.rank, list(arena.members)] = 1
        _share(t, rows, tag)
        agreed = all((rows[peer] == rows[t.rank]).all() for peer in arena.members)
        slot_bytes = _slot_bytes(int(rows.sum(axis=1).max()))
        memory = None
        if agreed and len(arena.members) > 1:
            memory = common_memory(t, arena.members, arena_bytes(len(arena.members), slot_bytes), tag)
        arena.join(memory, slot_bytes)
        firsts = np.zeros((t.size, 1), np.int64)
        firsts[t.rank] = arena.members[0]
        _share(t, firsts, tag)
        arena.layout = Hosts.of(firsts[:, 0].tolist())
    return arena.layout


def zeros(t: Transport, count: int, dtype: np.dtype[Any], tag: int = 0) -> Array:
    """Returns a vector (count,) that is reduced without being copied into the arena, where ranks share memory.

    All ranks call it together, with the same arguments. The memory is kept until the transport is closed.
    """
    arenas(t, tag)
    arena, nbytes = t.arena, count * dtype.itemsize
    if arena is None or len(arena.members) == 1 or not count:
        return np.zeros(count, dtype)
    memory = common_memory(t, arena.members, vectors_bytes(len(arena.members), nbytes), tag)
    return np.zeros(count, dtype) if memory is None else arena.add_vectors(memory, nbytes).view(dtype)


def in_butterfly_order(layout: Hosts) -> bool:
    """Whether sums have the butterflies' bits: in one arena, or in equal powers of two of consecutive ranks."""
    sizes = {len(members) for members in layout.members}
    size, side_by_side = (
        len(layout.groups),
        all(m == (*range(m[0], m[0] + len(m)),) for m in map(tuple, layout.members)),
    )
    return len(layout.members) in (1, size) or (len(sizes) == 1 and side_by_side and size & (size - 1) == 0)


def _share(t: Transport, rows: Array, tag: int) -> None:
    """Copy each rank's row to all ranks."""
    bounds = tuple(rows.shape[1] * rank for rank in range(t.size + 1))
    execute(t, compiled(RingAllgather(bounds), t.rank, t.size, rows.size, 1), rows.reshape(-1), tag=tag)


def _slot_bytes(members: int) -> int:
    """The size of a slot, a power of two, where the largest arena has so many members."""
    most = max(MIN_SLOT_BYTES, min(MAX_SLOT_BYTES, ARENA_BYTES // (SLOTS * members)))
    return 1 << (most.bit_length() - 1)


def _reduce_short(arena: Arena, vec: Array, op: Op, tag: int) -> None:
    """One round, in which every rank adds up everything."""
    number = arena.round
    arena.round += 1
    arena.wait(TAKEN, number - SLOTS, tag, vec)
    slots = [arena.slot(index, number, vec.dtype)[: vec.size] for index in range(len(arena.members))]
    slots[arena.index][:] = vec
    arena.announce(number, tag, vec)
    arena.post(COPIED, number)
    arena.wait(COPIED, number, tag, vec)
    arena.compare(number, tag, vec)
    _fold(slots, vec, op)
    arena.post(TAKEN, number)


class _Long:
    """One allreduce in rounds of three stages."""

    def __init__(
        self, t: Transport, arena: Arena, layout: Hosts, between: CollectiveSchedule, vec: Array, op: Op, tag: int
    ) -> None:
        self.t, self.arena, self.vec, self.op, self.tag = t, arena, vec, op, tag
        self.parts = pieces(0, vec.size, arena.slot_bytes // vec.itemsize)
        self.first = arena.round
        arena.round += len(self.parts)
        self.leaders = layout.leaders
        peers = tuple(ranks[arena.index] for ranks in layout.members) if arena.index < self.leaders else ()
        self.between = _GroupSchedule(peers, between) if len(peers) > 1 else None
        self.readable = False  # whether all can read vec where it is
        self.vectors: list[Array | None] = []

    def run(self) -> None:
        """All rounds, three of them under way at a time."""
        rounds = len(self.parts)
        if len(self.arena.members) == 1:
            for a, b in self.parts:
                self._reduce_between_hosts(self.vec[a:b])
        else:
            for i in range(rounds + 2):
                if i < rounds:
                    self._copy(i)
                if 1 <= i <= rounds:
                    self._reduce(i - 1)
                if i > 1:
                    self._take(i - 2)
            if self.readable:
                self.arena.wait(TAKEN, self.first + rounds - 1, self.tag, self.vec)

    def _slices(self, i: int) -> Iterator[tuple[slice, slice]]:
        """Each member's slice in this round, in a slot and in a vector."""
        a, b = self.parts[i]
        bounds = cuts(b - a, self.leaders) + (b - a,) * (len(self.arena.members) - self.leaders)
        for c, d in pairwise(bounds):
            yield slice(c, d), slice(a + c, a + d)

    def _of(self, index: int, i: int, inner: slice, outer: slice) -> Array:
        """A member's part of a slice, where all can read it."""
        vec = self.vectors[index]
        return self.arena.slot(index, self.first + i, self.vec.dtype)[inner] if vec is None else vec[outer]

    def _copy(self, i: int) -> None:
        arena, number = self.arena, self.first + i
        arena.wait(TAKEN, number - SLOTS, self.tag, self.vec)
        if i == 0:
            self.readable = arena.announce(number, self.tag, self.vec)
        if not self.readable:
            own = arena.slot(arena.index, number, self.vec.dtype)
            for index, (inner, outer) in enumerate(self._slices(i)):
                if index != arena.index:
                    own[inner] = self.vec[outer]
        arena.post(COPIED, number)

    def _wait_for_copies(self, i: int) -> None:
        """Wait until all have copied; in the first round, check that all are at the same operation."""
        number = self.first + i
        self.arena.wait(COPIED, number, self.tag, self.vec)
        if i == 0:
            self.vectors = self.arena.compare(number, self.tag, self.vec)

    def _reduce(self, i: int) -> None:
        self._wait_for_copies(i)
        arena = self.arena
        inner, outer = list(self._slices(i))[arena.index]
        operands = [self._of(index, i, inner, outer) for index in range(len(arena.members))]
        operands[arena.index] = own = self.vec[outer]
        _fold(operands, own, self.op)
        self._reduce_between_hosts(own)
        if not self.readable:
            self._of(arena.index, i, inner, outer)[:] = own
        arena.post(REDUCED, self.first + i)

    def _take(self, i: int) -> None:
        arena, number = self.arena, self.first + i
        arena.wait(REDUCED, number, self.tag, self.vec)
        for index, (inner, outer) in enumerate(self._slices(i)):
            if index != arena.index:
                self.vec[outer] = self._of(index, i, inner, outer)
        arena.post(TAKEN, number)

    def _reduce_between_hosts(self, part: Array) -> None:
        if self.between is not None:
            program = compiled(self.between, self.t.rank, self.t.size, part.size, max(1, part.size))
            execute(self.t, program, part, self.op, self.tag)


@dataclass(frozen=True)
class _GroupSchedule:
    """A schedule for some of the ranks."""

    members: tuple[int, ...]
    schedule: CollectiveSchedule

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        return group_schedule(self.members, self.schedule, rank, count, segment)


def _fold(operands: list[Array], out: Array, op: Op) -> None:
    """out, which may be one of them, = op over two or more operands; a float16 sum is made in float32.

    It is done block by block, in buffers that stay in the cache.
    """
    wide = np.dtype(np.float32) if op == "sum" and out.dtype == np.float16 else out.dtype
    fold = partial(REDUCERS[op], dtype=wide)
    step = FOLD_BYTES // wide.itemsize
    with np.errstate(over="ignore", invalid="ignore"):
        if wide == out.dtype and len(operands) == 2:
            fold(*operands, out=out)
            return
        leaves = _leaves(len(operands))
        buffers = [np.empty(min(step, out.size), wide) for _ in range(len(leaves).bit_length())]
        for block in (slice(a, a + step) for a in range(0, out.size, step)):
            parts = [buffer[: out[block].size] for buffer in buffers]
            out[block] = _folded([o[block] for o in operands], leaves, parts, fold)


def _leaves(size: int) -> list[tuple[int, ...]]:
    """The operands in the butterfly's order: as many leaves as the largest power of two, the first of them pairs."""
    pairs = size - (1 << (size.bit_length() - 1))
    return [(2 * i, 2 * i + 1) for i in range(pairs)] + [(i,) for i in range(2 * pairs, size)]


def _folded(operands: list[Array], leaves: list[tuple[int, ...]], parts: list[Array], fold: Any) -> Array:
    """The leaves reduced in halves, in parts[0] unless there is only one."""
    if len(leaves) > 1:
        half = len(leaves) // 2
        left = _folded(operands, leaves[:half], parts, fold)
        fold(left, _folded(operands, leaves[half:], parts[1:], fold), out=parts[0])
        return parts[0]
    (leaf,) = leaves
    if len(leaf) == 1:
        return operands[leaf[0]]
    fold(operands[leaf[0]], operands[leaf[1]], out=parts[0])
    return parts[0]
