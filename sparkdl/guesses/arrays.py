"""Inference of the input shape, the image decoding and the padding for a single feature column."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

import pyarrow as pa

from sparkdl._base.limits import MAX_LIST_LENGTH
from sparkdl._base.logs import inform
from sparkdl._base.typing import Shape
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.data import Categories, DataInfo, Words
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.guesses.kinds import LONG_ROW_RATIO, SHORT_LIST, holds_history
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.nn.zoo.families import SEQUENCE_NETWORKS, get_image_side
from sparkdl.read.io.arrow import get_logical_type, is_number, is_text

log = logging.getLogger(__name__)

MAX_WORDS = 1024  # that are read of a text by default

Measure = Callable[[], tuple[int, int]]  # returns the minimum and maximum length of the lists in all rows


def describe_lists(
    spec: DataSpec,
    dtype: pa.DataType,
    profile: Callable[[], ColumnProfile],
    measure: Measure,
    known: DataInfo | None,
    network: str | None,
    reads_tokens: bool,
) -> DataSpec | None:
    """Return `spec` with the input shape and padding of its single feature, or None if that may hold image files.

    `profile` and `measure` are called only if the column's type `dtype` leaves a choice. `known` describes the training
    data of a stored model, and `network` is a name in the model zoo. `reads_tokens` is true if a sequence network has
    its own vocabulary and takes token ids unchanged. Otherwise the network gets a learned vocabulary for tokens and
    words, and reads any other flat list as one number per time step.
    """
    kind = get_logical_type(dtype)
    depth, element = unnest(kind)
    side = get_image_side(network)
    takes_sequences = network in SEQUENCE_NETWORKS
    is_open = takes_sequences and not reads_tokens and known is None and spec.shape is None
    if is_open and is_text(kind):
        longest = max(profile().longest_text, 2)
        return replace(spec, columns={spec.features[0]: Words(length=min(1 << (longest - 1).bit_length(), MAX_WORDS))})
    if is_open and depth == 1 and (lists := (column := profile()).lists) and lists.is_discrete and not lists.is_signal:
        longest = max(_measure_lengths(measure, column)[1], 2)
        keeps_last = holds_history(column.name, lists, get_label_kind(spec).task is not None)
        items = Categories(length=longest, padding=lists.padding, keeps_last=keeps_last)
        return replace(spec, columns={spec.features[0]: items})
    if not depth:
        return None
    if not is_number(element) or spec.image != "none":
        return spec
    if known is not None and known.spec.pad:
        spec = replace(spec, pad=True)
    if spec.shape is not None:
        return spec
    if isinstance(dtype, pa.FixedShapeTensorType) and (side or takes_sequences):
        shape = tuple(dtype.shape)
    elif spec.pad or takes_sequences:
        column = profile()
        is_series = takes_sequences and not reads_tokens
        step = column.shape[1:] if depth > 1 else (1,) * is_series
        return _describe_steps(spec, measure, column, step, known)
    elif not (side and depth == 2 and (shape := profile().shape)):
        return spec
    return replace(spec, shape=(*shape, 1) if side and len(shape) == 2 else shape)


def _describe_steps(
    spec: DataSpec, measure: Measure, column: ColumnProfile, step: Shape, known: DataInfo | None
) -> DataSpec:
    """Pad lists to the longest one if their lengths differ. `step` is the shape of one element."""
    shortest, longest = _measure_lengths(measure, column)
    if not longest:
        return spec
    if shortest == longest and not spec.pad:
        return replace(spec, shape=(longest, *step))
    if known is not None:
        longest = max(longest, known.shape[0])
    log.info("column %r holds lists of varying length, which are padded to %d steps", column.name, longest)
    return replace(spec, shape=(longest, *step), pad=True)


def _measure_lengths(measure: Measure, column: ColumnProfile) -> tuple[int, int]:
    """Return the minimum and maximum length of the lists in a column.

    If the longest list is an outlier, log a warning, or raise DataError if it also exceeds `MAX_LIST_LENGTH`.
    """
    shortest, longest = measure()
    usual = column.lists.usual if column.lists else longest
    if longest > max(LONG_ROW_RATIO * usual, SHORT_LIST):
        finding = f"column {column.name!r} has a list of {longest:,} steps, while most have up to {usual:,}"
        remedy = "Remove or split such rows, or set a length in data.shape and data.pad = true to keep their last steps"
        if longest > MAX_LIST_LENGTH:
            raise DataError(f"Lists are padded to at most {MAX_LIST_LENGTH:,} steps, but {finding}. {remedy}.")
        inform(log, "%s. Every row takes the disk space and the memory of the longest. %s", finding, remedy)
    return shortest, longest
