"""A pandas column that keeps the histories in Arrow, because a dict for each event takes ten times the memory."""

from __future__ import annotations

import pandas as pd


class HistoryDtype(pd.ArrowDtype):  # type: ignore[misc]
    """The pandas dtype of a column of event histories: an `ArrowDtype` that prints as "object".

    Parquet and Arrow files record a dtype as text, and pandas cannot read back the name of a nested Arrow type.
    """

    def __str__(self) -> str:
        return "object"

    @classmethod
    def construct_array_type(cls) -> type[HistoryArray]:
        return HistoryArray


class HistoryArray(pd.arrays.ArrowExtensionArray):  # type: ignore[misc]
    """An Arrow-backed pandas array of event histories. Each cell reads as a list of dicts."""

    @property
    def dtype(self) -> HistoryDtype:
        return HistoryDtype(super().dtype.pyarrow_dtype)
