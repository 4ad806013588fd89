"""Arrays that stay on the executors, so that later shared values refer to them instead of sending them again.

An array is identified by its address and size, so a model, its headless copy and its int8 form share one broadcast.
"""

from __future__ import annotations

import pickle
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.base import BroadcastRef
from sparkdl.backends.spark.serialization import _pickle_with_buffers

Share = Callable[[Any], BroadcastRef[Any]]


class RetainedArrays:
    """The large arrays of an immutable value. Each is broadcast once, when a shared value first contains it."""

    def __init__(self, value: Any, share: Share) -> None:
        self.unsent = {_identify(array): array for array in _split(value)[1:]}
        self.sent: list[tuple[BroadcastRef[list[Array]], list[Array]]] = []
        self._share = share

    def send(self, parts: Sequence[Array]) -> None:
        """Broadcast the retained arrays among `parts` that have not been sent yet."""
        if arrays := [self.unsent.pop(key) for key in map(_identify, parts) if key in self.unsent]:
            self.sent.append((self._share(arrays), arrays))


@dataclass
class _Remainder:
    """A pickle and its buffers, in which each retained buffer is replaced by (broadcast index, array index)."""

    parts: list[Array | tuple[int, int]]
    key: uuid.UUID = field(default_factory=uuid.uuid4)  # over Spark Connect, workers cache small values by content
    value: Any = None  # once a worker has unpickled it


@dataclass(frozen=True)
class _JoinedValue:
    """A reference to a shared value. It holds all of its broadcasts, because a task gets only those in its closure."""

    remainder: BroadcastRef[_Remainder]
    sources: list[BroadcastRef[list[Array]]]

    @property
    def value(self) -> Any:
        remainder = self.remainder.value
        if remainder.value is None:
            arrays = [source.value for source in self.sources]
            pickled, *buffers = (arrays[at[0]][at[1]] if isinstance(at, tuple) else at for at in remainder.parts)
            remainder.value = pickle.loads(pickled.data, buffers=buffers)
        return remainder.value

    def read_once(self) -> Any:
        return self.value


def share_remainder(value: Any, scopes: Sequence[RetainedArrays], share: Share) -> BroadcastRef[Any]:
    """Broadcast a value, replacing each array that one of `scopes` retains with a reference to its own broadcast."""
    parts = _split(value)
    missing = {_identify(part): part for part in parts}
    places: dict[tuple[int, int], tuple[int, int]] = {}
    sources: list[BroadcastRef[list[Array]]] = []
    for scope in scopes:
        scope.send(list(missing.values()))
        for source, arrays in scope.sent:
            used = {key: (len(sources), i) for i, key in enumerate(map(_identify, arrays)) if key in missing}
            if used:
                places |= used
                sources.append(source)
                missing = {key: part for key, part in missing.items() if key not in used}
    return _JoinedValue(share(_Remainder([places.get(_identify(part), part) for part in parts])), sources)


def _split(value: Any) -> list[Array]:
    """Return the bytes of a value's pickle, and views of the bytes of its large arrays."""
    return [np.frombuffer(part, np.uint8) for part in _pickle_with_buffers(value)]


def _identify(array: Array) -> tuple[int, int]:
    return array.ctypes.data, array.size
