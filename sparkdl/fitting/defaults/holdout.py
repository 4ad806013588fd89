"""The default share of validation rows, and its cap on large data."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from sparkdl._base.omissions import apply_defaults
from sparkdl._base.sources import SettingSource
from sparkdl.data.spec import DataSpec

SOURCE = SettingSource("fewer validation rows on large data", __name__)
FRACTION = 0.15
MAX_ROWS = 100_000  # of validation, above which the share shrinks


def fill_validation(spec: DataSpec, has_validation_set: bool, fraction: float = FRACTION) -> DataSpec:
    """Hold out `fraction` of the rows, unless the user has chosen the validation rows."""
    if has_validation_set or spec.valid_column is not None:
        return spec
    return apply_defaults(spec, valid_fraction=fraction)


def cap_validation(spec: DataSpec, count_rows: Callable[[], int]) -> DataSpec:
    """Shrink a default validation share on large data. The share is rounded, so that a few more rows keep the split."""
    # A count misses the skipped rows and the values of `key`.
    is_countable = not spec.key and spec.handle_invalid != "skip" and spec.unlabelled is None
    if not spec.reading.caps_holdout or spec.valid_fraction != FRACTION or not is_countable:
        return spec
    share = float(f"{MAX_ROWS / max(count_rows(), 1):.2g}")
    return replace(spec, valid_fraction=min(FRACTION, share))
