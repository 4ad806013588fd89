"""Reuse of the packed form of weights, such as their bfloat16 panels, and the check that they are current."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to

MULTIPLIER = np.uint32(2654435761)  # Knuth's multiplicative hash


class _ThreadState(threading.local):
    weights: PackedWeights | None = None


_state = _ThreadState()


class PackedWeights:
    """The packed matrices among the views of some arrays, which must not change while this object is in use.

    A matrix is packed in its first product. The packed copy takes two bytes per weight, with the columns padded to a
    multiple of up to 64.
    """

    def __init__(self, *arrays: Any) -> None:
        owners = (_find_owner(array) for array in arrays if isinstance(array, np.ndarray))
        self._owners = {id(owner): owner for owner in owners}
        self._packed: dict[tuple[Any, ...], Array] = {}

    @contextmanager
    def reuse(self) -> Iterator[None]:
        """Let this thread's products read the packed matrices, inside a `with` block."""
        before = _state.weights
        _state.weights = self
        try:
            yield
        finally:
            _state.weights = before


def find_packed(b: Array, pack: Callable[[], Array]) -> Array | None:
    """Return the result of `pack` for a matrix of the weights in use, or None for any other matrix."""
    weights = _state.weights
    if weights is None or id(_find_owner(b)) not in weights._owners:
        return None
    key = (b.__array_interface__["data"][0], b.shape, b.strides)
    if key not in weights._packed:
        weights._packed[key] = pack()
    return weights._packed[key]


@dispatch_to("sparkdl.ops.fast.checksum")
def compute_checksum(values: Array) -> int:
    """Return a weighted sum of the 32-bit words of an array. It changes with any one word, and if words are moved."""
    words = values.ravel().view(np.uint32)
    factors = np.arange(len(words), dtype=np.uint32) ** 2 * MULTIPLIER | 1
    return int(np.multiply(words, factors, dtype=np.uint64).sum())


def _find_owner(array: Array) -> Array:
    while isinstance(array.base, np.ndarray):
        array = array.base
    return array
