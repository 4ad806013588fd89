"""Names and shapes of a model's parameters as views of one flat vector."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.nn.initializers import draw_into
from sparkdl.nn.layer import Params, ParamSpec
from sparkdl.ops.int8 import Int8Matrix

__all__ = ["Constants", "Layout", "Segment", "is_constant"]


class Segment(NamedTuple):
    """One parameter's place in the flat vector: `vec[start:stop].reshape(shape)`."""

    name: str
    start: int
    stop: int
    shape: tuple[int, ...]
    trainable: bool


class Constants(Mapping[str, Any]):
    """The values of frozen parameters by name: arrays, or matrices in int8."""

    def __init__(self, values: Mapping[str, Array | Int8Matrix]) -> None:
        self._values = {n: value if isinstance(value, Int8Matrix) else np.array(value) for n, value in values.items()}

    def __getitem__(self, name: str) -> Any:
        """An array is a view that cannot be written to."""
        value = self._values[name]
        if isinstance(value, Int8Matrix):
            return value
        value = value.view()
        value.flags.writeable = False
        return value

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Constants) or self._values.keys() != other._values.keys():
            return False
        return all(np.array_equal(value, other._values[name]) for name, value in self._values.items())

    def __hash__(self) -> int:
        return hash(frozenset(self._values))


class Layout:
    """The flat vector `[trainable | buffers]`: segments in the order of `specs`, trainable ones first.

    `size` counts all entries, `num_trainable` those that an optimizer sees, `trainable_segments` tells them apart.
    Parameters among the `constants` have no place in it: training neither sends nor changes them.
    """

    def __init__(self, specs: Mapping[str, ParamSpec], constants: Constants | None = None) -> None:
        self.constants = Constants({}) if constants is None else constants
        moving = ((name, spec) for name, spec in specs.items() if name not in self.constants)
        ordered = sorted(moving, key=lambda item: not item[1].trainable)  # stable: keeps the layers' order
        segments, at = [], 0
        for name, spec in ordered:
            stop = at + math.prod(spec.shape)
            segments.append(Segment(name, at, stop, tuple(spec.shape), spec.trainable))
            at = stop
        self.segments = tuple(segments)
        self.size = at
        self.trainable_segments = tuple(s for s in segments if s.trainable)
        self.num_trainable = max((s.stop for s in self.trainable_segments), default=0)
        self._specs = dict(ordered)

    def resized(self, rows: Mapping[str, int]) -> Layout:
        """The same parameters, some of them with another number of rows."""
        specs = {
            name: spec._replace(shape=(rows[name], *spec.shape[1:])) if name in rows else spec
            for name, spec in self._specs.items()
        }
        return Layout(specs, self.constants)

    @property
    def count(self) -> int:
        """Entries of all parameters, the constants among them."""
        return self.size + sum(int(value.size) for value in self.constants.values())

    def views(self, vec: Array) -> dict[str, Array]:
        """Parameter name -> view of vec (at least `size` long; views share its memory)."""
        return {s.name: vec[s.start : s.stop].reshape(s.shape) for s in self.segments}

    def tree(self, vec: Array) -> dict[str, Any]:
        """The same views nested by layer, `tree["dense_0"]["W"]`, and the constants, as `Layer.forward` takes them."""
        root = _Node()
        for s in self.segments:
            root.put(s.name, vec[s.start : s.stop].reshape(s.shape))
        for name, value in self.constants.items():
            root.put(name, value).constants |= {name.rpartition("/")[2]}
        return root

    def init(self, rng: np.random.Generator, dtype: Any = np.float32) -> Array:
        """A new vector with every parameter drawn from its initializer, in the order of the segments."""
        vec = np.empty(self.size, dtype)
        for name, view in self.views(vec).items():
            draw_into(view, self._specs[name].init, rng)
        return vec

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Parameter name -> shape, in vector order; what a golden file pins."""
        return {s.name: s.shape for s in self.segments}


class _Node(dict[str, Any]):
    """The parameters of a layer, and which of them are constants."""

    constants: frozenset[str] = frozenset()

    def put(self, name: str, value: Array) -> _Node:
        """Put a value where its name says; returns the parameters of the layer that has it."""
        *path, leaf = name.split("/")
        node = self
        for part in path:
            node = node.setdefault(part, _Node())
        node[leaf] = value
        return node


def is_constant(p: Params, *names: str) -> bool:
    """Whether one of these parameters of a layer is frozen."""
    return isinstance(p, _Node) and not p.constants.isdisjoint(names)
