"""The size from which a table counts as large."""

from __future__ import annotations

from sparkdl.data import DataInfo

LARGE_TABLE_ROWS = 100_000


def is_large_table(info: DataInfo) -> bool:
    """Return whether the target statistics are chosen among all categories, times and their combinations."""
    return info.train_rows > LARGE_TABLE_ROWS
