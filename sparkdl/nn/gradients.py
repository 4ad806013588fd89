"""Where gradients are added up: a place that holds nothing yet takes the first term as it comes.

Clearing the gradients of a large net and adding to them costs as much as an optimizer's update. So a pass may begin
with memory of undefined contents. A layer that reads `g["W"]` gets an array, zeroed if nothing has been added so far;
one that adds by `add(place(g, "W"), ...)` spares the zeros, and the product where the parameter is frozen.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import InvalidTypeError, InvalidValueError
from sparkdl.nn.layer import Grads
from sparkdl.ops.matmul import add_matmul, matmul

__all__ = ["Fresh", "Gradients", "Unwanted", "add", "add_product", "fresh", "place", "wanted", "zero_untouched"]


class Fresh:
    """The place of one gradient: an array whose contents count only once something has been added."""

    __slots__ = ("array", "empty")

    def __init__(self, array: Array) -> None:
        self.array, self.empty = array, True

    def settled(self) -> Array:
        """The array, zeroed if nothing has been added."""
        if self.empty:
            self.array[...] = 0
            self.empty = False
        return self.array

    def filled(self) -> Array:
        """The array, which the caller overwrites as a whole."""
        self.empty = False
        return self.array


class Unwanted:
    """The place of a gradient that nobody asks for, that of a frozen parameter: what is added to it is forgotten."""

    __slots__ = ("like",)

    def __init__(self, like: Array) -> None:
        self.like = like

    def settled(self) -> Array:
        """An array for layers that add to one, whatever it is for."""
        return np.zeros_like(self.like)


class Gradients(MutableMapping[str, Any]):
    """The gradients of a layer by name, those of a container's sublayers nested: arrays to add to, in place.

    With `fresh`, what the arrays hold does not count. One that cannot be written to is that of a frozen parameter.
    """

    def __init__(self, arrays: Mapping[str, Any], fresh: bool = True) -> None:
        self.places = {name: _place(value, fresh) for name, value in arrays.items()}

    def __getitem__(self, name: str) -> Any:
        found = self.places[name]
        return found.settled() if isinstance(found, Fresh | Unwanted) else found

    def __setitem__(self, name: str, value: Any) -> None:
        """`g[name] += value` ends here, with the array that it has added to. Errors: ValueError for any other."""
        if not isinstance(self.places[name], Unwanted) and value is not self[name]:
            raise InvalidValueError(
                f"A layer adds to its gradients in place, since others may have added before; got a new value for "
                f'g["{name}"]. Write g["{name}"] += value.'
            )

    def __delitem__(self, name: str) -> None:
        raise InvalidTypeError(f'g["{name}"] cannot be deleted: gradients have fixed places.')

    def __iter__(self) -> Iterator[str]:
        return iter(self.places)

    def __len__(self) -> int:
        return len(self.places)


def fresh(g: Mapping[str, Any]) -> Gradients:
    """The gradients in a tree of arrays whose contents do not count."""
    return Gradients(g)


def zero_untouched(g: Grads) -> None:
    """Zero the places that nothing has been added to, in place."""
    if isinstance(g, Gradients):
        for found in g.places.values():
            if isinstance(found, Fresh):
                found.settled()
            elif isinstance(found, Gradients):
                zero_untouched(found)


def place(g: Grads, name: str) -> Any:
    """Where `add` and `add_product` add to g[name]; they need no zeros there."""
    return g.places[name] if isinstance(g, Gradients) else _place(g[name], fresh=False)


def wanted(g: Grads, *names: str) -> bool:
    """Whether anybody asks for one of these gradients, or for any where none is named."""
    found = [place(g, name) for name in names or g]
    return any(wanted(each) if isinstance(each, Gradients) else not isinstance(each, Unwanted) for each in found)


def add(into: Any, value: Array) -> None:
    """into += value, in place; into is a `place`."""
    if isinstance(into, Unwanted):
        return
    if isinstance(into, Fresh) and into.empty:
        np.copyto(into.filled(), value)
    else:
        _array(into)[...] += value


def add_product(into: Any, a: Array, b: Array) -> None:
    """into += a b, in place: a (R, K), b (K, C); into, a `place`, contiguous, of R C entries."""
    if isinstance(into, Unwanted):
        return
    if isinstance(into, Fresh) and into.empty:
        matmul(a, b, into.filled().reshape(len(a), b.shape[1]))
    else:
        add_matmul(a, b, _array(into).reshape(len(a), b.shape[1]))


def _array(into: Any) -> Array:
    array: Array = into.settled() if isinstance(into, Fresh) else into
    return array


def _place(value: Any, fresh: bool) -> Any:
    if isinstance(value, Mapping):
        return Gradients(value, fresh)
    if not value.flags.writeable:
        return Unwanted(value)
    return Fresh(value) if fresh else value
