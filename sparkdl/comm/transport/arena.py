"""An arena: shared memory through which the ranks of one host allreduce vectors without sending messages.

Each round of an allreduce has three stages (copy, reduce, gather), and each rank has a progress counter per stage. A
rank writes to its own staging buffers in rotation and reads those of the others. Data is written before the counter
that announces it. A rank that has to wait sleeps on a futex, and the last rank to finish the stage wakes all sleepers.
The ranks therefore need no connections with each other.
"""

from __future__ import annotations

import mmap
import struct
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.topology import RankPlacement
from sparkdl.comm.transport._futex import sleep_while_equal, wake_all
from sparkdl.comm.transport.channel import UnexpectedMessage
from sparkdl.comm.transport.errors import NO_DATA, CommError
from sparkdl.comm.transport.frames import HEADER_BYTES, Header

COPIED, REDUCED, TAKEN = range(3)  # the stages of a round
SLOTS = 3

_LINE = 64  # bytes of a cache line: different members write to different ones
_STEP = _LINE // 8
_ASLEEP, _WAITING, _HEADERS, _LINES = 3, 4, 5, 8  # lines of a member, after its three counters
_FUTEXES = _ASLEEP * _STEP + 1  # one word per stage, in the spare words of the first member
# NumPy's own arrays begin 16 bytes after a page does. On some processors a short copy is ten times slower where the
# target is less than a cache line further into its page than the source: so slots begin in the middle of a page.
_PAGE, _SHIFT = 4096, 2048
_LOCATION = struct.Struct("<qq")  # behind the header: the number of a vector and an offset


def compute_arena_bytes(members: int, slot_bytes: int) -> int:
    """Return the bytes of shared memory that `members` ranks need for allreduce buffers and progress counters."""
    return _count_control_block_bytes(members) + members * SLOTS * (slot_bytes + _PAGE)


def compute_shared_vectors_bytes(members: int, nbytes: int) -> int:
    """Return the bytes of shared memory needed for a header page and one page-aligned vector per rank."""
    return _PAGE + members * _round_to_pages(nbytes)


def _round_to_pages(nbytes: int) -> int:
    return -(-nbytes // _PAGE) * _PAGE


def _count_control_block_bytes(num_ranks: int) -> int:
    return _round_to_pages(num_ranks * _LINES * _LINE)


class SharedMemoryBarrier:
    """A non-blocking barrier that completes when all ranks finish a stage of a shared-memory allreduce."""

    __slots__ = ("_counters", "_next", "_want", "arena", "stage")

    def __init__(self, arena: SharedMemoryArena, stage: int, number: int) -> None:
        self.arena, self.stage, self._want, self._next = arena, stage, number + 1, 0
        self._counters = arena.get_progress_counter_indices(stage)

    @property
    def done(self) -> bool:
        return self._next == len(self._counters)

    @property
    def first_missing_rank(self) -> int:
        """The global rank of the first process that has not reached this barrier."""
        return self.arena.peers[self._next]

    def poll_progress(self) -> bool:
        """Poll the barrier and return whether more ranks have reached it since the last poll."""
        before = self._next
        words = self.arena.words
        while self._next < len(self._counters) and words[self._counters[self._next]] >= self._want:
            self._next += 1
        return self._next > before

    def register_for_wakeup(self) -> bool:
        """Request a wake-up from the last rank to reach this barrier. Return False if it has since arrived."""
        self.arena.request_wakeup(True)
        self.poll_progress()
        return not self.done

    def sleep(self, timeout_s: float) -> None:
        """Sleep until all ranks have reached this barrier, for at most `timeout_s` seconds."""
        futex = _FUTEXES + self.stage
        before = self.arena.words[futex]  # read first: if the last rank arrives after the poll, the word has changed
        if self.register_for_wakeup():
            sleep_while_equal(self.arena.address + 8 * futex, before, timeout_s)
        self.arena.request_wakeup(False)


Complete = Callable[[SharedMemoryBarrier, int, Array], None]
"""Block until all ranks have reached a barrier, or raise CommError. The tag and vector identify the operation."""

Mismatch = Callable[[int, Header, UnexpectedMessage, int, Array], CommError]
"""Build the error for a peer in another collective, from (peer, expected, received, tag, vector)."""


class SharedMemoryArena:
    """One rank's view of the memory that it shares with other ranks of a process group.

    Args:
        rank: This process's global rank.
        ranks: Global ranks of the process group.
        local: Global ranks that may be able to share memory with this one.
        complete: Function that blocks until all ranks have reached an `SharedMemoryBarrier`.
        mismatch: Builds the error for a member that is in another collective.

    Attributes:
        members: Group ranks that share this memory, including this rank. Before `attach_memory`, those that might share
            it.
        peers: Global ranks of the members.
        layout: Which ranks of the group share memory with each other, once all have agreed on that.
        round: Index of the next allreduce round. Each round reduces one chunk of a vector.
    """

    def __init__(
        self, rank: int, ranks: Sequence[int], local: Collection[int], complete: Complete, mismatch: Mismatch
    ) -> None:
        self.rank = ranks.index(rank)
        self.members = tuple(i for i, other in enumerate(ranks) if other == rank or other in local)
        self.peers = tuple(ranks[i] for i in self.members)
        self.index, self.round = self.members.index(self.rank), 0
        self.layout: RankPlacement | None = None
        self.slot_bytes = 0
        self.begun = Header(0, 0, 0, 0)  # header of this rank's most recent collective
        self.words: memoryview = memoryview(b"")
        self.address = 0  # of `words`
        self._complete = complete
        self._mismatch = mismatch
        self._memory: mmap.mmap | None = None
        self._slots: Array = NO_DATA  # (members, SLOTS, slot_bytes)
        self._headers: Array = NO_DATA  # (members, SLOTS, bytes of a header and a location)
        self._vectors: list[Array] = []  # each (members, bytes)
        self._fence = threading.Lock()  # taking it is an atomic exchange: no load moves ahead of an earlier store

    def attach_memory(self, memory: mmap.mmap | None, slot_bytes: int) -> None:
        """Attach the group's shared-memory mapping. With `memory=None`, this rank shares memory with no other."""
        self.slot_bytes = slot_bytes
        if memory is None:
            self.members, self.peers, self.index = (self.rank,), (self.peers[self.index],), 0
            return
        size, base = len(self.members), _count_control_block_bytes(len(self.members))
        self._memory = memory
        self.words = memoryview(memory)[:base].cast("Q")
        whole = np.frombuffer(memory, np.uint8)
        self.address = whole.ctypes.data
        self._slots = whole[base:].reshape(size, SLOTS, slot_bytes + _PAGE)[..., _SHIFT : _SHIFT + slot_bytes]
        lines = whole[: size * _LINES * _LINE].reshape(size, _LINES, _LINE)
        self._headers = lines[:, _HEADERS:, : HEADER_BYTES + _LOCATION.size]

    def register_shared_vectors(self, memory: mmap.mmap, nbytes: int) -> Array:
        """Register a shared-memory region that holds one vector per rank, and return this rank's vector as bytes.

        The region must have the size that `compute_shared_vectors_bytes` returns.
        """
        vectors = np.frombuffer(memory, np.uint8, offset=_PAGE).reshape(len(self.members), -1)[:, :nbytes]
        self._vectors.append(vectors)
        own: Array = vectors[self.index]
        return own

    def locate_shared_vector(self, vec: Array) -> tuple[int, int]:
        """Locate an array in shared memory. Return (allocation index, byte offset), or (-1, 0) if not shared."""
        at = vec.__array_interface__["data"][0]
        for number, vectors in enumerate(self._vectors):
            start = at - vectors[self.index].__array_interface__["data"][0]
            if 0 <= start <= vectors[self.index].nbytes - vec.nbytes:
                return number, start
        return -1, 0

    def get_progress_counter_indices(self, stage: int) -> range:
        """Return the position in shared memory of each rank's progress counter for an allreduce stage."""
        return range(stage * _STEP, len(self.members) * _LINES * _STEP, _LINES * _STEP)

    def get_staging_buffer(self, index: int | slice, number: int, dtype: np.dtype[Any]) -> Array:
        """Return the shared-memory staging buffer that a rank uses in a given allreduce round.

        `index` is the rank's position among those that share the memory, or a slice for a matrix with a row per rank.
        `number` identifies the round.
        """
        return self._slots[index, number % SLOTS].view(dtype)

    def wait_for_stage(self, stage: int, number: int, tag: int, vec: Array) -> None:
        """Block until all ranks that share this memory have finished the given stage of an allreduce round.

        `number` identifies the round. `tag` and `vec` are used only in error messages.
        """
        self._complete(SharedMemoryBarrier(self, stage, number), tag, vec)

    def mark_stage_done(self, stage: int, number: int) -> None:
        """Record that this rank has finished a stage of an allreduce round. The last rank wakes the others.

        `number` identifies the round.
        """
        counters = self.get_progress_counter_indices(stage)
        self.words[counters[self.index]] = number + 1
        with self._fence:
            slowest = min(self.words[counters.start : counters.stop : counters.step])
        if slowest > number and any(self.words[_ASLEEP * _STEP : counters.stop : counters.step]):
            self.words[_FUTEXES + stage] = number + 1
            wake_all(self.address + 8 * (_FUTEXES + stage))

    def publish_header(self, number: int, tag: int, vec: Array) -> bool:
        """Write this rank's message tag, dtype and vector length to shared memory for other ranks to verify.

        Return whether `vec` itself is in shared memory. Call this before marking the copy stage of allreduce round
        `number` as finished.
        """
        self.begun = Header.from_array(number, tag, vec)
        location = self.locate_shared_vector(vec)
        record = self.begun.pack() + _LOCATION.pack(*location)
        self._headers[self.index, number % SLOTS].data[:] = record
        return location[0] >= 0

    def verify_headers_and_get_vectors(self, number: int, tag: int, vec: Array) -> Array | list[Array | None] | None:
        """Check that all ranks sharing this memory called allreduce with the same tag, dtype and length.

        Return the ranks' vectors as a matrix if all are the same part of one shared allocation, and None if none is in
        shared memory. Otherwise return a list, with None for each private vector. Raise MessageMismatch if the calls
        differ. Call this after the copy stage of the first round, which is round `number`.
        """
        records = self._headers[:, number % SLOTS]
        own = records[self.index].tobytes()
        if records.tobytes() == own * len(records):
            return self._view_vectors(own, vec)
        vectors: list[Array | None] = []
        for index, peer in enumerate(self.peers):
            record = records[index].tobytes()
            if record[:HEADER_BYTES] != own[:HEADER_BYTES]:
                received = UnexpectedMessage.from_header_bytes(record[:HEADER_BYTES])
                raise self._mismatch(peer, self.begun, received, tag, vec)
            matrix = self._view_vectors(record, vec)
            vectors.append(None if matrix is None else matrix[index])
        return vectors

    def request_wakeup(self, asleep: bool) -> None:
        """Publish whether this rank needs a wake-up, which costs a system call, when the next stage is complete.

        To avoid missing the wake-up, the caller must check the counters again before sleeping.
        """
        self.words[(self.index * _LINES + _ASLEEP) * _STEP] = asleep
        with self._fence:
            pass

    def mark_blocked_in_collective(self) -> None:
        """Publish that this rank is blocked in a collective and will send no messages until it ends."""
        if len(self.words):
            self.words[(self.index * _LINES + _WAITING) * _STEP] = self.round

    def is_peer_in_later_collective(self, peer: int) -> bool:
        """Return whether `peer` is blocked in a shared-memory collective that this rank has not started."""
        if not len(self.words) or peer not in self.peers:
            return False
        return self.words[(self.peers.index(peer) * _LINES + _WAITING) * _STEP] > self.round

    def close(self) -> None:
        """Unmap the shared memory that this rank uses for collectives."""
        if self._memory is not None:
            self.words.release()
            self._slots = self._headers = NO_DATA
            self._vectors = []
            with suppress(BufferError):  # a view in a traceback keeps the mapping alive until it is freed
                self._memory.close()
            self._memory, self.words = None, memoryview(b"")

    def _view_vectors(self, record: bytes, like: Array) -> Array | None:
        """Return all ranks' vectors at the location in a header record, or None if that is private memory."""
        number, start = _LOCATION.unpack_from(record, HEADER_BYTES)
        return None if number < 0 else self._vectors[number][:, start : start + like.nbytes].view(like.dtype)
