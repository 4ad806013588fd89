"""Gradient accumulators that are zeroed lazily.

Zeroing a large gradient buffer and adding to it costs as much as an optimizer step, so a pass may start on
uninitialized memory. Reading `g["W"]` zeroes the array on first access.
`add_gradient` and `add_product_to_gradient` instead overwrite it
with the first term, and skip the work for frozen parameters.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidTypeError, InvalidValueError
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.ops.matmul import add_matmul, matmul

Grads = MutableMapping[str, Any]  # same structure as Params; accumulated in place: g["W"] += ...
# A narrow product with many terms is faster when transposed, because its left operand then needs no packing.
NARROW_COLS, LONG_SUM = 48, 4096


class LazilyZeroedGradient:
    """A gradient accumulator whose memory is uninitialized until its first use."""

    __slots__ = ("array", "empty")

    def __init__(self, array: Array) -> None:
        self.array, self.empty = array, True

    def get_initialized_array(self) -> Array:
        """Return the gradient array, zeroing it first if no gradient has been added yet."""
        if self.empty:
            self.array.fill(0)
            self.empty = False
        return self.array

    def get_array_to_overwrite(self) -> Array:
        """Return the gradient array without zeroing it. The caller must overwrite every element."""
        self.empty = False
        return self.array


class FrozenGradientPlaceholder:
    """Placeholder for the gradient of a frozen parameter. Anything that a layer adds to it is discarded."""

    __slots__ = ("like",)

    def __init__(self, like: Array | Int8Matrix) -> None:
        self.like = like

    def get_initialized_array(self) -> Array:
        """Return a temporary array of zeros, so that a gradient added for this frozen parameter is discarded."""
        return np.zeros(self.like.shape, self.like.dtype)


class Gradients(MutableMapping[str, Any]):
    """Mapping from parameter names to the arrays that a layer's backward pass adds its gradients to.

    A layer with sublayers has one nested mapping per sublayer.

    Args:
        arrays: The gradient arrays. A read-only array marks a frozen parameter.
        fresh: Whether the arrays are uninitialized and must be zeroed on first use.
    """

    _memo: dict[object, Any] | None = None  # see `StepPlan`

    def __init__(self, arrays: Mapping[str, Any], fresh: bool = True) -> None:
        self.places = {name: _create_gradient_accumulator(value, fresh) for name, value in arrays.items()}
        self._lazy: list[LazilyZeroedGradient] = []  # those of the sublayers too
        for accumulator in self.places.values():
            if type(accumulator) is LazilyZeroedGradient:
                self._lazy.append(accumulator)
            elif type(accumulator) is Gradients:
                self._lazy += accumulator._lazy

    def __getitem__(self, name: str) -> Any:
        accumulator = self.places[name]
        if isinstance(accumulator, (LazilyZeroedGradient, FrozenGradientPlaceholder)):
            return accumulator.get_initialized_array()
        return accumulator

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self.places else default  # Mapping.get raises and catches for a missing name

    def __setitem__(self, name: str, value: Any) -> None:
        """Allow `g[name] += value`. Raise ValueError if a different array is assigned."""
        if not isinstance(self.places[name], FrozenGradientPlaceholder) and value is not self[name]:
            raise InvalidValueError(
                "A layer must accumulate its gradients in place, but it assigned a new array to "
                f'g["{name}"]. Write g["{name}"] += value.'
            )

    def __delitem__(self, name: str) -> None:
        raise InvalidTypeError(f'g["{name}"] cannot be deleted: it is a view of the model gradient.')

    def __iter__(self) -> Iterator[str]:
        return iter(self.places)

    def __len__(self) -> int:
        return len(self.places)


def zero_untouched_gradients(g: Grads) -> None:
    """Zero, in place, the gradient arrays that are still uninitialized because the backward pass never wrote them."""
    if type(g) is not dict and isinstance(g, Gradients):  # the first test spares most layers a slow ABC check
        for accumulator in g._lazy:
            if accumulator.empty:
                accumulator.get_initialized_array()


def get_accumulator(g: Grads, name: str) -> Any:
    """Return a parameter's gradient accumulator without zeroing its memory.

    The first gradient can then be written directly, instead of being added to zeros.
    """
    return g.places[name] if isinstance(g, Gradients) else _create_gradient_accumulator(g[name], uninitialized=False)


def needs_gradient(g: Grads, *names: str) -> bool:
    """Return whether any of the named parameters needs a gradient.

    If no names are given, check every parameter in the layer's gradient dict `g`.
    """
    for name in names or g:
        accumulator = get_accumulator(g, name)
        if type(accumulator) is Gradients:
            if needs_gradient(accumulator):
                return True
        elif not isinstance(accumulator, FrozenGradientPlaceholder):
            return True
    return False


def add_gradient(into: Any, value: Array) -> None:
    """Add `value` to the gradient accumulator `into`, in place."""
    if isinstance(into, FrozenGradientPlaceholder):
        return
    if isinstance(into, LazilyZeroedGradient) and into.empty:
        np.copyto(into.get_array_to_overwrite(), value)
    else:
        _get_gradient_array(into)[...] += value


def get_unwritten_array(accumulator: Any) -> Array | None:
    """Return a gradient accumulator's array if no gradient has been added to it yet, or else None.

    A layer can compute its gradient directly into this array. Passing the array to `add_gradient` then copies nothing.
    """
    return accumulator.array if isinstance(accumulator, LazilyZeroedGradient) and accumulator.empty else None


def add_product_to_gradient(into: Any, a: Array, b: Array) -> None:
    """Add the matrix product `a @ b` to a parameter's gradient `into`, in place. The gradient must be contiguous."""
    if isinstance(into, FrozenGradientPlaceholder):
        return
    if b.shape[1] <= NARROW_COLS < len(a) and len(b) >= LONG_SUM:
        shape = (into if isinstance(into, np.ndarray) else into.array).shape
        add_gradient(into, matmul(b.T, a.T).T.reshape(shape))
    elif isinstance(into, LazilyZeroedGradient) and into.empty:
        matmul(a, b, into.get_array_to_overwrite().reshape(len(a), b.shape[1]))
    else:
        add_matmul(a, b, _get_gradient_array(into).reshape(len(a), b.shape[1]))


def _get_gradient_array(accumulator: Any) -> Array:
    array: Array = accumulator.get_initialized_array() if isinstance(accumulator, LazilyZeroedGradient) else accumulator
    return array


def _create_gradient_accumulator(value: Any, uninitialized: bool) -> Any:
    if not isinstance(value, np.ndarray | Int8Matrix):
        return Gradients(value, uninitialized)
    if isinstance(value, Int8Matrix) or not value.flags.writeable:
        return FrozenGradientPlaceholder(value)
    return LazilyZeroedGradient(value) if uninitialized else value
