"""One exchange of gossip: a rank sends its vectors to some peers, and moves them toward those that it receives."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.compress.cast import pack_bfloat16, unpack_bfloat16
from sparkdl.comm.gossip.base import Topology
from sparkdl.comm.gossip.weights import mixing_weights
from sparkdl.comm.transport.base import Transport


class Peers(NamedTuple):
    """The ranks that a rank sends to in one exchange, and the mixing weight of each rank that it receives from."""

    targets: Sequence[int]
    weights: Mapping[int, float]

    @property
    def ranks(self) -> list[int]:
        """The targets and the sources, in ascending order."""
        return sorted({*self.targets, *self.weights})


def find_peers(t: Transport, topology: Topology, step: int) -> Peers:
    """Return this rank's peers in a gossip step, with Metropolis weights."""
    targets, sources = topology(step, t.rank, t.size)
    weights = mixing_weights(topology, step, t.rank, t.size).sources
    return Peers(targets, dict(zip(sources, weights, strict=True)))


class Selection(Protocol):
    """The part of a vector that two ranks exchange, such as some rows of the embedding tables."""

    def gather_from_full_vector(self, full: Array, /) -> Array: ...

    def scatter_into_full_vector(self, part: Array, full: Array, /) -> None: ...


@dataclass(frozen=True)
class Mixer:
    """Mixes a rank's vectors with those of its peers.

    Attributes:
        vectors: The weights, followed by any optimizer state.
        lock: Guards the vectors if another thread may change them during an exchange.
        is_rounded: Whether the messages are in bfloat16.
        tag: Message tag, which must match on all ranks.
    """

    vectors: Sequence[Array]
    lock: AbstractContextManager[Any] | None = None
    is_rounded: bool = False
    tag: int = 0

    def mix(self, t: Transport, peers: Peers, selections: Mapping[int, Selection] | None = None) -> None:
        """Send the vectors to the targets, and move them toward those of each source by its weight, in place.

        For the weights, both sides use the values that they have sent. Two ranks that mix with each other therefore
        change by opposite amounts, even if they train meanwhile, and rounding the messages does not change the mean.
        `selections` limits the exchange with each peer to a part of the vectors.
        """
        with self.lock or nullcontext():
            if selections is None:
                own = dict.fromkeys(peers.ranks, self._gather(None))
            else:
                own = {peer: self._gather(selections[peer]) for peer in peers.ranks}
        sends = [t.isend(peer, self.tag, own[peer][1]) for peer in peers.targets]
        for source, weight in peers.weights.items():
            exact, message = own[source]
            t.recv(source, self.tag, incoming := np.empty_like(message))
            theirs, sent = map(self._unpack, (incoming, message))
            with self.lock or nullcontext():
                self._move_toward(None if selections is None else selections[source], theirs, sent, exact, weight)
        for send in sends:
            send.wait()

    def _gather(self, selection: Selection | None) -> tuple[Array, Array]:
        """Return the concatenated parts of the vectors, and the message that holds them."""
        parts = self.vectors if selection is None else [selection.gather_from_full_vector(vec) for vec in self.vectors]
        values = np.concatenate(parts)
        return values, pack_bfloat16(values) if self.is_rounded else values

    def _unpack(self, message: Array) -> Array:
        return unpack_bfloat16(message).astype(self.vectors[0].dtype, copy=False) if self.is_rounded else message

    def _move_toward(
        self, selection: Selection | None, theirs: Array, sent: Array, exact: Array, weight: float
    ) -> None:
        """Move the vectors toward a peer's, in place. `exact` holds the `sent` values before their rounding."""
        start = 0
        for vec in self.vectors:
            part = vec if selection is None else selection.gather_from_full_vector(vec)
            at = slice(start, start + part.size)
            # A second moment must not become negative, so the optimizer state moves from its unrounded value. Another
            # thread may have decayed that value since it was sent.
            state = exact[at] if self.lock is None else part
            theirs[at] -= sent[at] if start == 0 else state
            theirs[at] *= weight
            part += theirs[at]
            start = at.stop
            if selection is not None:
                selection.scatter_into_full_vector(part, vec)
