"""How the inputs and the outputs of a graph share one array each.

Values of fixed shapes are flattened and concatenated. An input of varying length takes one column, whose cells hold
the bytes of its float64 elements. If an output varies in length, the outputs form an array (N, T, ...), in which those
of a fixed shape are repeated at each position.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.operators.program import Argument

PASS_VALUES = 1 << 24  # activations in one inference pass over lists
PAIR_VALUES = 16  # for each pair of positions, as in the scores of the attention heads


def count_columns(argument: Argument) -> int:
    """Return the number of columns that an input takes."""
    return math.prod(argument.shape) if argument.varying_axis is None else 1


def split_inputs(arguments: Sequence[Argument], x: Any) -> list[Any]:
    """Split x (N, ...) into the inputs. Those that share a length are padded to their longest row."""
    flat = x.reshape(len(x), math.prod(x.shape[1:]))
    parts = []
    lengths: dict[str, int] = {}
    start = 0
    for argument in arguments:
        stop = start + count_columns(argument)
        parts.append(flat if len(arguments) == 1 else flat[:, start:stop])
        start = stop
        if argument.varying_axis is not None:
            longest = int(measure_cells(argument, parts[-1][:, 0]).max(initial=argument.min_length))
            lengths[argument.length_of] = max(longest, lengths.get(argument.length_of, 0))
    return [
        part.reshape(len(x), *a.shape) if a.varying_axis is None else _pad_cells(a, part[:, 0], lengths[a.length_of])
        for a, part in zip(arguments, parts, strict=True)
    ]


def measure_cells(argument: Argument, cells: Array) -> Array:
    """Return the length (N,) of each row of an input of varying length."""
    return np.fromiter(map(len, cells), np.intp, len(cells)) // (8 * math.prod(argument.shape[1:]))


def count_list_bytes(x: Array) -> list[int]:
    """Return the size of the lists of varying length in each row of x (N, width)."""
    return [sum(len(cell) for cell in row if isinstance(cell, bytes)) for row in x]


def group_rows(x: Array) -> list[list[int]]:
    """Group the indices of the rows of x (N, width) by the lengths of their lists."""
    groups: dict[tuple[int, ...], list[int]] = {}
    for i, row in enumerate(x):
        groups.setdefault(tuple(len(cell) for cell in row if isinstance(cell, bytes)), []).append(i)
    return list(groups.values())


def divide_rows(
    arguments: Sequence[Argument],
    x: Array,
    rows: list[int],
    activations: int,
    *,
    has_pairs: bool,
    max_values: int | None = None,
) -> list[list[int]]:
    """Split the row indices `rows` of x (N, width) into inference batches whose memory is bounded for any list length.

    `activations` is the number of activation values per row at the typical list length. `has_pairs` adds a term that is
    quadratic in the list length, as for attention. `max_values` replaces `PASS_VALUES`.
    """
    size = 1
    start = 0
    for argument in arguments:
        if argument.varying_axis is not None:
            longest = int(measure_cells(argument, x[rows, start]).max(initial=1))
            size = max(size, activations * longest // max(argument.shape[0], 1) + has_pairs * PAIR_VALUES * longest**2)
        start += count_columns(argument)
    step = max(1, (max_values or PASS_VALUES) // size)
    return [rows[first : first + step] for first in range(0, len(rows), step)]


def _pad_cells(argument: Argument, cells: Array, length: int) -> Array:
    if argument.max_length is not None and length > argument.max_length:
        raise InvalidValueError(
            f"The input {argument.name!r} takes lists of at most {argument.max_length} elements; got {length}. "
            "Truncate the lists."
        )
    padded = np.full((len(cells), length, *argument.shape[1:]), argument.padding, np.float64)
    if len(cells):
        is_filled = np.arange(length) < measure_cells(argument, cells)[:, None]
        padded[is_filled] = np.frombuffer(b"".join(cells)).reshape(-1, *argument.shape[1:])
    return padded


def infer_joined_shape(arguments: Sequence[Argument]) -> Shape:
    """Return the shape of one row of `join_outputs`, with the typical length for a varying one."""
    lengths = [y.shape[y.varying_axis] for y in arguments if y.varying_axis is not None][:1]
    shapes = [_drop_varying_axis(y) for y in arguments]
    return (*lengths, *(shapes[0] if len(shapes) == 1 else [sum(map(math.prod, shapes))])) or (1,)


def join_outputs(arguments: Sequence[Argument], values: Sequence[Any], xp: Any = np) -> Any:
    """Combine the outputs (N, ...) into one array of the library `xp`."""
    rows = len(values[0])
    pairs = list(zip(arguments, values, strict=True))
    lengths = [value.shape[y.varying_axis + 1] for y, value in pairs if y.varying_axis is not None][:1]
    parts = []
    for y, value in pairs:
        if y.varying_axis:
            value = xp.moveaxis(value, y.varying_axis + 1, 1)
        elif y.varying_axis is None and lengths:
            value = xp.broadcast_to(value[:, None], (rows, *lengths, *y.shape))
        parts.append(value)
    if len(parts) == 1:
        return parts[0] if lengths else parts[0].reshape(rows, *arguments[0].shape or (1,))
    widths = (math.prod(_drop_varying_axis(y)) for y in arguments)
    return xp.concatenate([part.reshape(rows, *lengths, n) for part, n in zip(parts, widths, strict=True)], axis=-1)


def split_outputs(arguments: Sequence[Argument], z: Any, xp: Any = np) -> list[Any]:
    """Invert `join_outputs`."""
    leading = z.shape[: 1 + any(y.varying_axis is not None for y in arguments)]
    flat = z.reshape(*leading, math.prod(z.shape[len(leading) :]))
    values = []
    start = 0
    for y in arguments:
        shape = _drop_varying_axis(y)
        stop = start + math.prod(shape)
        value = (flat if len(arguments) == 1 else flat[..., start:stop]).reshape(*leading, *shape)
        start = stop
        if y.varying_axis:
            value = xp.moveaxis(value, 1, y.varying_axis + 1)
        values.append(value[:, 0] if y.varying_axis is None and len(leading) > 1 else value)
    return values


def _drop_varying_axis(argument: Argument) -> Shape:
    return tuple(n for axis, n in enumerate(argument.shape) if axis != argument.varying_axis)
