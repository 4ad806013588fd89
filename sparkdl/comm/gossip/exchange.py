"""Message packing for `core.gossip.mix`: vectors are concatenated, and may be in bfloat16 or limited to some rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Any, Protocol

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.compress.cast import pack_bfloat16, unpack_bfloat16
from sparkdl.comm.transport.base import Transport
from sparkdl.core import gossip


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

    def mix(self, t: Transport, peers: gossip.Peers, selections: Mapping[int, Selection] | None = None) -> None:
        """Send the vectors to the targets, and move them toward those of each source by its weight, in place.

        For the weights, both sides use the values that they have sent. Two ranks that mix with each other therefore
        change by opposite amounts, even if they train meanwhile, and rounding the messages does not change the mean.
        `selections` limits the exchange with each peer to a part of the vectors.
        """
        with self.lock or nullcontext():
            if selections is None:
                own = dict.fromkeys([*peers.targets, *peers.weights], self._gather(None))
            else:
                own = {peer: self._gather(selection) for peer, selection in selections.items()}
        messages = {peer: message for peer, (_, message) in own.items()}
        gossip.mix(t, peers, messages, partial(self._open_parts, selections or {}, own), self.tag)

    def _select(self, selection: Selection | None) -> Sequence[Array]:
        return self.vectors if selection is None else [selection.gather_from_full_vector(vec) for vec in self.vectors]

    def _gather(self, selection: Selection | None) -> tuple[Array, Array]:
        """Concatenate the selected parts of the vectors. Return the exact values and the possibly rounded message."""
        values = np.concatenate(self._select(selection))
        return values, pack_bfloat16(values) if self.is_rounded else values

    def _unpack(self, message: Array) -> Array:
        return unpack_bfloat16(message).astype(self.vectors[0].dtype, copy=False) if self.is_rounded else message

    @contextmanager
    def _open_parts(
        self, selections: Mapping[int, Selection], own: Mapping[int, tuple[Array, Array]], source: int, incoming: Array
    ) -> Iterator[Iterable[tuple[Array, Array, Array]]]:
        """Lock the vectors, and yield (local values, received values, values to subtract) for each vector."""
        selection = selections.get(source)
        exact, message = own[source]
        theirs, sent = map(self._unpack, (incoming, message))
        with self.lock or nullcontext():
            parts = self._select(selection)
            cuts = list(accumulate(part.size for part in parts[:-1]))
            # A second moment must not become negative, so the optimizer state moves from its unrounded value. Another
            # thread may have decayed that value since it was sent.
            state = np.split(exact, cuts) if self.lock is None else parts
            yield zip(parts, np.split(theirs, cuts), [sent[: parts[0].size], *state[1:]], strict=True)
            if selection is not None:
                for part, vec in zip(parts, self.vectors, strict=True):
                    selection.scatter_into_full_vector(part, vec)
