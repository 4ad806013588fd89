"""How images that change their size are read: one axis after the other, each as a product with a fixed matrix.

ONNX has some hundred ways to resize. All are linear, and the reference implementation that is part of ONNX says what
becomes of each single pixel. Where a layer here does the same, it is taken.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layers.resize import UpSample2D
from sparkdl.nn.onnx.common import decimal, library
from sparkdl.nn.onnx.fold import computed
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.reader import Reader, Taker
from sparkdl.nn.onnx.take_linear import channels_last, take_matmul
from sparkdl.nn.onnx.take_math import arithmetic
from sparkdl.nn.onnx.take_move import entries_of

__all__ = ["RESIZES"]

ENTRIES = 1 << 24  # of a matrix: 4096 pixels to 4096
HOW = ("antialias", "coordinate_transformation_mode", "cubic_coeff_a", "exclude_outside", "extrapolation_value")
CORNERS = ("align_corners", "tf_crop_and_resize")
CENTRES = ("half_pixel", "pytorch_half_pixel")


class _Change(NamedTuple):
    """An axis of n pixels that becomes one of m, by this factor; `part` of it is seen where the operator crops."""

    n: int
    m: int
    factor: float
    part: tuple[float, float]


def _resize(r: Reader, op: Operator) -> None:
    x, mode = r.value(op), op.option("mode")
    how = {name: op.option(name) for name in (*HOW, "nearest_mode")}
    if op.version < 11:
        how = {"coordinate_transformation_mode": "asymmetric", "nearest_mode": "floor"}
    changes = _changes(r, op, r.tensors.sizes(x))
    if layer := _known(mode, str(how["coordinate_transformation_mode"]), changes, len(x.axes)):
        x = channels_last(r, x)
        if mode != "nearest" or _repeats(mode, how, changes):
            r.put(op, r.tensors.layer(layer, x))
            return
    for axis, change in changes.items():
        M, shift = _matrix(mode, how, change)
        if mode == "nearest" and not shift.any():
            x = entries_of(r, x, axis, M.argmax(axis=0).tolist())
            continue
        order = [*(i for i in range(len(x.axes)) if i != axis), axis]
        y = take_matmul(r, x._replace(axes=tuple(x.axes[i] for i in order)), M, learned=False)
        y = arithmetic(r, "add", y, shift) if shift.any() else y
        x = y._replace(axes=tuple(y.axes[order.index(i)] for i in range(len(order))))
    r.put(op, x)


def _changes(r: Reader, op: Operator, sizes: Sequence[int]) -> dict[int, _Change]:
    """What happens along each axis that changes."""
    chosen: list[int] | None = op.option("axes")
    axes = [axis % len(sizes) for axis in chosen or range(len(sizes))]
    old, scales = [sizes[axis] for axis in axes], r.setting(op, "scales")
    wanted, roi = (r.setting(op, name) for name in ("sizes", "roi"))
    if scales is not None and np.size(scales):
        factors = [decimal(s) for s in scales]
        new = [math.floor(n * s) for n, s in zip(old, factors, strict=True)]
    else:
        new = [int(m) for m in np.ravel(wanted)]
        factors = [m / n for n, m in zip(old, new, strict=True)]
        policy = op.option("keep_aspect_ratio_policy")
        if policy not in (None, "stretch"):
            factors = [(min if policy == "not_larger" else max)(factors)] * len(old)
            new = [math.floor(n * factors[0] + 0.5) for n in old]
    crops = op.option("coordinate_transformation_mode") == "tf_crop_and_resize"
    found = {}
    for i, axis in enumerate(axes):
        part = (float(roi[i]), float(roi[len(axes) + i])) if crops and roi is not None else (0.0, 1.0)
        if new[i] != old[i] or factors[i] != 1 or part != (0.0, 1.0):
            found[axis] = _Change(old[i], new[i], factors[i], part)
    return found


def _known(mode: str, coordinates: str, changes: dict[int, _Change], rank: int) -> UpSample2D | None:
    """The layer that makes images larger by whole factors."""
    whole = all(c.m == c.n * c.factor and c.factor >= 1 and c.m % c.n == 0 for c in changes.values())
    if rank != 4 or not changes or min(changes) < 2 or not whole:
        return None
    grown = changes[2].m // changes[2].n if 2 in changes else 1, changes[3].m // changes[3].n if 3 in changes else 1
    if mode == "nearest":
        return UpSample2D(grown)
    return UpSample2D(grown, "bilinear") if mode == "linear" and coordinates in CENTRES else None


def _repeats(mode: str, how: dict[str, Any], changes: dict[int, _Change]) -> bool:
    """Whether each pixel is repeated."""
    return all(
        np.array_equal(_matrix(mode, how, c)[0].argmax(axis=0), np.arange(c.m) // (c.m // c.n))
        for c in changes.values()
    )


def _matrix(mode: str, how: dict[str, Any], change: _Change) -> tuple[Array, Array]:
    """M (n, m) and shift (m,) such that pixels x (..., n) become x M + shift."""
    n, m, factor, part = change
    if how["coordinate_transformation_mode"] in CORNERS and m != n * factor:
        raise InvalidValueError(
            f"it resizes {n} pixels by {factor}, on whose corners runtimes do not agree. Export sizes?"
        )
    if n * max(n, m) > ENTRIES:
        raise InvalidValueError(f"it resizes {n} pixels to {m}; known are matrices of up to {ENTRIES} entries")
    onnx = library()
    options = {name: value for name, value in how.items() if value is not None}
    by_size = m / n == factor  # otherwise the factor must be said itself
    names = ["x", "roi", "", "to"] if by_size else ["x", "roi", "to"]
    node = onnx.helper.make_node("Resize", names, ["y"], mode=mode, **options)
    given = {"roi": np.array([0, part[0], 1, part[1]], np.float32)}
    given["to"] = np.array([n, m], np.int64) if by_size else np.array([1, factor])
    M, shift = (
        computed(node, {"x": x, **given}, ["y"], 19)[0] for x in np.stack([np.eye(n), 0 * np.eye(n)]).astype("f4")
    )
    return M - shift, shift[0]


RESIZES: dict[str, Taker] = {"Resize": _resize, "Upsample": _resize}
