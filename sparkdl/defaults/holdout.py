"""The default share of validation rows, and its cap on large data."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from sparkdl.data.spec import DataSpec
from sparkdl.defaults.omissions import apply_defaults
from sparkdl.defaults.sources import SettingSource
from sparkdl.defaults.versions import VersionTable

SOURCE = SettingSource("fewer validation rows on large data", __name__)


class Holdout(NamedTuple):
    """The default share of validation rows, and the number of rows above which that share shrinks."""

    fraction: float = 0.15
    max_rows: int | None = None


HOLDOUT = VersionTable(Holdout(), {7: {"max_rows": 100_000}})


def fill_validation(spec: DataSpec, has_validation_set: bool, fraction: float | None = None) -> DataSpec:
    """Hold out `fraction` of the rows, or the default share, unless the user has chosen the validation rows."""
    if has_validation_set or spec.valid_column is not None:
        return spec
    if fraction is None:
        fraction = HOLDOUT.select_requested(spec).fraction
    return apply_defaults(spec, valid_fraction=fraction)


def cap_validation(spec: DataSpec, count_rows: Callable[[], int]) -> DataSpec:
    """Shrink a default validation share on large data. The share is rounded, so that a few more rows keep the split."""
    holdout = HOLDOUT.select(spec)
    # A count misses the skipped rows and the values of `key`.
    is_countable = not spec.key and spec.handle_invalid != "skip" and spec.unlabelled is None
    if holdout.max_rows is None or spec.valid_fraction != holdout.fraction or not is_countable:
        return spec
    share = float(f"{holdout.max_rows / max(count_rows(), 1):.2g}")
    return replace(spec, valid_fraction=min(spec.valid_fraction, share))
