"""The record of a forward pass, and backpropagation through that record.

A backward function returns one gradient per input: an array, None, or a function that adds the gradient to an
accumulator. The last form lets slices, embeddings and matrix products write a gradient without a temporary array.

A writable gradient array has no other reader, so the tape and the backward function that receives it may overwrite it.
The tape makes shared gradients read-only. A backward function must do so for an array that it keeps or returns twice.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.gradients import LazilyZeroedGradient, add_gradient
from sparkdl.ops.norm import sum_axes

CONSTANT = -1  # the node index of an input that is not traced

# Takes the gradient of each output (None if unused), and whether each input needs a gradient.
Backward = Callable[[Sequence[Any], Sequence[bool]], Sequence[Any]]


class Node(NamedTuple):
    """One traced array. An operation with several outputs has consecutive nodes, and the first holds `backward`."""

    shape: Shape
    dtype: np.dtype[Any]
    parents: Sequence[int] = ()
    backward: Backward | None = None
    outputs: int = 1


class Tape:
    """The operations of one forward pass. Each pass has its own tape, so that threads do not interfere.

    Attributes:
        nodes: The traced arrays in order of creation.
        parameters: The arrays of the traced parameters.
        buffer_updates: The new values that layers gave their buffers in the last backward pass, by `id` of the buffer.
    """

    def __init__(self) -> None:
        self.nodes: list[Node] = []
        self.parameters: list[Array] = []
        self.buffer_updates: dict[int, list[Array]] = {}

    def backpropagate(self, seeds: Iterable[tuple[int, Array]], accumulators: Mapping[int, Any]) -> Sequence[Any]:
        """Add the gradients of the nodes in `accumulators` to those accumulators, in place.

        `seeds` pairs output nodes with their gradients, which are not modified. Return the gradients of the leaves by
        node. For a leaf whose accumulator is None, that may be a shared array or None.
        """
        nodes = self.nodes
        needed = self._find_dependents(accumulators)
        grads: list[Any] = [None] * len(nodes)
        for index, accumulator in accumulators.items():
            grads[index] = _wrap_initialized(accumulator) if isinstance(accumulator, np.ndarray) else accumulator
        self.buffer_updates.clear()
        for index, dy in seeds:
            if needed[index]:
                grads[index] = _add(grads[index], make_read_only(dy), nodes[index])
        for index in range(len(nodes) - 1, -1, -1):
            _, _, parents, backward, outputs = nodes[index]
            if backward is None:
                continue
            if outputs == 1:  # the usual case, spelled out for speed
                if (dy := grads[index]) is None:
                    continue
                dys = [dy.array if type(dy) is LazilyZeroedGradient else dy]
            else:
                dys = [g.array if type(g) is LazilyZeroedGradient else g for g in grads[index : index + outputs]]
                if all(dy is None for dy in dys):
                    continue
                grads[index + 1 : index + outputs] = [None] * (outputs - 1)
            grads[index] = None
            needs = [needed[parent] for parent in parents]
            for parent, is_needed, dx in zip(parents, needs, backward(dys, needs), strict=True):
                if is_needed and dx is not None:
                    if len(parents) > 1 and (
                        dx is dys[0] or (getattr(dx, "base", None) is not None and np.may_share_memory(dx, dys[0]))
                    ):
                        dx.setflags(False)
                    grads[parent] = _add(grads[parent], dx, nodes[parent])
        return grads

    def _find_dependents(self, sources: Iterable[int]) -> list[bool]:
        """Mark the nodes that depend on a source. An extra last entry, False, serves the index CONSTANT."""
        needed = [False] * (len(self.nodes) + 1)
        for index in sources:
            needed[index] = True
        for index, node in enumerate(self.nodes):
            for parent in node.parents:
                if needed[parent]:
                    needed[index] = True
                    break
        return needed


def make_read_only(gradient: Array) -> Array:
    """Return a read-only view of a gradient, which nothing will overwrite."""
    view = np.asarray(gradient).view()
    view.setflags(write=False)
    return view


def _add(total: Any, dx: Any, node: Node) -> Any:
    """Return a node's accumulated gradient `total` plus `dx`, reusing either array if it is writable."""
    if callable(dx):
        if total is None:
            total = LazilyZeroedGradient(np.empty(node.shape, node.dtype))
        elif not isinstance(total, LazilyZeroedGradient):
            total = _wrap_initialized(np.array(total, order="C"))
        dx(total)
        return total
    if dx.shape != node.shape:
        dx = sum_to_shape(dx, node.shape)
    dx = np.asarray(dx, node.dtype)
    if total is None:
        return dx
    if isinstance(total, LazilyZeroedGradient):
        add_gradient(total, dx)
        return total
    out = total if total.flags.writeable else dx if dx.flags.writeable else None
    return np.asarray(np.add(total, dx, out=out))


def _wrap_initialized(array: Array) -> LazilyZeroedGradient:
    accumulator = LazilyZeroedGradient(array)
    accumulator.empty = False
    return accumulator


def sum_to_shape(dx: Array, shape: Shape, factors: Array | None = None) -> Array:
    """Sum a gradient, or its product with `factors`, over the axes along which `shape` was broadcast."""
    return sum_axes(dx, _find_broadcast_axes(shape, dx.ndim - len(shape)), factors).reshape(shape)


@functools.lru_cache(maxsize=1024)
def _find_broadcast_axes(shape: Shape, extra: int) -> Shape:
    return (*range(extra), *(extra + i for i, n in enumerate(shape) if n == 1))
