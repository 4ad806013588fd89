"""Opening what the user passes as data, so that only a table, files or a Spark DataFrame remain."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, NamedTuple

from sparkdl.api.array_pairs import FEATURES, convert_unlabeled_array, is_array_pair
from sparkdl.api.autoconfig.choice import FIT_ON_FRAME, FIT_ON_MATRIX, FIT_ON_PATH, Door
from sparkdl.api.frames import convert_frame, is_instance, is_rdd
from sparkdl.api.sources import is_spark_frame
from sparkdl.data import DataSpec
from sparkdl.data.io.files import list_data_files, lists_image_folder, open_file_dataset
from sparkdl.data.io.in_memory import to_arrow_table
from sparkdl.errors import DataError


class OpenedRows(NamedTuple):
    """The data of a call of `fit`.

    Attributes:
        data: What the fit reads, which is the user's data or its conversion.
        rows: The same as a Spark DataFrame, an Arrow table or a `FileDataset`.
        features: The features that the user has listed or that the data implies, if any.
        door: The defaults for this form of data.
        path: The path of files.
    """

    data: Any
    rows: Any
    features: Sequence[str]
    door: Door
    path: str = ""


def open_rows(data: Any, draft: DataSpec, features: Sequence[str], excluded: Sequence[str]) -> OpenedRows:
    """Open a path, a frame, an RDD or arrays. `draft` names the label, and the columns of arrays."""
    labels = draft.label_columns
    if isinstance(data, str | os.PathLike):
        files = open_file_dataset(data, expected_columns=labels, text_columns=draft.text)
        return OpenedRows(data, files, features, FIT_ON_PATH, os.fspath(data))
    door = FIT_ON_MATRIX if is_array_pair(data) else FIT_ON_FRAME
    if is_rdd(data) and not features:
        from sparkdl.api._rdds import convert_rdd

        data = convert_rdd(data, draft, all_except=excluded)
    data = convert_frame(convert_unlabeled_array(data, draft), draft)
    if is_spark_frame(data):
        vectors = {name for name, kind in data.dtypes if kind == "vector"} - {*excluded, *labels}
        if FEATURES in vectors:  # in Spark ML, the other columns are inputs of its stages
            features = features or [FEATURES]
        is_matrix = vectors and vectors.issuperset(features)
        return OpenedRows(data, data, features, FIT_ON_MATRIX if is_matrix else door)
    rows = data
    if is_instance(data, "pandas", "DataFrame"):  # an excluded column may be one that Arrow cannot convert
        rows = data.assign(**{name: None for name in excluded if name in data and name not in labels})
    return OpenedRows(data, to_arrow_table(rows, [*features, *labels, *excluded] if features else ()), features, door)


def is_image_folder(path: Any) -> bool:
    """Return whether a local folder holds image files instead of a table."""
    try:
        is_folder = isinstance(path, str | os.PathLike) and os.path.isdir(path)
        return is_folder and lists_image_folder(list_data_files(os.fspath(path), None))
    except DataError:  # reading the data reports it
        return False
