"""How each column of a table is taken: its kind, how its values come, and how they are stored in a row's record."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import pyarrow as pa

from sparkdl.data.io.arrow import is_list, is_number, is_text, is_whole, plain
from sparkdl.data.tabular.column_types import Categories, Category, Kind, Number, Time, infer
from sparkdl.data.tabular.column_types import Sequence as Steps
from sparkdl.errors import DataError

__all__ = ["ColumnSource", "TableColumn", "check_sources", "column_of", "record_type"]

ColumnSource = Literal["text", "whole", "number", "time", "date", "nothing"]


@dataclass(frozen=True)
class TableColumn:
    """A column: what it is to the network, and how its values come. "nothing" has nulls alone, of no type.

    How a value is stored follows from the kind alone, so that tables whose types differ give the same records.
    """

    name: str
    kind: Kind
    source: ColumnSource

    @property
    def dtype(self) -> str:
        """Of a value as stored: codes of categories, microseconds of times, numbers."""
        kind: Any = self.kind
        one = "u8" if isinstance(kind, Category) else "i8" if isinstance(kind, Time) else "f8"
        return f"({kind.length},){one}" if isinstance(kind, Categories | Steps) else one


def column_of(name: str, kind: pa.DataType, declared: Kind | None, numbers: Number | None) -> TableColumn:
    """How a column of this type is taken: as declared, else as its type suggests. Errors: DataError."""
    kind = plain(kind)
    chosen = declared or infer(name, kind)
    if declared is None and numbers is not None and isinstance(chosen, Number):
        chosen = numbers
    if isinstance(chosen, Time) and pa.types.is_timestamp(kind) and kind.tz is not None:
        chosen = replace(chosen, zone=chosen.zone or kind.tz)
    listed = isinstance(chosen, Categories | Steps)
    if isinstance(chosen, Categories | Steps) and not chosen.length:
        raise DataError(f"column {name!r}: say in data.columns how long its lists may be, as in length = 50.")
    if pa.types.is_null(kind):
        return TableColumn(name, chosen, "nothing")
    if listed != is_list(kind):
        what = "a column of lists" if listed else "one value a row"
        raise DataError(f"column {name!r} has type {kind}, but {_named(chosen)} needs {what}.")
    return TableColumn(name, chosen, _source(name, plain(kind.value_type) if listed else kind, chosen))


def check_sources(old: Sequence[TableColumn], new: Sequence[TableColumn], then: str) -> None:
    """Refuse categories of another type than in the old columns, for they would all be unseen ones, and dates in the
    place of times whose hour counts.

    then: what held these, as in "the training data hold". Errors: DataError.
    """
    held = {"text": "strings", "whole": "whole numbers"}
    for a, b in zip(old, new, strict=True):
        if isinstance(a.kind, Category) and {a.source, b.source} == held.keys():
            raise DataError(
                f"column {b.name!r} holds {held[b.source]}, but {then} {held[a.source]}, and these are other "
                "categories. Convert the column to the type that it had."
            )
        lost = [part for part in ("hour", "minute") if isinstance(a.kind, Time) and part in a.kind.parts]
        if lost and (a.source, b.source) == ("time", "date"):
            raise DataError(
                f"column {b.name!r} holds dates, but {then} times, by their {' and '.join(lost)}, too, which a date "
                "has not. Give the column as timestamps."
            )


def record_type(columns: Iterable[TableColumn]) -> np.dtype[np.void]:
    """The type of a row's record; its fields are f0, f1, ..., in the order of the columns."""
    return np.dtype([(f"f{i}", column.dtype) for i, column in enumerate(columns)])


def _source(name: str, element: pa.DataType, kind: Kind) -> ColumnSource:
    if isinstance(kind, Time):
        if pa.types.is_timestamp(element) or pa.types.is_date(element):
            return "date" if pa.types.is_date(element) else "time"
        raise DataError(
            f"column {name!r} has type {element}, not a time. Convert it first, as with to_timestamp in Spark or "
            "pandas.to_datetime."
        )
    if is_text(element):
        return "text"
    if is_list(element):
        raise DataError(f"column {name!r} holds lists of lists, of which no feature is made. Flatten them first.")
    if not is_number(element):
        what = "categories are strings, whole numbers or booleans" if isinstance(kind, Category) else "it is no number"
        raise DataError(f"column {name!r} has type {element}, but {what}. Convert it first.")
    if not isinstance(kind, Category):
        return "number"
    # What int64 may not hold, and Spark reads as a decimal, counts by its digits.
    return "whole" if is_whole(element) or pa.types.is_floating(element) else "text"


def _named(kind: Kind) -> str:
    return f'kind = "{type(kind).__name__.lower()}"'
