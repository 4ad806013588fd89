"""Conversion of the `data` argument of `fit` to an Arrow table, a `FileDataset` or a Spark DataFrame."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from sparkdl.api.array_pairs import FEATURES, convert_unlabeled_array, is_array_pair
from sparkdl.api.autoconfig.choice import FIT_ON_FRAME, FIT_ON_MATRIX, FIT_ON_PATH, Door
from sparkdl.api.frames import convert_frame, is_instance, is_rdd
from sparkdl.api.sources import is_spark_frame
from sparkdl.data import DataFiles, DataSpec
from sparkdl.data.conventions.word_rows import list_sentence_names
from sparkdl.data.io.files import open_file_dataset
from sparkdl.data.io.in_memory import to_arrow_table
from sparkdl.data.io.sentences import TagRequest
from sparkdl.data.layouts.folders import FolderContents, describe_folder
from sparkdl.errors import DataError

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


class OpenedRows(NamedTuple):
    """The opened `data` argument of `fit`.

    Attributes:
        data: The data to train on: the user's object, or its conversion.
        rows: `data` as a Spark DataFrame, an Arrow table or a `FileDataset`, for sampling.
        features: The features that the user has listed or that the data implies, if any.
        door: The inference defaults for this type of data.
        path: The path if the data is in files, or else "".
    """

    data: Any
    rows: Any
    features: Sequence[str]
    door: Door
    path: str = ""


def open_rows(
    data: Any, draft: DataSpec, features: Sequence[str], excluded: Sequence[str], tags: TagRequest | None = None
) -> OpenedRows:
    """Open a path, a frame, an RDD or arrays. `draft` is a provisional spec with the column names.

    `tags` is given if the label may hold word tags. A file with one word per line is then read as sentences.
    """
    labels = draft.label_columns
    if isinstance(data, str | os.PathLike):
        files = open_file_dataset(data, expected_columns=labels, text_columns=draft.text, _tags=tags)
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
        excluded = [*excluded, *list_sentence_names(data.columns if tags else ())]
    return OpenedRows(data, to_arrow_table(rows, [*features, *labels, *excluded] if features else ()), features, door)


def open_folder(
    data: Any, labels: Sequence[str], spark: SparkSession | None = None, *, is_required: bool
) -> FolderContents | None:
    """Return the layout of a folder of images or text files, or None for any other data.

    The label columns in `labels` decide between classes and masks. If `spark` is given, Spark lists the folder.

    Raises:
        DataError: If `is_required` is true and the folder has no usable layout.
    """
    if not isinstance(data, str | os.PathLike) or (isinstance(data, DataFiles) and data.format):
        return None
    path = os.fspath(data)
    if spark is not None:
        from sparkdl.data.spark.hadoop_fs import to_spark_url

        path = to_spark_url(path, spark)
    try:
        return describe_folder(path, spark, label=next(iter(labels), None))
    except DataError:
        if is_required:
            raise
        return None  # the task may need no labels, and otherwise the reader reports the same


def select_split(data: Any, path: str | None) -> Any:
    """Return `path`, a split of the folder in `data`, with any reader options of `data`."""
    return replace(data, path=path) if path and isinstance(data, DataFiles) else path
