"""A traced forward pass over a layer's parameters and input, and the backward pass that follows from the trace."""

from __future__ import annotations

import functools
from collections.abc import Mapping, MutableMapping
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn._memo import memoize
from sparkdl.nn.autodiff import elementwise, rearranging, reducing  # noqa: F401 - they register the rules
from sparkdl.nn.autodiff.tape import Tape
from sparkdl.nn.autodiff.traced import Traced
from sparkdl.nn.gradients import FrozenGradientPlaceholder, LazilyZeroedGradient, add_gradient, get_accumulator
from sparkdl.nn.param_tree import ParamTree, Path, is_buffer, iter_parameters, map_parameters


class _Leaves:
    """A layer's parameter arrays in the order of `iter_parameters`, with the trainable ones' positions and paths."""

    def __init__(self, p: Mapping[str, Any]) -> None:
        self.values: list[Any] = []
        self.trainable: list[tuple[int, Path]] = []
        self.buffers: dict[Path, Array] = {}
        for path, value, parent in iter_parameters(p):
            if is_buffer(path, parent):
                self.buffers[path] = value
            elif path[-1] not in getattr(parent, "constants", ()):
                self.trainable.append((len(self.values), path))
            self.values.append(value)


def list_parameters(p: Mapping[str, Any]) -> list[Any]:
    """List the values of `iter_parameters`. The caller must not change the list."""
    return memoize(p, "leaves", _Leaves).values


class TracedPass:
    """The trace of one forward pass, which serves as the cache of an automatically differentiated layer.

    Attributes:
        new_buffers: The values that the forward pass gave to buffers, by path. Other buffers keep their values.
    """

    def __init__(self) -> None:
        self.new_buffers: dict[Path, Array] = {}
        self._tape = Tape()
        self._parameters: dict[Path, int] = {}
        self._buffers: dict[Path, Array] = {}
        self._input: int | None = None
        self._output: int | None = None
        self._zero_dx = np.zeros(0)

    def trace_parameters(self, p: Mapping[str, Any]) -> ParamTree:
        """Return a copy of `p` in which the trainable parameters are traced."""
        leaves = memoize(p, "leaves", _Leaves)
        self._buffers = leaves.buffers
        values = list(leaves.values)
        for position, path in leaves.trainable:
            self._tape.parameters.append(values[position])
            values[position] = Traced(values[position], self._tape)
            self._parameters[path] = values[position].index
        return map_parameters(p, iter(values))

    def trace_input(self, x: Array) -> Any:
        """Return x, traced if it is a floating-point array."""
        self._zero_dx = _broadcast_zero(x.shape, x.dtype)
        if x.dtype.kind != "f":
            return x
        traced = Traced(x, self._tape)
        self._input = traced.index
        return traced

    def finish(self, y: Any) -> Array:
        """Mark y as the output, and return its plain value."""
        if not isinstance(y, Traced):
            return np.asarray(y)
        self._output = y.index
        return y.value

    def backpropagate(self, dy: Array, g: MutableMapping[str, Any], needs_dx: bool) -> Array:
        """Add the parameter gradients and the buffer sums to `g`, in place, and return the input gradient."""
        accumulators = {}
        for path, index in self._parameters.items():
            if not isinstance(accumulator := _find_accumulator(g, path), FrozenGradientPlaceholder):
                accumulators[index] = accumulator
        dx = None
        if needs_dx and self._input is not None:
            dx = accumulators[self._input] = LazilyZeroedGradient(np.empty_like(self._zero_dx, order="C"))
        self._tape.backpropagate([] if self._output is None else [(self._output, dy)], accumulators)
        for path, old in self._buffers.items():
            updates = self._tape.buffer_updates.get(id(old)) or [self.new_buffers.get(path, old)]
            add_gradient(_find_accumulator(g, path), len(self._zero_dx) / len(updates) * sum(updates[1:], updates[0]))
        return self._zero_dx if dx is None else dx.get_initialized_array()

    def compute_input_gradient(self, dy: Array) -> Array:
        """Return the input gradient of a pass without parameters, without a copy. It may share the memory of dy."""
        dx = None
        if self._input is not None and self._output is not None:
            dx = self._tape.backpropagate([(self._output, dy)], {self._input: None})[self._input]
        if isinstance(dx, LazilyZeroedGradient):
            return dx.get_initialized_array()
        return np.require(self._zero_dx if dx is None else dx, requirements=("C", "W"))


@functools.lru_cache(maxsize=64)
def _broadcast_zero(shape: Shape, dtype: np.dtype[Any]) -> Array:
    return np.broadcast_to(np.zeros((), dtype), shape)


def _find_accumulator(g: MutableMapping[str, Any], path: Path) -> Any:
    for name in path[:-1]:
        g = g[name]
    return get_accumulator(g, path[-1])
