"""Determine the value type and storage dtype of each tabular feature column."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from sparkdl.columns.kinds.base import TableColumn
from sparkdl.read.io.arrow import get_element_type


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
        is_boolean = pa.types.is_boolean(get_element_type(b.arrow_type))
        takes_numbers = a.name in digit_strings or (a.scale is not None and not is_boolean)
        source = a.kind.align_source(a.source, b, training_phrase, takes_numbers)
        matched.append(b if (source, a.scale) == (b.source, b.scale) else replace(b, source=source, scale=a.scale))
    return tuple(matched)


def build_record_dtype(columns: Iterable[TableColumn]) -> np.dtype[np.void]:
    """Return the NumPy structured dtype that stores one tabular row, with fields f0, f1, ... in column order."""
    return np.dtype([(f"f{i}", column.dtype) for i, column in enumerate(columns)])
