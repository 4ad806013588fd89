"""Tensors of ONNX as samples here: the same numbers, other axes.

ONNX moves numbers where a network here would not: images are channels first, sequences steps first, and PyTorch joins
rows and heads of attention on one axis. So a `Tensor` keeps aside what its axes are made of. To transpose, to squeeze
and to join axes changes only that, and a layer moves numbers only where an operator calls for another order.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.graph import Merge
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.parameter import Expand
from sparkdl.nn.onnx.network import Network, Samples

__all__ = ["Axes", "Tensor", "Tensors"]

Axes = tuple[tuple[int, ...], ...]
MIXED = "it would mix the samples of a batch; each must be computed alone"


class Tensor(NamedTuple):
    """Samples (N, *shape), seen as a tensor whose i-th axis is made of the axes axes[i] of that array.

    The slowest comes first; 0 is the axis of the rows. An axis of length 1 may be made of none, and where the tensor
    does not say how many rows there are, no axis holds them.
    """

    name: str
    shape: Shape
    axes: Axes

    @property
    def samples(self) -> Samples:
        """The array behind the tensor."""
        return Samples(self.name, self.shape)


class Tensors:
    """Makes tensors of others, with layers of `net`; `rows` is the length of the rows' axis in ONNX."""

    def __init__(self, net: Network, rows: int) -> None:
        self.net, self.rows = net, rows

    def length(self, x: Tensor, axis: int) -> int:
        """The length of an axis of the array (N, ...)."""
        return x.shape[axis - 1] if axis else self.rows

    def sizes(self, x: Tensor) -> Shape:
        """The tensor's shape in ONNX."""
        return tuple(math.prod(self.length(x, axis) for axis in group) for group in x.axes)

    def layer(self, layer: Layer, x: Tensor, params: Mapping[str, Array] | None = None) -> Tensor:
        """layer(x), for one that keeps the axes as they are."""
        y = self.net.layer(layer, x.samples, params)
        return Tensor(*y, x.axes)

    def rearranged(self, x: Tensor, parts: Sequence[tuple[int, ...]]) -> Tensor:
        """The same tensor of samples whose j-th axis is made of the axes parts[j] of x; () is of length 1.

        All axes of x but those of length 1 must occur.
        """
        if list(parts) == [(axis,) for axis in range(1, len(x.shape) + 1)]:
            return x
        order = [axis for part in parts for axis in part]
        moving = [axis for axis in order if x.shape[axis - 1] != 1]
        y = x.samples
        if moving != sorted(moving):
            rest = [axis for axis in range(1, len(x.shape) + 1) if axis not in order]
            y = self.net.permuted(y, [axis - 1 for axis in (*order, *rest)])
        y = self.net.reshaped(y, tuple(math.prod(x.shape[axis - 1] for axis in part) for part in parts))
        place = {0: 0} | {axis: j for j, part in enumerate(parts, 1) for axis in part}
        axes = tuple(tuple(dict.fromkeys(place[axis] for axis in group if axis in place)) for group in x.axes)
        return Tensor(*y, axes)

    def axes_last(self, x: Tensor, axes: Sequence[int], alone: bool = False) -> Tensor:
        """The same tensor, of whose samples the last axes are these axes of the tensor, in this order.

        If `alone`, samples have no others.
        """
        axes = [axis % len(x.axes) for axis in axes]
        parts = [x.axes[axis] for axis in axes]
        if any(0 in part for part in parts):
            raise InvalidValueError(
                f"{MIXED}. It works along the rows, axis {axes[[0 in part for part in parts].index(True)]}."
            )
        others = [axis for axis in range(1, len(x.shape) + 1) if not any(axis in part for part in parts)]
        if alone:
            if any(x.shape[axis - 1] != 1 for axis in others):
                raise InvalidValueError(f"it takes the axes {axes} and rows, no other; the tensor is {self.sizes(x)}.")
            others = []
        y = self.rearranged(x, [*((axis,) for axis in others), *parts])
        groups = list(y.axes)
        for place, axis in enumerate(axes, len(others) + 1):
            groups[axis] = (place,)  # also where it is of length 1: a layer may change that
        return y._replace(axes=tuple(groups))

    def in_order(self, x: Tensor) -> Tensor:
        """The same tensor, of samples whose axes are its own but for that of the rows."""
        if any(0 in group[1:-1] for group in x.axes):
            raise InvalidValueError(f"{MIXED}. Rows stand amidst an axis.")
        kept = [i for i, group in enumerate(x.axes) if group != (0,)]
        y = self.rearranged(x, [tuple(axis for axis in x.axes[i] if axis) for i in kept])
        groups = list(y.axes)
        for place, i in enumerate(kept, 1):
            groups[i] = groups[i] or (place,)
        return y._replace(axes=tuple(groups))

    def reshaped(self, x: Tensor, sizes: Sequence[int]) -> Tensor:
        """The tensor's numbers in one of other sizes. Only axes that are taken apart need a layer."""
        factors = [axis for group in x.axes for axis in group if self.length(x, axis) != 1]
        x, groups = x._replace(axes=(tuple(factors),)), list[tuple[int, ...]]()
        for n in sizes:
            group, at = list[int](), factors
            while n > 1 and at:
                axis, size = at[0], self.length(x, at[0])
                if n % size:
                    return self.reshaped(self._axis_split(x, axis, n, at[1:]), sizes)
                group, at, n = [*group, axis], at[1:], n // size
            groups.append(tuple(group))
            factors = at
        return x._replace(axes=tuple(groups))

    def expanded(self, x: Tensor, sizes: Sequence[int]) -> Tensor:
        """The tensor repeated along axes of length 1."""
        x = self.in_order(x._replace(axes=((),) * (len(sizes) - len(x.axes)) + x.axes))
        shape = list(x.shape)
        for group, n in zip(x.axes, sizes, strict=True):
            if 0 not in group and shape[group[0] - 1] == 1:
                shape[group[0] - 1] = n
        return Tensor(*self._expanded(x.samples, tuple(shape)), x.axes)

    def broadcast(self, xs: Sequence[Tensor], own: Sequence[int] = ()) -> list[Tensor]:
        """The tensors broadcast to each other, with the same axes here; `own` may differ, and come last."""
        rank = max(len(x.axes) for x in xs)
        xs, own = [x._replace(axes=((),) * (rank - len(x.axes)) + x.axes) for x in xs], [axis % rank for axis in own]
        sizes = [self.sizes(x) for x in xs]
        wide = [max(column) for column in zip(*sizes, strict=True)]
        whole = [x for x, s in zip(xs, sizes, strict=True) if all(i in own or s[i] == n for i, n in enumerate(wide))]
        if whole:
            most = Counter(x.axes for x in whole).most_common(1)[0][0]
            lead = next(x for x in whole if x.axes == most)
        else:
            lead = self.expanded(xs[0], [sizes[0][i] if i in own else n for i, n in enumerate(wide)])
        lead = self.axes_last(lead, own)
        return [self._like(x, lead, own) for x in xs]

    def tensor(self, x: Tensor | Array, other: Tensor) -> Tensor:
        """x, if need be as a constant beside the other, which training leaves as it is."""
        return x if isinstance(x, Tensor) else self.constant(x, other, learned=False)

    def merged(self, how: Merge, xs: Sequence[Tensor]) -> Tensor:
        """Tensors that are alike as one."""
        return Tensor(*self.net.merged(how, [x.samples for x in xs]), xs[0].axes)

    def array_like(self, array: Array, x: Tensor) -> Array:
        """A constant that NumPy would broadcast to x, with the axes of the samples of x, some of length 1."""
        sizes, whole = (1,) * (len(x.axes) - array.ndim) + array.shape, self.sizes(x)
        if len(sizes) != len(whole) or any(n not in (1, m) for n, m in zip(sizes, whole, strict=True)):
            raise InvalidValueError(f"a constant {array.shape} does not go with a tensor {whole}")
        factors = [axis for group in x.axes for axis in group]
        each = zip(sizes, x.axes, strict=True)
        array = array.reshape([1 if n == 1 else self.length(x, axis) for n, group in each for axis in group])
        if 0 in factors:
            rows = factors.index(0)
            if (array != array.take([0], axis=rows)).any():
                raise InvalidValueError(f"{MIXED}. A constant differs from row to row.")
            array = array.take(0, axis=rows)
            factors.remove(0)
        array = array.transpose(np.argsort(factors))
        lengths = dict(zip(sorted(factors), array.shape, strict=True))
        return array.reshape([lengths.get(axis, 1) for axis in range(1, len(x.shape) + 1)])

    def constant_like(self, array: Array, x: Tensor, learned: bool) -> Tensor:
        """A constant that is laid out as x, as a tensor like it."""
        first = next((i for i, n in enumerate(array.shape) if n != 1), max(array.ndim - 1, 0))
        y = self.net.parameter(array.reshape(array.shape[first:]), learned)
        return Tensor(*self._expanded(y, x.shape), x.axes)

    def constant(self, array: Array, x: Tensor, learned: bool) -> Tensor:
        """A constant as a tensor of its own axes; where it has rows, as x has them, they must be equal."""
        for i, group in enumerate(reversed(x.axes), 1):
            if group == (0,) and i <= array.ndim and array.shape[-i] == self.rows:
                if (array != array.take([0], axis=-i)).any():
                    raise InvalidValueError(f"{MIXED}. A constant differs from row to row.")
                array = array.take([0], axis=-i)
        lengths = tuple(n for n in array.shape if n != 1)
        places = iter(range(1, len(lengths) + 1))
        axes = tuple((next(places),) if n != 1 else () for n in array.shape)
        return Tensor(*self.net.parameter(array.reshape(lengths), learned), axes)

    def _expanded(self, x: Samples, shape: Shape) -> Samples:
        return x if x.shape == shape else self.net.layer(Expand(shape), x)

    def _axis_split(self, x: Tensor, axis: int, n: int, after: Sequence[int]) -> Tensor:
        """x with an axis divided so that its first part has n entries; joined with the next one if that is needed."""
        size = self.length(x, axis)
        if axis == 0 or (size % n and (not after or after[0] == 0)):
            raise InvalidValueError(f"{MIXED}. Rows would not stay together.")
        if size % n:
            parts = [(k,) if k != axis else (k, after[0]) for k in range(1, len(x.shape) + 1) if k != after[0]]
            return self.rearranged(x, parts)
        shape = (*x.shape[: axis - 1], n, size // n, *x.shape[axis:])
        groups = [[(k, k + 1) if k == axis else (k + (k > axis),) for k in group] for group in x.axes]
        axes = tuple(tuple(k for part in group for k in part) for group in groups)
        return Tensor(*self.net.reshaped(x.samples, shape), axes)

    def _like(self, x: Tensor, lead: Tensor, own: Sequence[int]) -> Tensor:
        """x with the axes that `lead` has here, repeated where it has length 1; but those in `own` as they are."""
        x, k = self.axes_last(x, own), len(own)
        if x.axes == lead.axes and x.shape[: len(x.shape) - k] == lead.shape[: len(lead.shape) - k]:
            return x
        whole, sizes, targets = self.sizes(x), list[int](), list[int]()
        for i, group in enumerate(lead.axes):
            targets += group
            sizes += [whole[i]] if i in own else [1 if whole[i] == 1 else self.length(lead, axis) for axis in group]
        fine = self.reshaped(x, sizes)
        parts = {target: group for target, group in zip(targets, fine.axes, strict=True) if group}
        if parts.pop(0, (0,)) != (0,) or any(0 in part for part in parts.values()):
            raise InvalidValueError(f"{MIXED}. Rows meet another axis.")
        y = self.rearranged(fine, [parts.get(axis, ()) for axis in range(1, len(lead.shape) + 1)])
        shape = (*lead.shape[: len(lead.shape) - k], *y.shape[len(y.shape) - k :])
        return Tensor(*self._expanded(y.samples, shape), lead.axes)
