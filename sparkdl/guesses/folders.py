"""The layout of a folder of images or text files that is passed as the data."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from sparkdl.data import DataFiles
from sparkdl.errors import DataError
from sparkdl.read.layouts.folders import FolderContents, describe_folder

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


def open_folder(
    data: str | os.PathLike[str], labels: Sequence[str], spark: SparkSession | None = None, *, is_required: bool
) -> FolderContents | None:
    """Return the layout of a folder of images or text files, or None for any other path.

    The label columns in `labels` decide between classes and masks. If `spark` is given, Spark lists the folder.

    Raises:
        DataError: If `is_required` is true and the folder has no usable layout.
    """
    if isinstance(data, DataFiles) and data.format:
        return None
    path = os.fspath(data)
    if spark is not None:
        from sparkdl.read.spark.hadoop_fs import to_spark_url

        path = to_spark_url(path, spark)
    try:
        return describe_folder(path, spark, label=next(iter(labels), None))
    except DataError:
        if is_required:
            raise
        return None  # the task may need no labels, and otherwise the reader reports the same


def select_split(data: Any, path: str | None) -> Any:
    """Return the dataset for the split folder `path`, keeping any reader options of `data`. None stays None."""
    return replace(data, path=path) if path and isinstance(data, DataFiles) else path
