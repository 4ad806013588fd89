"""Classification of a sampled list column as fixed-size arrays, time series or token sequences."""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.read.io.arrow import fits_int64, is_number

TOKEN_NAME = re.compile(r"(?i)(.*[_ .])?(input_?ids|token_?ids|tokens)")
MAX_VALUES = 1 << 20  # whose content is examined
USUAL_SHARE = 0.99
MIN_PADDED_LENGTHS = 3
MIN_TOKENS = 25  # distinct ones; fewer values are as well read by position
MIN_TOKEN_REPEATS = 2
MAX_SPREAD = 0.2  # deviation as a share of the range, which is 0.29 for uniform values
MIN_LEVELS = 32  # of a signal that is stored as integers
MIN_CORRELATION = 0.7  # between its neighboring steps
MIN_TURN_SHARE = 0.2  # of its steps, in each direction. Sorted ids have similar neighbors too.


class ListProfile(NamedTuple):
    """Statistics of the lengths and the elements of a sampled list column.

    Attributes:
        varies: Whether the lengths differ.
        longest: The maximum length.
        usual: The 99th percentile of the lengths.
        depth: The nesting depth of the lists.
        is_discrete: Whether the elements are integers or strings.
        is_signal: Whether integer elements look like measurements instead of ids.
        padding: The padding id, if the lists are token ids that were padded to one length.
    """

    varies: bool
    longest: int
    usual: int
    depth: int
    is_discrete: bool
    is_signal: bool = False
    padding: int | None = None


def profile_lists(name: str, lists: pa.Array) -> tuple[Literal["array", "recording", "tokens"], ListProfile]:
    """Classify a list column, and return the classification and the column's `ListProfile`.

    The classification is "tokens" for strings or ids, "recording" for numeric series of varying length, and "array" for
    other numeric lists.
    """
    lists = lists.drop_null()
    lengths = pc.list_value_length(lists).to_numpy()
    depth, element = unnest(lists.type)
    longest = int(lengths.max(initial=0))
    usual = int(np.quantile(lengths, USUAL_SHARE, method="lower")) if longest else 0
    is_discrete = not is_number(element) or fits_int64(element)
    found = ListProfile(len({*lengths}) > 1, longest, usual, depth, is_discrete)
    if not is_number(element):
        return "tokens", found
    if depth > 1 or not longest:
        return "recording" if depth == 2 and found.varies else "array", found
    lengths = lengths[: 1 + np.searchsorted(lengths.cumsum(), MAX_VALUES)]
    x = lists[: len(lengths)].flatten().cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
    x = np.nan_to_num(x, posinf=0, neginf=0)
    if found.varies:
        found = found._replace(is_signal=is_discrete and _is_signal(x, lengths))
        return "tokens" if is_discrete and not found.is_signal else "recording", found
    x = x.reshape(-1, longest)
    padding = _find_padding(x) if is_discrete else None
    if padding is not None or (is_discrete and TOKEN_NAME.fullmatch(name)):
        return "tokens", found._replace(padding=padding)
    is_signal = is_discrete and _is_signal(x.ravel(), lengths)
    return "array", found._replace(is_signal=is_signal)


def _is_signal(x: Array, lengths: Array) -> bool:
    """Return whether the concatenated lists x look like measurements: smooth, or signed and concentrated."""
    # One negative value may be padding, and hashed ids spread evenly over their range.
    if len(np.unique(x[x < 0])) > 1 and x.std() < MAX_SPREAD * np.ptp(x):
        return True
    steps = np.diff(x)[np.diff(np.repeat(np.arange(len(lengths)), lengths)) == 0]
    if len(np.unique(x)) < MIN_LEVELS or not steps.any():
        return False
    correlation = 1 - np.square(steps).sum() / (2 * len(x) * _measure_variance_within(x, lengths))
    rising = (steps[steps != 0] > 0).mean()
    return bool(correlation > MIN_CORRELATION and MIN_TURN_SHARE < rising < 1 - MIN_TURN_SHARE)


def _measure_variance_within(x: Array, lengths: Array) -> float:
    """Return the pooled within-list variance of the concatenated lists x."""
    row = np.repeat(np.arange(len(lengths)), lengths)
    means = np.bincount(row, x) / np.maximum(np.bincount(row), 1)
    return float(np.square(x - means[row]).mean())


def _find_padding(x: Array) -> int | None:
    """Return the padding id of token ids x (N, T) that are padded at either end, or None for any other integers."""
    for lists in (x, x[:, ::-1]):
        values, counts = np.unique(lists[:, -1], return_counts=True)
        padding = values[counts.argmax()]
        is_used = lists != padding
        lengths = is_used.sum(axis=1)
        is_at_end = (is_used[:, :-1] >= is_used[:, 1:]).all(axis=1).mean() >= USUAL_SHARE
        if not is_at_end or len({*lengths}) < MIN_PADDED_LENGTHS:
            continue
        tokens = lists[is_used]
        has_vocabulary = MIN_TOKENS <= len(np.unique(tokens)) <= len(tokens) / MIN_TOKEN_REPEATS
        has_levels = 2 * _measure_variance_within(tokens, lengths) < tokens.var()  # as each shop's sales do
        if has_vocabulary and not has_levels and not _is_signal(tokens, lengths):
            return int(padding)
    return None
