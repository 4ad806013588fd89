"""ONNX tensors as views of sparkdl's batch-first, channels-last arrays.

ONNX graphs use other layouts: channels-first images, time-major sequences, and attention heads merged into the batch
axis. A `SymbolicTensor` records which array axes make up each ONNX axis. Transposing, squeezing and merging axes only
change this mapping, and a layer moves data only when an operator requires it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx._origins import derive_leaf
from sparkdl.interop.onnx.network import NetworkBuilder, NodeOutput
from sparkdl.nn.containers.graph import Merge
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.parameter import Expand

Axes = tuple[tuple[int, ...], ...]
INDEPENDENCE_RULE = "samples must be computed independently"


class SymbolicTensor(NamedTuple):
    """A symbolic ONNX tensor during import, represented as a view of a sparkdl layer's batch-first output array.

    `axes[i]` lists the array axes that are flattened into ONNX axis i. For example, an NCHW tensor stored as NHWC has
    `axes=((0,), (3,), (1,), (2,))`. An empty tuple is an axis of length 1. The batch axis 0 is not listed if the ONNX
    tensor is unbatched.
    """

    name: str
    shape: Shape
    axes: Axes

    @property
    def node_output(self) -> NodeOutput:
        """The name and per-sample output shape of the network node that computes this tensor."""
        return NodeOutput(self.name, self.shape)

    def transpose(self, order: Sequence[int]) -> SymbolicTensor:
        """Return the view whose ONNX axis i is this tensor's axis `order[i]`. No layer is needed."""
        return self._replace(axes=tuple(self.axes[i] for i in order))


def _take_first(array: Array, axis: int) -> Array:
    """Reduce an axis along which a constant is repeated to length 1. Raise ValueError if the constant varies."""
    if (array != array.take([0], axis=axis)).any():
        raise InvalidValueError(f"{INDEPENDENCE_RULE}, but a constant varies along the batch axis.")
    return array if array.shape[axis] == 1 else derive_leaf(array.take([0], axis=axis), "repeated", [array])


class SymbolicTensorOps:
    """ONNX tensor operations, implemented by adding layers to the network being imported.

    `rows` is the batch size used for tracing.
    """

    def __init__(self, net: NetworkBuilder, rows: int) -> None:
        self.net, self.rows = net, rows

    def get_axis_length(self, x: SymbolicTensor, axis: int) -> int:
        """Return the length of one axis of the array that stores the tensor x. Axis 0 is the batch axis."""
        return x.shape[axis - 1] if axis else self.rows

    def get_shape(self, x: SymbolicTensor) -> Shape:
        """Return the tensor's ONNX shape."""
        return tuple(math.prod(self.get_axis_length(x, axis) for axis in group) for group in x.axes)

    def apply_layer(self, layer: Layer, x: SymbolicTensor, params: Mapping[str, Array] | None = None) -> SymbolicTensor:
        """Add a layer with input x to the imported network; return its output. The layer must keep the axis order."""
        y = self.net.add_layer(layer, x.node_output, params)
        return SymbolicTensor(*y, x.axes)

    def apply_layers(self, x: SymbolicTensor, *layers: Layer) -> SymbolicTensor:
        """Apply layers without parameters to x, one after another."""
        for layer in layers:
            x = self.apply_layer(layer, x)
        return x

    def permute_and_merge_axes(self, x: SymbolicTensor, axis_groups: Sequence[tuple[int, ...]]) -> SymbolicTensor:
        """Permute and merge the axes of the array that stores an ONNX tensor, without changing its ONNX shape.

        `axis_groups` lists, for each new non-batch axis, the current axes to merge into it. For example,
        `[(3,), (1, 2)]` turns (N, H, W, C) into (N, C, H * W). Every non-batch axis longer than 1 must be listed. An
        empty tuple adds an axis of length 1.
        """
        if list(axis_groups) == [(axis,) for axis in range(1, len(x.shape) + 1)]:
            return x
        order = [axis for part in axis_groups for axis in part]
        moving = [axis for axis in order if x.shape[axis - 1] != 1]
        y = x.node_output
        if moving != sorted(moving):
            rest = [axis for axis in range(1, len(x.shape) + 1) if axis not in order]
            y = self.net.permute(y, [axis - 1 for axis in (*order, *rest)])
        y = self.net.reshape(y, tuple(math.prod(x.shape[axis - 1] for axis in part) for part in axis_groups))
        place = {0: 0} | {axis: j for j, part in enumerate(axis_groups, 1) for axis in part}
        axes = tuple(tuple(dict.fromkeys(place[axis] for axis in group if axis in place)) for group in x.axes)
        return SymbolicTensor(*y, axes)

    def move_axes_last(self, x: SymbolicTensor, axes: Sequence[int], forbid_other_axes: bool = False) -> SymbolicTensor:
        """Rearrange the array behind a tensor so that the given ONNX axes come last.

        If `forbid_other_axes` is true, they must be the only axes besides the batch axis.
        """
        axes = [axis % len(x.axes) for axis in axes]
        parts = [x.axes[axis] for axis in axes]
        if any(0 in part for part in parts):
            raise InvalidValueError(
                f"{INDEPENDENCE_RULE}, but this node operates along the batch axis "
                f"{next(i for i in axes if 0 in x.axes[i])}."
            )
        others = [axis for axis in range(1, len(x.shape) + 1) if not any(axis in part for part in parts)]
        if forbid_other_axes:
            if any(x.shape[axis - 1] != 1 for axis in others):
                raise InvalidValueError(
                    f"the operator's input must only have a batch axis and the axes {axes}; "
                    f"got shape {self.get_shape(x)}."
                )
            others = []
        y = self.permute_and_merge_axes(x, [*((axis,) for axis in others), *parts])
        groups = list(y.axes)
        for place, axis in enumerate(axes, len(others) + 1):
            groups[axis] = (place,)  # even for length 1, because a layer may change the length
        return y._replace(axes=tuple(groups))

    def to_onnx_order(self, x: SymbolicTensor) -> SymbolicTensor:
        """Rearrange the array behind a tensor to batch-first, with the remaining axes in ONNX order."""
        if any(0 in group[1:-1] for group in x.axes):
            raise InvalidValueError(
                f"{INDEPENDENCE_RULE}, but the batch axis is merged between two other axes. Keep the batch axis "
                "separate in the model's reshapes."
            )
        kept = [i for i, group in enumerate(x.axes) if group != (0,)]
        y = self.permute_and_merge_axes(x, [tuple(axis for axis in x.axes[i] if axis) for i in kept])
        groups = list(y.axes)
        for place, i in enumerate(kept, 1):
            groups[i] = groups[i] or (place,)
        return y._replace(axes=tuple(groups))

    def reshape(self, x: SymbolicTensor, sizes: Sequence[int]) -> SymbolicTensor:
        """Reshape a tensor to the ONNX shape `sizes`.

        A layer is added to the network only if an axis of the underlying array must be split.
        """
        factors = [axis for group in x.axes for axis in group if self.get_axis_length(x, axis) != 1]
        x, groups = x._replace(axes=(tuple(factors),)), list[tuple[int, ...]]()
        for n in sizes:
            group, at = list[int](), factors
            while n > 1 and at:
                axis, size = at[0], self.get_axis_length(x, at[0])
                if n % size:
                    return self.reshape(self._split_axis(x, axis, n, at[1:]), sizes)
                group, at, n = [*group, axis], at[1:], n // size
            groups.append(tuple(group))
            factors = at
        return x._replace(axes=tuple(groups))

    def expand(self, x: SymbolicTensor, sizes: Sequence[int]) -> SymbolicTensor:
        """Broadcast axes of length 1 to the ONNX shape `sizes`."""
        x = self.to_onnx_order(x._replace(axes=((),) * (len(sizes) - len(x.axes)) + x.axes))
        shape = list(x.shape)
        for group, n in zip(x.axes, sizes, strict=True):
            if 0 not in group and shape[group[0] - 1] == 1:
                shape[group[0] - 1] = n
        return SymbolicTensor(*self._broadcast_to_sample_shape(x.node_output, tuple(shape)), x.axes)

    def broadcast(self, xs: Sequence[SymbolicTensor], excluded_axes: Sequence[int] = ()) -> list[SymbolicTensor]:
        """Broadcast tensors to a common shape and memory layout.

        `excluded_axes` lists the axes to exclude from broadcasting. These axes keep their lengths and are stored last.
        """
        rank = max(len(x.axes) for x in xs)
        xs = [x._replace(axes=((),) * (rank - len(x.axes)) + x.axes) for x in xs]
        excluded_axes = [axis % rank for axis in excluded_axes]
        sizes = [self.get_shape(x) for x in xs]
        wide = [max(column) for column in zip(*sizes, strict=True)]
        checked = [i for i in range(len(wide)) if i not in excluded_axes]
        whole = [x for x, s in zip(xs, sizes, strict=True) if all(s[i] == wide[i] for i in checked)]
        if whole:
            most = Counter(x.axes for x in whole).most_common(1)[0][0]
            reference = next(x for x in whole if x.axes == most)
        else:
            reference = self.expand(xs[0], [sizes[0][i] if i in excluded_axes else n for i, n in enumerate(wide)])
        reference = self.move_axes_last(reference, excluded_axes)
        return [self._broadcast_like(x, reference, excluded_axes) for x in xs]

    def as_tensor(self, x: SymbolicTensor | Array, other: SymbolicTensor) -> SymbolicTensor:
        """Convert a NumPy array to a non-trainable tensor that can be combined with the tensor `other`.

        A value that is already a tensor is returned unchanged.
        """
        return x if isinstance(x, SymbolicTensor) else self.add_constant(x, other, learned=False)

    def add_merge_node(self, how: Merge, xs: Sequence[SymbolicTensor]) -> SymbolicTensor:
        """Combine tensors with the same storage layout, for example by addition or concatenation."""
        return SymbolicTensor(*self.net.add_merge_node(how, [x.node_output for x in xs]), xs[0].axes)

    def align_constant_axes(self, array: Array, x: SymbolicTensor) -> Array:
        """Convert a constant from ONNX axis order to the axis order in which x is stored, for broadcasting."""
        sizes, whole = (1,) * (len(x.axes) - array.ndim) + array.shape, self.get_shape(x)
        if len(sizes) != len(whole) or any(n not in (1, m) for n, m in zip(sizes, whole, strict=True)):
            raise InvalidValueError(f"a constant of shape {array.shape} cannot be broadcast to {whole}")
        factors = [axis for group in x.axes for axis in group]
        each = zip(sizes, x.axes, strict=True)
        array = array.reshape([1 if n == 1 else self.get_axis_length(x, axis) for n, group in each for axis in group])
        if 0 in factors:
            rows = factors.index(0)
            array = _take_first(array, rows).reshape(array.shape[:rows] + array.shape[rows + 1 :])
            factors.remove(0)
        array = array.transpose(np.argsort(factors).tolist())
        lengths = dict(zip(sorted(factors), array.shape, strict=True))
        return array.reshape([lengths.get(axis, 1) for axis in range(1, len(x.shape) + 1)])

    def add_broadcast_constant(self, array: Array, x: SymbolicTensor, learned: bool) -> SymbolicTensor:
        """Add a constant to the network as a tensor with the shape and memory layout of x.

        The constant must already be in the axis order in which x is stored.
        """
        first = next((i for i, n in enumerate(array.shape) if n != 1), max(array.ndim - 1, 0))
        y = self.net.add_parameter(array.reshape(array.shape[first:]), learned)
        return SymbolicTensor(*self._broadcast_to_sample_shape(y, x.shape), x.axes)

    def add_constant(self, array: Array, x: SymbolicTensor, learned: bool) -> SymbolicTensor:
        """Add a constant array to the imported network and return it as a tensor.

        The constant will be broadcast against the tensor x. Raise ValueError if it differs between the samples of x.
        """
        for i, group in enumerate(reversed(x.axes), 1):
            if group == (0,) and i <= array.ndim and array.shape[-i] == self.rows:
                array = _take_first(array, -i)
        lengths = tuple(n for n in array.shape if n != 1)
        places = iter(range(1, len(lengths) + 1))
        axes = tuple((next(places),) if n != 1 else () for n in array.shape)
        return SymbolicTensor(*self.net.add_parameter(array.reshape(lengths), learned), axes)

    def _broadcast_to_sample_shape(self, x: NodeOutput, shape: Shape) -> NodeOutput:
        return x if x.shape == shape else self.net.add_layer(Expand(shape), x)

    def _split_axis(
        self, x: SymbolicTensor, axis: int, outer_length: int, following_axes: Sequence[int]
    ) -> SymbolicTensor:
        """Split an array axis of length L into two axes of lengths n and L / n.

        If n does not divide L, merge the axis with the next axis.
        """
        size = self.get_axis_length(x, axis)
        if axis == 0 or (size % outer_length and (not following_axes or following_axes[0] == 0)):
            raise InvalidValueError(f"{INDEPENDENCE_RULE}, but this reshape moves values between samples.")
        if size % outer_length:
            remaining = [k for k in range(1, len(x.shape) + 1) if k != following_axes[0]]
            parts = [(k,) if k != axis else (k, following_axes[0]) for k in remaining]
            return self.permute_and_merge_axes(x, parts)
        shape = (*x.shape[: axis - 1], outer_length, size // outer_length, *x.shape[axis:])
        groups = [[(k, k + 1) if k == axis else (k + (k > axis),) for k in group] for group in x.axes]
        axes = tuple(tuple(k for part in group for k in part) for group in groups)
        return SymbolicTensor(*self.net.reshape(x.node_output, shape), axes)

    def _broadcast_like(
        self, x: SymbolicTensor, reference: SymbolicTensor, excluded_axes: Sequence[int]
    ) -> SymbolicTensor:
        """Broadcast x to the shape and stored axis order of `reference`. The `excluded_axes` keep their lengths."""
        x, k = self.move_axes_last(x, excluded_axes), len(excluded_axes)
        if x.axes == reference.axes and x.shape[: len(x.shape) - k] == reference.shape[: len(reference.shape) - k]:
            return x
        whole, sizes, targets = self.get_shape(x), list[int](), list[int]()
        for i, group in enumerate(reference.axes):
            targets += group
            if i in excluded_axes:
                sizes.append(whole[i])
            else:
                sizes += [1 if whole[i] == 1 else self.get_axis_length(reference, axis) for axis in group]
        fine = self.reshape(x, sizes)
        parts = {target: group for target, group in zip(targets, fine.axes, strict=True) if group}
        if parts.pop(0, (0,)) != (0,) or any(0 in part for part in parts.values()):
            raise InvalidValueError(f"{INDEPENDENCE_RULE}, but the batch axis is broadcast against another axis.")
        y = self.permute_and_merge_axes(fine, [parts.get(axis, ()) for axis in range(1, len(reference.shape) + 1)])
        shape = (*reference.shape[: len(reference.shape) - k], *y.shape[len(y.shape) - k :])
        return SymbolicTensor(*self._broadcast_to_sample_shape(y.node_output, shape), reference.axes)
