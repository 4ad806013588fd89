"""Memory that the ranks of one host share, for collectives that work in it instead of sending messages.

The ranks of an arena, its members, go through numbered rounds of three stages. Each member counts the rounds that it
has finished each stage of, and has SLOTS slots, used in rotation, which all members read and only it writes. As in
`shared_memory`, data is written before the counter that announces it. A member that has waited for a while notes what
it waits for and sleeps on its wake event.
"""

from __future__ import annotations

import mmap
import select
import struct
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.topology import Hosts
from sparkdl.comm.transport.basics import CommError
from sparkdl.comm.transport.channel import Unexpected
from sparkdl.comm.transport.frames import HEADER_BYTES, Header

__all__ = [
    "COPIED",
    "REDUCED",
    "SLOTS",
    "TAKEN",
    "Arena",
    "Arrival",
    "Complete",
    "Mismatch",
    "arena_bytes",
    "vectors_bytes",
]

COPIED, REDUCED, TAKEN = range(3)  # the stages of a round
SLOTS = 3

_LINE = 64  # bytes of a cache line: different members write to different ones
_STEP = _LINE // 8
_ASLEEP, _WAITING, _HEADERS, _LINES = 3, 4, 5, 8  # lines of a member, after its three counters
# NumPy's own arrays begin 16 bytes after a page does. On some processors a short copy is ten times slower where the
# target is less than a cache line further into its page than the source: so slots begin in the middle of a page.
_PAGE, _SHIFT = 4096, 2048
_FOUND = struct.Struct("<qq")  # behind the header: the number of a vector and an offset


def arena_bytes(members: int, slot_bytes: int) -> int:
    """Returns the size of an arena of so many members, with its counters; unused pages take up no memory."""
    return _control_bytes(members) + members * SLOTS * (slot_bytes + _PAGE)


def vectors_bytes(members: int, nbytes: int) -> int:
    """Returns the memory for a vector of so many bytes for each member; the first begins after one page."""
    return _PAGE + members * _whole_pages(nbytes)


def _whole_pages(nbytes: int) -> int:
    return -(-nbytes // _PAGE) * _PAGE


def _control_bytes(members: int) -> int:
    return _whole_pages(members * _LINES * _LINE)


class Arrival:
    """Waits until all members have finished a stage of a round; a transfer like those of channels."""

    __slots__ = ("_counters", "_next", "_want", "arena", "stage")

    def __init__(self, arena: Arena, stage: int, number: int) -> None:
        self.arena, self.stage, self._want, self._next = arena, stage, number + 1, 0
        self._counters = arena.counters(stage)

    @property
    def done(self) -> bool:
        return self._next == len(self._counters)

    @property
    def peer(self) -> int:
        """The first rank that has not arrived, by its number in the transport."""
        return self.arena.peers[self._next]

    def step(self) -> bool:
        """Count the members that have finished; returns whether there were new ones."""
        before = self._next
        words = self.arena.words
        while self._next < len(self._counters) and words[self._counters[self._next]] >= self._want:
            self._next += 1
        return self._next > before

    def watch(self, poller: select.poll, reading: bool) -> bool:
        """Have the member that is waited for set the wake event; False if it has finished meanwhile."""
        self.arena.sleep(self._next, self.stage)
        return self.arena.words[self._counters[self._next]] < self._want


Complete = Callable[[Arrival, int, Array], None]
"""Completes an arrival, in an operation with this tag on this vector. Errors: CommError."""

Mismatch = Callable[[int, Header, Unexpected, int, Array], CommError]
"""Makes the error of a rank that expects a peer at one operation, with this tag on this vector, and finds another."""


class Arena:
    """One rank's view of the memory that it shares with others of a process group.

    ranks: the group's, by their numbers in the transport, where this one is `rank`. wake: by the same numbers, wakes
    ranks that could share memory with this one. members: the ranks in the group that share the arena, this one included
    (before `join`: those that could); peers: the same, by their numbers in the transport. layout: all ranks of the
    group by arena, once they have agreed on it. round: the next one.
    """

    def __init__(
        self,
        rank: int,
        ranks: Sequence[int],
        wake: Mapping[int, Callable[[], None]],
        complete: Complete,
        mismatch: Mismatch,
    ) -> None:
        self.rank = ranks.index(rank)
        self.members = tuple(i for i, other in enumerate(ranks) if other == rank or other in wake)
        self.peers = tuple(ranks[i] for i in self.members)
        self.index, self.round = self.members.index(self.rank), 0
        self.layout: Hosts | None = None
        self.slot_bytes = 0
        self.begun = Header(0, 0, 0, 0)  # of the operation that this rank has begun last
        self.words: memoryview = memoryview(b"")
        self._wake, self._complete, self._mismatch = dict(wake), complete, mismatch
        self._memory: mmap.mmap | None = None
        self._slots: list[list[Array]] = []
        self._vectors: list[list[Array]] = []
        self._fence = threading.Lock()  # taking it is an atomic exchange: no load moves ahead of an earlier store

    def join(self, memory: mmap.mmap | None, slot_bytes: int) -> None:
        """Share `memory`, of arena_bytes, with the members; None: with no other rank."""
        self.slot_bytes = slot_bytes
        if memory is None:
            self.members, self.peers, self.index = (self.rank,), (self.peers[self.index],), 0
            return
        size, base = len(self.members), _control_bytes(len(self.members))
        self._memory = memory
        self.words = memoryview(memory)[:base].cast("Q")
        whole = np.frombuffer(memory, np.uint8)
        starts = [base + i * (slot_bytes + _PAGE) + _SHIFT for i in range(size * SLOTS)]
        views = [whole[start : start + slot_bytes] for start in starts]
        self._slots = [views[i : i + SLOTS] for i in range(0, size * SLOTS, SLOTS)]

    def add_vectors(self, memory: mmap.mmap, nbytes: int) -> Array:
        """Add `memory`, of vectors_bytes; returns this member's vector."""
        whole, stride = np.frombuffer(memory, np.uint8), _whole_pages(nbytes)
        starts = range(_PAGE, _PAGE + len(self.members) * stride, stride)
        self._vectors.append([whole[start : start + nbytes] for start in starts])
        return self._vectors[-1][self.index]

    def find(self, vec: Array) -> tuple[int, int]:
        """The number of this rank's vector that vec is a part of, and its first byte there; (-1, 0): of none."""
        at = vec.__array_interface__["data"][0]
        for number, vectors in enumerate(self._vectors):
            start = at - vectors[self.index].__array_interface__["data"][0]
            if 0 <= start <= vectors[self.index].nbytes - vec.nbytes:
                return number, start
        return -1, 0

    def counters(self, stage: int) -> list[int]:
        """The words in which the members count the rounds of a stage."""
        return [(i * _LINES + stage) * _STEP for i in range(len(self.members))]

    def slot(self, index: int, number: int, dtype: np.dtype[Any]) -> Array:
        """A member's slot of this round."""
        return self._slots[index][number % SLOTS].view(dtype)

    def wait(self, stage: int, number: int, tag: int, vec: Array) -> None:
        """Return when all members have finished this stage of a round, in an operation with this tag on vec."""
        self._complete(Arrival(self, stage, number), tag, vec)

    def post(self, stage: int, number: int) -> None:
        """Announce that this member has finished this stage of a round, and wake the members that wait for it."""
        words, index = self.words, self.index
        words[(index * _LINES + stage) * _STEP] = number + 1
        awaited = 1 + index * (TAKEN + 1) + stage
        with self._fence:
            sleepers = [i for i, at in enumerate(self.counters(_ASLEEP)) if words[at] == awaited]
        for sleeper in sleepers:
            words[(sleeper * _LINES + _ASLEEP) * _STEP] = 0
            self._wake[self.peers[sleeper]]()

    def announce(self, number: int, tag: int, vec: Array) -> bool:
        """Note which operation begins with this round, before COPIED is posted; returns whether all can read vec."""
        self.begun = Header.of(number, tag, vec)
        found = self.find(vec)
        note = self.begun.pack() + _FOUND.pack(*found)
        at = self._header_at(self.index, number)
        self._lines()[at : at + len(note)] = note
        return found[0] >= 0

    def compare(self, number: int, tag: int, vec: Array) -> list[Array | None]:
        """The members' vectors, where all can read them, once all have COPIED the first round of the operation.

        Errors: MessageMismatch if a member has begun another operation with this round.
        """
        expected, lines = self.begun.pack(), self._lines()
        found: list[Array | None] = []
        for index, peer in enumerate(self.peers):
            at = self._header_at(index, number)
            header = bytes(lines[at : at + HEADER_BYTES])
            if header != expected:
                raise self._mismatch(peer, self.begun, Unexpected.of(header), tag, vec)
            vector, start = _FOUND.unpack_from(lines, at + HEADER_BYTES)
            readable = None if vector < 0 else self._vectors[vector][index][start : start + vec.nbytes]
            found.append(None if readable is None else readable.view(vec.dtype))
        return found

    def sleep(self, index: int, stage: int) -> None:
        """Ask a member to wake this one at the end of this stage; its counter must be checked once more afterwards."""
        self.words[(self.index * _LINES + _ASLEEP) * _STEP] = 1 + index * (TAKEN + 1) + stage
        with self._fence:
            pass

    def note_waiting(self) -> None:
        """Note that this member is in an operation of the arena, and sends nothing more before that is over."""
        if len(self.words):
            self.words[(self.index * _LINES + _WAITING) * _STEP] = self.round

    def waits_ahead(self, peer: int) -> bool:
        """Whether peer waits in an operation of the arena that this rank has not begun."""
        if not len(self.words) or peer not in self.peers:
            return False
        return self.words[(self.peers.index(peer) * _LINES + _WAITING) * _STEP] > self.round

    def close(self) -> None:
        """Release the memory."""
        if self._memory is not None:
            self.words.release()
            self._slots, self._vectors = [], []
            with suppress(BufferError):  # a view in a traceback keeps the mapping until it goes itself
                self._memory.close()
            self._memory, self.words = None, memoryview(b"")

    def _lines(self) -> memoryview:
        return self.words.cast("B")

    @staticmethod
    def _header_at(index: int, number: int) -> int:
        return (index * _LINES + _HEADERS + number % SLOTS) * _LINE
