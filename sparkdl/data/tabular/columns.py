"""Determine the encoding, value type and storage dtype of each tabular feature column."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np
import pyarrow as pa

from sparkdl.data.io.arrow import (
    fits_int64,
    get_logical_type,
    is_binary_type,
    is_list,
    is_ml_vector_type,
    is_number,
    is_spark_image_type,
    is_text,
)
from sparkdl.data.tabular.column_types import (
    Categories,
    Category,
    Image,
    Kind,
    Number,
    SparseVector,
    Text,
    Time,
    infer_column_kind,
)
from sparkdl.data.tabular.column_types import Sequence as Steps
from sparkdl.errors import DataError

__all__ = ["ColumnSource", "TableColumn", "align_column_types", "build_record_dtype", "resolve_column_encoding"]

ColumnSource = Literal["text", "whole", "number", "time", "date", "image", "nothing"]


@dataclass(frozen=True)
class TableColumn:
    """The name, encoding and value type of one tabular feature column.

    The encoding alone determines how values are stored, whatever their Arrow type in the input.

    Attributes:
        name: Column name.
        kind: How the column is encoded for the network.
        source: Logical type of its values. "whole" means integers; "nothing" means that all values must be missing.
        arrow_type: Physical type in the current data. It is not stored with a model.
    """

    name: str
    kind: Kind
    source: ColumnSource
    arrow_type: pa.DataType = field(default=pa.null(), compare=False, repr=False, kw_only=True)

    @property
    def is_variable_length(self) -> bool:
        """Whether the column holds text, images or sparse vectors, whose stored size varies from row to row."""
        return isinstance(self.kind, Text | Image | SparseVector)

    @property
    def dtype(self) -> str:
        """NumPy dtype in which the column is stored: uint64 category hashes, int64 microseconds or float64 numbers."""
        if self.is_variable_length:
            return "(3,)u8"
        kind = self.kind
        element = "u8" if isinstance(kind, Category) else "i8" if isinstance(kind, Time) else "f8"
        return f"({kind.length},){element}" if isinstance(kind, Categories | Steps) else element


def resolve_column_encoding(
    name: str, arrow_type: pa.DataType, declared: Kind | None, default_number_encoding: Number | None
) -> TableColumn:
    """Determine a feature column's encoding from the user's declaration, or else from its Arrow type.

    Raise DataError if the declared encoding does not support the Arrow type.
    """
    arrow_type = get_logical_type(arrow_type)
    chosen = declared or infer_column_kind(name, arrow_type)
    if declared is None and default_number_encoding is not None and isinstance(chosen, Number):
        chosen = default_number_encoding
    if isinstance(chosen, Time) and pa.types.is_timestamp(arrow_type) and arrow_type.tz is not None:
        chosen = replace(chosen, zone=chosen.zone or arrow_type.tz)
    if isinstance(chosen, Text | Image | SparseVector):
        return TableColumn(
            name, chosen, _infer_text_image_or_vector_type(name, arrow_type, chosen), arrow_type=arrow_type
        )
    needs_list = isinstance(chosen, Categories | Steps)
    if isinstance(chosen, Categories | Steps) and not chosen.length:
        raise DataError(f"column {name!r} needs a maximum list length. Set it in data.columns, as in length=50.")
    # pandas gives a column without any value the type float64, whatever it usually holds.
    if pa.types.is_null(arrow_type) or (pa.types.is_floating(arrow_type) and (needs_list or isinstance(chosen, Time))):
        return TableColumn(name, chosen, "nothing")
    if needs_list != is_list(arrow_type):
        expected = "a column of lists" if needs_list else "one value per row"
        raise DataError(
            f'column {name!r} has type {arrow_type}, but kind "{type(chosen).__name__.lower()}" needs {expected}. '
            "Convert the column, or change its kind in data.columns."
        )
    return TableColumn(
        name,
        chosen,
        _infer_logical_value_type(name, arrow_type.value_type if needs_list else arrow_type, chosen),
        arrow_type=arrow_type,
    )


def align_column_types(
    training_columns: Sequence[TableColumn],
    new_columns: Sequence[TableColumn],
    training_phrase: str,
    *,
    digit_strings: Collection[str] = (),
) -> tuple[TableColumn, ...]:
    """Adjust the columns of new data so that categorical values are read with the types they had in training.

    Args:
        training_columns: Columns of the training data.
        new_columns: The same columns in other data.
        training_phrase: Phrase for messages, such as "the model was trained on".
        digit_strings: Columns that held strings in training but may now hold integers, because no training value had an
            ambiguous spelling such as "07".

    Raises:
        DataError: If integers replace other strings, or dates replace timestamps whose time of day is a feature.
    """
    matched = []
    for a, b in zip(training_columns, new_columns, strict=True):
        source = b.source
        if isinstance(a.kind, Category) and {a.source, b.source} == {"text", "whole"}:
            if a.source == "whole" or a.name in digit_strings:
                source = a.source
            elif pa.types.is_floating(b.arrow_type):
                source = "nothing"
            else:
                raise DataError(
                    f"column {b.name!r} holds whole numbers, but {training_phrase} strings, so its categories would "
                    "not match. Read the column as strings, the type that it had in training."
                )
        lost = [part for part in ("hour", "minute") if isinstance(a.kind, Time) and part in a.kind.parts]
        if lost and (a.source, b.source) == ("time", "date"):
            raise DataError(
                f"column {b.name!r} holds dates, but {training_phrase} timestamps, and the model uses their "
                f"{' and '.join(lost)}. Pass the column as timestamps."
            )
        matched.append(b if source == b.source else replace(b, source=source))
    return tuple(matched)


def build_record_dtype(columns: Iterable[TableColumn]) -> np.dtype[np.void]:
    """Return the NumPy structured dtype that stores one tabular row, with fields f0, f1, ... in column order."""
    return np.dtype([(f"f{i}", column.dtype) for i, column in enumerate(columns)])


def _infer_logical_value_type(name: str, arrow_type: pa.DataType, kind: Kind) -> ColumnSource:
    if pa.types.is_null(arrow_type):
        return "nothing"
    if isinstance(kind, Time):
        if pa.types.is_timestamp(arrow_type) or pa.types.is_date(arrow_type) or is_text(arrow_type):
            return "date" if pa.types.is_date(arrow_type) else "time"
        raise DataError(
            f"column {name!r} has type {arrow_type}, not a time. Convert it to dates, timestamps or ISO 8601 strings, "
            "for example with Spark's to_timestamp or pandas.to_datetime."
        )
    if is_text(arrow_type):
        return "text"
    if is_list(arrow_type):
        raise DataError(f"column {name!r} holds lists of lists, which tabular models do not support. Flatten them.")
    if not is_number(arrow_type):
        expected = "strings, integers or booleans" if isinstance(kind, Category) else "numbers"
        raise DataError(f"column {name!r} has type {arrow_type}, but must hold {expected}. Convert it first.")
    if not isinstance(kind, Category):
        return "number"
    # Types that can exceed int64 are compared by their decimal digits.
    return "whole" if fits_int64(arrow_type) or pa.types.is_floating(arrow_type) else "text"


def _infer_text_image_or_vector_type(
    name: str, arrow_type: pa.DataType, kind: Text | Image | SparseVector
) -> ColumnSource:
    if pa.types.is_null(arrow_type) or pa.types.is_floating(arrow_type):  # pandas types an empty column as float64
        return "nothing"
    if isinstance(kind, Text) and (is_text(arrow_type) or fits_int64(arrow_type)):
        return "text"
    if isinstance(kind, Image) and (is_binary_type(arrow_type) or is_spark_image_type(arrow_type)):
        return "image"
    if isinstance(kind, SparseVector) and (
        is_ml_vector_type(arrow_type) or (is_list(arrow_type) and is_number(arrow_type.value_type))
    ):
        return "number"
    expected = {Text: "strings", Image: "image files as bytes, or Spark image structs", SparseVector: "vectors"}
    raise DataError(f"column {name!r} has type {arrow_type}, but must hold {expected[type(kind)]}. Convert it first.")
