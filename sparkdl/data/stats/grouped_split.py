"""Repair a grouped split that leaves the training or validation set empty, as can happen with few groups."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

from sparkdl._base.logs import inform
from sparkdl.data.corrections import Corrections, RereadError
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError

log = logging.getLogger(__name__)

MAX_REREADS = 4
MARGIN = 1e-15  # covers the rounding of 64-bit positions to floats


class OneSidedSplitError(DataError):
    """A grouped split put all groups in the training set, or all in the validation set.

    `fraction` is an adjusted validation fraction that moves one group to the empty set.
    """

    fraction: float


def check_grouped_split(spec: DataSpec, key_hash_range: tuple[float, float]) -> None:
    """Raise DataError if a split by group key puts all groups in the training set or all in the validation set.

    Each key is hashed to [0, 1], and groups below the validation fraction go to validation. `key_hash_range` is the
    (minimum, maximum) of these hashes. Data with only one group is accepted.
    """
    low, high = key_hash_range
    share = spec.resolved_valid_fraction
    if not spec.reading.checks_grouped_split or low >= high or low < share <= high:
        return
    side, fraction = ("validation", low + MARGIN) if share <= low else ("training", high - MARGIN)
    error = OneSidedSplitError(f"data.valid_fraction = {share} leaves no value of data.key for {side}.")
    error.fraction = fraction
    raise error


def write_with_nonempty_splits[T](write: Callable[..., T], spec: DataSpec, corrections: Corrections) -> T:
    """Write shards by calling `write(spec, _corrections=...)`, and again if the labels or the split need correcting.

    That happens at most once for each cause: labels that are missing-value markers or numbers in an unexpected format,
    equal rows on the wrong sides, a grouped split with an empty side, and classes or tags on one side only.
    """
    for _ in range(MAX_REREADS):
        try:
            return write(spec, _corrections=corrections)
        except RereadError as e:
            corrections = e.corrections
        except OneSidedSplitError as e:
            inform(log, "%s Reading the data again to move one there; data.valid_column lets you choose which.", e)
            spec = replace(spec, valid_fraction=e.fraction)
    return write(spec, _corrections=corrections)
