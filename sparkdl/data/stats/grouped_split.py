"""Correction of a validation split that puts all keys on one side, which is likely when there are few keys."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError

__all__ = ["check_grouped_split", "write_with_validation"]

log = logging.getLogger(__name__)

T = TypeVar("T")
MARGIN = 1e-15  # covers the rounding of 64-bit positions to floats


class OneSidedSplitError(DataError):
    """All keys fell on one side of the split. The validation fraction `fraction` moves one key to the other side."""

    fraction: float


def check_grouped_split(spec: DataSpec, extent: tuple[float, float]) -> None:
    """Raise DataError if several keys all fall on one side. `extent` is their lowest and highest split position."""
    low, high = extent
    if spec.defaults_version == 1 or low >= high or low < spec.valid_fraction <= high:
        return
    side, fraction = ("validation", low + MARGIN) if spec.valid_fraction <= low else ("training", high - MARGIN)
    error = OneSidedSplitError(f"data.valid_fraction = {spec.valid_fraction} leaves no value of data.key for {side}.")
    error.fraction = fraction
    raise error


def write_with_validation(write: Callable[[DataSpec], T], spec: DataSpec) -> T:
    """Write shards with `write(spec)`. If that leaves one side of a grouped split empty, repeat with one key moved."""
    try:
        return write(spec)
    except OneSidedSplitError as e:
        log.warning("%s Reading the data again to move one there; data.valid_column lets you choose which.", e)
        fraction = e.fraction
    return write(replace(spec, valid_fraction=fraction))
