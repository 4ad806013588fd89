"""Allreduce through an arena, a block of shared memory with staging buffers for each rank of a host.

A vector is reduced one buffer-sized chunk at a time, in three pipelined stages. Each rank copies its data into its
buffer, reduces its own slice across all buffers, and then gathers the other ranks' reduced slices. For short vectors
every rank reduces everything, which saves one synchronization.

Vectors from `allocate_allreduce_vector` already live in shared memory and skip the copy. The call then returns only
when no other rank is still reading the vector.

The summation order matches recursive doubling (see `schedules.halving`). With several hosts, the i-th ranks of all
hosts also allreduce the i-th slice over the network before the gather stage.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import as_strided

from sparkdl._base.typing import Array
from sparkdl.comm.executor import REDUCERS, compile_schedule, execute_schedule
from sparkdl.comm.schedules import CollectiveSchedule
from sparkdl.comm.schedules.base import _RankSubsetSchedule, split_range
from sparkdl.comm.schedules.halving import rabenseifner_schedule
from sparkdl.comm.schedules.tree import tree_schedule
from sparkdl.comm.topology import RankPlacement
from sparkdl.comm.transport import arena as arenas
from sparkdl.comm.transport.base import Transport
from sparkdl.comm.transport.errors import CommError, Op
from sparkdl.comm.transport.memory_sharing import map_shared_memory

SHORT_BYTES = 1 << 20  # below this, reducing everything on every rank is cheaper than a second synchronization
REDUCE_BLOCK_BYTES = 1 << 19  # operands that are reduced at a time, so that the partial sums stay in the cache
MIN_SLOT_BYTES, MAX_SLOT_BYTES = 1 << 16, 1 << 21
ARENA_BYTES = 24 << 20  # total size of a host's slots; a typical last-level cache


@dataclass(frozen=True)
class SharedMemoryAllreduce:
    """An allreduce that uses shared memory within each host and messages between hosts.

    `between` is the allreduce algorithm to use between hosts.
    """

    between: CollectiveSchedule = rabenseifner_schedule

    def reduce(self, t: Transport, vec: Array, op: Op, tag: int) -> None:
        """Allreduce the vector `vec` in place through shared memory, or with messages if no ranks share memory."""
        layout = group_ranks_by_shared_memory(t, tag)
        if not vec.size or t.size == 1:
            return
        if t.arena is None or len(layout.ranks_by_host) == t.size:
            execute_schedule(t, compile_schedule(self.between, t.rank, t.size, vec.size, vec.size), vec, op, tag)
            return
        try:
            is_small = is_small_vector(t.size, vec.nbytes) and vec.nbytes <= t.arena.slot_bytes
            if len(layout.ranks_by_host) == 1 and is_small:
                _allreduce_small_vector(t.arena, vec, op, tag)
            else:
                _PipelinedAllreduce(t, t.arena, layout, self.between, vec, op, tag).run()
        except CommError as error:
            error.add_note(f"rank {t.rank}: shared-memory allreduce of {vec.size} elements failed")
            raise


def is_small_vector(size: int, nbytes: int) -> bool:
    """Return whether a vector is small enough to skip splitting the work of a shared-memory allreduce.

    Each of the `size` ranks then reduces the whole vector itself, which saves one synchronization.
    """
    return (size - 1) * nbytes <= SHORT_BYTES


def group_ranks_by_shared_memory(t: Transport, tag: int = 0) -> RankPlacement:
    """Group the ranks that share a memory region (arena).

    The first call creates the regions, so all ranks must make that call together.
    """
    arena = t.arena
    if arena is None:
        return RankPlacement(tuple(range(t.size)))
    if arena.layout is None:
        slot_bytes = _choose_shared_buffer_bytes(max(_allgather_number(t, len(arena.members), tag)))
        memory = None
        if len(arena.members) > 1:
            nbytes = arenas.compute_arena_bytes(len(arena.members), slot_bytes)
            memory = map_shared_memory(t, arena.members, nbytes, tag)
        arena.attach_memory(memory, slot_bytes)
        arena.layout = RankPlacement.from_host_names(_allgather_number(t, arena.members[0], tag))
    return arena.layout


def allocate_allreduce_vector(t: Transport, count: int, dtype: np.dtype[Any], tag: int = 0) -> Array:
    """Allocate a zero vector in shared memory if possible, so that allreduce need not copy it.

    All ranks must call this with the same arguments. The memory is freed when the transport is closed.
    """
    group_ranks_by_shared_memory(t, tag)
    arena, nbytes = t.arena, count * dtype.itemsize
    if arena is None or len(arena.members) == 1 or not count:
        return np.zeros(count, dtype)
    memory = map_shared_memory(t, arena.members, arenas.compute_shared_vectors_bytes(len(arena.members), nbytes), tag)
    return np.zeros(count, dtype) if memory is None else arena.register_shared_vectors(memory, nbytes).view(dtype)


def matches_recursive_doubling_sum_order(layout: RankPlacement) -> bool:
    """Return whether shared-memory allreduce gives bitwise the same result as recursive doubling.

    The answer depends on `layout`, the assignment of ranks to hosts.
    """
    sizes = {len(members) for members in layout.ranks_by_host}
    size = len(layout.groups)
    consecutive = all(m == (*range(m[0], m[0] + len(m)),) for m in map(tuple, layout.ranks_by_host))
    return len(layout.ranks_by_host) in (1, size) or (len(sizes) == 1 and consecutive and size & (size - 1) == 0)


def _allgather_number(t: Transport, number: int, tag: int) -> list[int]:
    numbers = np.zeros(t.size, np.int64)
    numbers[t.rank] = number
    execute_schedule(t, compile_schedule(tree_schedule, t.rank, t.size, t.size, t.size), numbers, tag=tag)
    return [int(each) for each in numbers]


def _choose_shared_buffer_bytes(num_ranks: int) -> int:
    """Choose the size in bytes, a power of two, of each rank's shared-memory staging buffer."""
    limit = max(MIN_SLOT_BYTES, min(MAX_SLOT_BYTES, ARENA_BYTES // (arenas.SLOTS * num_ranks)))
    return 1 << (limit.bit_length() - 1)


def _allreduce_small_vector(arena: arenas.SharedMemoryArena, vec: Array, op: Op, tag: int) -> None:
    """Allreduce a short vector in one round, with every rank reducing the whole vector."""
    round_index = arena.round
    arena.round += 1
    arena.wait_for_stage(arenas.TAKEN, round_index - arenas.SLOTS, tag, vec)
    slots = arena.get_staging_buffer(slice(None), round_index, vec.dtype)[:, : vec.size]
    slots[arena.index][:] = vec
    arena.publish_header(round_index, tag, vec)
    arena.mark_stage_done(arenas.COPIED, round_index)
    arena.wait_for_stage(arenas.COPIED, round_index, tag, vec)
    arena.verify_headers_and_get_vectors(round_index, tag, vec)
    _reduce_rows(slots, vec, op)
    arena.mark_stage_done(arenas.TAKEN, round_index)


class _PipelinedAllreduce:
    """One shared-memory allreduce of a long vector, pipelined in copy, reduce and gather stages.

    The ranks' data is handled as one matrix, so the number of NumPy calls hardly grows with the number of ranks.
    """

    def __init__(
        self,
        t: Transport,
        arena: arenas.SharedMemoryArena,
        layout: RankPlacement,
        between: CollectiveSchedule,
        vec: Array,
        op: Op,
        tag: int,
    ) -> None:
        self.t, self.arena, self.vec, self.op, self.tag = t, arena, vec, op, tag
        self.parts = split_range(0, vec.size, arena.slot_bytes // vec.itemsize)
        self.first = arena.round
        arena.round += len(self.parts)
        self.leaders = layout.max_leaders_per_host
        peers = tuple(ranks[arena.index] for ranks in layout.ranks_by_host) if arena.index < self.leaders else ()
        self.between = _RankSubsetSchedule(peers, between) if len(peers) > 1 else None
        self.zero_copy = False  # True if vec itself is in shared memory
        self.vectors: Array | list[Array | None] | None = None

    def run(self) -> None:
        """Allreduce the vector chunk by chunk, overlapping the copy, reduce and gather stages of three chunks."""
        rounds = len(self.parts)
        if len(self.arena.members) == 1:
            for a, b in self.parts:
                self._reduce_between_hosts(self.vec[a:b])
        else:
            for i in range(rounds + 2):
                if i < rounds:
                    self._copy_to_shared_memory(i)
                if 1 <= i <= rounds:
                    self._reduce_local_slice(i - 1)
                if i > 1:
                    self._gather_reduced_slices(i - 2)
            if self.zero_copy:
                self.arena.wait_for_stage(arenas.TAKEN, self.first + rounds - 1, self.tag, self.vec)

    def _get_own_slice(self, chunk: int) -> tuple[Array, slice, int]:
        """Return a chunk of this rank's vector, the part that this rank reduces, and the length of a full part."""
        a, b = self.parts[chunk]
        length = -(-(b - a) // self.leaders)
        return self.vec[a:b], slice(self.arena.index * length, (self.arena.index + 1) * length), length

    def _get_rows(self, chunk: int) -> Array:
        """Return a chunk of all ranks' vectors, one per row: from the vectors if they are shared, or else as staged."""
        a, b = self.parts[chunk]
        if isinstance(self.vectors, np.ndarray):
            return self.vectors[:, a:b]
        staged = self.arena.get_staging_buffer(slice(None), self.first + chunk, self.vec.dtype)[:, : b - a]
        if self.vectors is None:
            return staged
        return np.stack([row if vec is None else vec[a:b] for row, vec in zip(staged, self.vectors, strict=True)])

    def _copy_to_shared_memory(self, chunk: int) -> None:
        arena, round_index = self.arena, self.first + chunk
        arena.wait_for_stage(arenas.TAKEN, round_index - arenas.SLOTS, self.tag, self.vec)
        if chunk == 0:
            self.zero_copy = arena.publish_header(round_index, self.tag, self.vec)
        if not self.zero_copy:
            values, own, _ = self._get_own_slice(chunk)
            staged = arena.get_staging_buffer(arena.index, round_index, self.vec.dtype)[: values.size]
            if len(arena.members) > 2:
                staged[:] = values
            else:  # a pair reads its own half directly from the vector
                staged[: own.start] = values[: own.start]
                staged[own.stop :] = values[own.stop :]
        arena.mark_stage_done(arenas.COPIED, round_index)

    def _wait_for_copies(self, chunk: int) -> None:
        """Wait until all ranks have copied the given chunk of their vectors to shared memory.

        For the first chunk, also check that all ranks passed the same message tag, dtype and length.
        """
        round_index = self.first + chunk
        self.arena.wait_for_stage(arenas.COPIED, round_index, self.tag, self.vec)
        if chunk == 0:
            self.vectors = self.arena.verify_headers_and_get_vectors(round_index, self.tag, self.vec)

    def _reduce_local_slice(self, chunk: int) -> None:
        self._wait_for_copies(chunk)
        arena = self.arena
        values, own, _ = self._get_own_slice(chunk)
        rows = self._get_rows(chunk)[:, own]
        if len(rows) > 2:
            _reduce_rows(rows, values[own], self.op)
        else:
            first, second = (values[own] if index == arena.index else row for index, row in enumerate(rows))
            with np.errstate(over="ignore", invalid="ignore"):
                REDUCERS[self.op](first, second, out=values[own])
        self._reduce_between_hosts(values[own])
        if not self.zero_copy:
            arena.get_staging_buffer(arena.index, self.first + chunk, values.dtype)[: values.size][own] = values[own]
        arena.mark_stage_done(arenas.REDUCED, self.first + chunk)

    def _gather_reduced_slices(self, chunk: int) -> None:
        arena, round_index = self.arena, self.first + chunk
        arena.wait_for_stage(arenas.REDUCED, round_index, self.tag, self.vec)
        values, _, length = self._get_own_slice(chunk)
        rows = self._get_rows(chunk)
        full = values.size // length  # parts; a shorter one may follow
        # Part i is in row i, so the full parts lie on a diagonal.
        sources = as_strided(rows, (full, length), (rows.strides[0] + length * rows.itemsize, rows.itemsize))
        targets = values[: full * length].reshape(full, length)
        targets[: arena.index] = sources[: arena.index]
        targets[arena.index + 1 :] = sources[arena.index + 1 :]
        if full * length < values.size and full != arena.index:
            values[full * length :] = rows[full, full * length :]
        arena.mark_stage_done(arenas.TAKEN, round_index)

    def _reduce_between_hosts(self, local_slice: Array) -> None:
        if self.between is not None:
            program = compile_schedule(
                self.between, self.t.rank, self.t.size, local_slice.size, max(1, local_slice.size)
            )
            execute_schedule(self.t, program, local_slice, self.op, self.tag)


def _reduce_rows(rows: Array, out: Array, op: Op) -> None:
    """Reduce the rows of a matrix along a balanced binary tree into `out`, which may be one of them.

    The first rows are reduced in pairs until a power of two remains. float16 is summed in float32.
    """
    wide = np.dtype(np.float32) if op == "sum" and out.dtype == np.float16 else out.dtype
    reduce_fn = partial(REDUCERS[op], dtype=wide)
    paired = 2 * (len(rows) - (1 << (len(rows).bit_length() - 1)))
    step = REDUCE_BLOCK_BYTES // (len(rows) * wide.itemsize)
    with np.errstate(over="ignore", invalid="ignore"):
        for start in range(0, out.size, step):
            level = rows[:, start : start + step]
            if paired:
                level = np.concatenate((reduce_fn(level[:paired:2], level[1:paired:2]), level[paired:]), dtype=wide)
            while len(level) > 2:
                level = reduce_fn(level[::2], level[1::2])
            reduce_fn(level[0], level[1], out=out[start : start + step])
