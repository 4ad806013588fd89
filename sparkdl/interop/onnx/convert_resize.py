"""Converts ONNX Resize to one fixed matrix product per axis, or to UpSample2D if that is equivalent.

Every resize mode is affine, so its matrix is obtained by running ONNX's reference evaluator on an identity matrix.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx.common import require_onnx_package, to_shortest_decimal
from sparkdl.interop.onnx.convert_linear import add_matmul, to_channels_last
from sparkdl.interop.onnx.convert_math import add_arithmetic
from sparkdl.interop.onnx.convert_shape import select_indices
from sparkdl.interop.onnx.fold import evaluate_node
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.reader import Converter, GraphImportContext
from sparkdl.nn.layers.resize import UpSample2D

MAX_MATRIX_ELEMENTS = 1 << 24  # enough to resize 4096 pixels to 4096
RESIZE_ATTRIBUTES = (
    "antialias",
    "coordinate_transformation_mode",
    "cubic_coeff_a",
    "exclude_outside",
    "extrapolation_value",
)
CORNERS = ("align_corners", "tf_crop_and_resize")
CENTRES = ("half_pixel", "pytorch_half_pixel")


class _AxisResize(NamedTuple):
    """How an ONNX Resize node changes one axis: from `n` to `m` pixels, with the scale `factor`.

    `part` holds the start and end of the cropped region, as fractions of the axis length.
    """

    n: int
    m: int
    factor: float
    part: tuple[float, float]


def _convert_resize(reader: GraphImportContext, op: OnnxNode) -> None:
    x, mode = reader.get_tensor_input(op), op.get_attribute("mode")
    attributes = {name: op.get_attribute(name) for name in (*RESIZE_ATTRIBUTES, "nearest_mode")}
    if op.version < 11:
        attributes = {"coordinate_transformation_mode": "asymmetric", "nearest_mode": "floor"}
    changes = _read_axis_resizes(reader, op, reader.tensors.get_shape(x))
    coordinate_mode = str(attributes["coordinate_transformation_mode"])
    if layer := _find_equivalent_upsample_layer(mode, coordinate_mode, changes, len(x.axes)):
        x = to_channels_last(reader, x)
        if mode != "nearest" or _is_uniform_pixel_repetition(mode, attributes, changes):
            reader.set_layer_output(op, layer, x)
            return
    for axis, change in changes.items():
        M, shift = _compute_resize_matrix(mode, attributes, change)
        if mode == "nearest" and not shift.any():
            x = select_indices(reader, x, axis, M.argmax(axis=0).tolist())
            continue
        order = [*(i for i in range(len(x.axes)) if i != axis), axis]
        y = add_matmul(reader, x.transpose(order), M, trainable=False)
        y = add_arithmetic(reader, "add", y, shift) if shift.any() else y
        x = y.transpose([order.index(i) for i in range(len(order))])
    reader.set_output(op, x)


def _read_axis_resizes(reader: GraphImportContext, op: OnnxNode, sizes: Sequence[int]) -> dict[int, _AxisResize]:
    """Read an ONNX Resize node's input and output lengths for each axis that it changes."""
    chosen: list[int] | None = op.get_attribute("axes")
    axes = [axis % len(sizes) for axis in chosen or range(len(sizes))]
    old, scales = [sizes[axis] for axis in axes], reader.get_attribute_or_input(op, "scales")
    wanted, roi = (reader.get_attribute_or_input(op, name) for name in ("sizes", "roi"))
    if scales is not None and np.size(scales):
        factors = [to_shortest_decimal(s) for s in scales]
        new = [math.floor(n * s) for n, s in zip(old, factors, strict=True)]
    else:
        new = [int(m) for m in np.ravel(wanted)]
        factors = [m / n for n, m in zip(old, new, strict=True)]
        policy = op.get_attribute("keep_aspect_ratio_policy")
        if policy not in (None, "stretch"):
            factors = [(min if policy == "not_larger" else max)(factors)] * len(old)
            new = [math.floor(n * factors[0] + 0.5) for n in old]
    crops = op.get_attribute("coordinate_transformation_mode") == "tf_crop_and_resize"
    changes = {}
    for i, axis in enumerate(axes):
        part = (float(roi[i]), float(roi[len(axes) + i])) if crops and roi is not None else (0.0, 1.0)
        if new[i] != old[i] or factors[i] != 1 or part != (0.0, 1.0):
            changes[axis] = _AxisResize(old[i], new[i], factors[i], part)
    return changes


def _find_equivalent_upsample_layer(
    mode: str, coordinate_mode: str, axis_resizes: dict[int, _AxisResize], ndim: int
) -> UpSample2D | None:
    """Return an UpSample2D layer if height and width grow by integer factors in a supported mode, else None."""
    integral = all(c.m == c.n * c.factor and c.factor >= 1 and c.m % c.n == 0 for c in axis_resizes.values())
    if ndim != 4 or not axis_resizes or min(axis_resizes) < 2 or not integral:
        return None
    factors = {axis: c.m // c.n for axis, c in axis_resizes.items()}
    scale = factors.get(2, 1), factors.get(3, 1)
    if mode == "nearest":
        return UpSample2D(scale)
    return UpSample2D(scale, "bilinear") if mode == "linear" and coordinate_mode in CENTRES else None


def _is_uniform_pixel_repetition(mode: str, attributes: dict[str, Any], axis_resizes: dict[int, _AxisResize]) -> bool:
    """Return whether nearest-neighbor resizing repeats every pixel equally often."""
    return all(
        np.array_equal(_compute_resize_matrix(mode, attributes, c)[0].argmax(axis=0), np.arange(c.m) // (c.m // c.n))
        for c in axis_resizes.values()
    )


def _compute_resize_matrix(mode: str, attributes: dict[str, Any], axis_resize: _AxisResize) -> tuple[Array, Array]:
    """Compute the matrix and offset with which `pixels @ matrix + offset` resizes one image axis as ONNX does."""
    n, m, factor, part = axis_resize
    if attributes["coordinate_transformation_mode"] in CORNERS and m != n * factor:
        raise InvalidValueError(
            f"corner alignment requires an integer output size; got {n} x {factor}. Export with sizes, not scales"
        )
    if n * max(n, m) > MAX_MATRIX_ELEMENTS:
        raise InvalidValueError(
            f"resizing {n} pixels to {m} exceeds the limit of {MAX_MATRIX_ELEMENTS} interpolation weights. Use smaller "
            "images, or resize them outside the model"
        )
    onnx = require_onnx_package()
    options = {name: value for name, value in attributes.items() if value is not None}
    by_size = m / n == factor  # otherwise the output size does not determine the scale
    names = ["x", "roi", "", "to"] if by_size else ["x", "roi", "to"]
    node = onnx.helper.make_node("Resize", names, ["y"], mode=mode, **options)
    inputs = {"roi": np.array([0, part[0], 1, part[1]], np.float32)}
    inputs["to"] = np.array([n, m], np.int64) if by_size else np.array([1, factor])
    probes = np.stack([np.eye(n), 0 * np.eye(n)]).astype("f4")
    M, shift = (evaluate_node(node, {"x": x, **inputs}, ["y"], 19)[0] for x in probes)
    return M - shift, shift[0]


RESIZE_CONVERTERS: dict[str, Converter] = {"Resize": _convert_resize, "Upsample": _convert_resize}
