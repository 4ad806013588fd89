"""Conversion of the API's `data` argument to a `Source`, so that other code need not check the data's type."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.read.io.files import find_format
from sparkdl.read.source.array_pairs import LABEL, convert_unlabeled_array, is_array_pair, name_labels
from sparkdl.read.source.base import Source
from sparkdl.read.source.frames import convert_frame, is_instance, is_rdd, is_spark_frame
from sparkdl.read.source.local import LocalSource


def open_source(data: Any, spec: DataSpec | None = None) -> Source:
    """Wrap a DataFrame, an RDD, a path, arrays or another source in a `Source`. An Arrow stream is read into memory.

    Arrays and RDDs are converted only if `spec` is given, because it names their columns. The columns of a Spark
    DataFrame are renamed to the spelling in `spec`.

    Raises:
        DataError: If the data cannot be converted, is a streaming DataFrame, or belongs to a stopped session.
    """
    source = _convert(data, spec)
    return source if spec is None else source.match_columns(spec.required_columns)


def open_draft(source: Source, draft: DataSpec, all_except: Sequence[str] | None) -> Source:
    """Return a source with its arrays or RDD converted to a table, using the provisional spec `draft`.

    If `all_except` is given, every RDD column that it does not list is a candidate feature.
    """
    if is_rdd(source.data):
        from sparkdl.read.source._rdds import convert_rdd

        return open_source(convert_rdd(source.data, draft, all_except=all_except))
    return _convert(source, draft)


def _convert(data: Any, spec: DataSpec | None) -> Source:
    if isinstance(data, Source):
        return data if spec is None or data.spark is not None else _convert(data.data, spec)
    if spec is not None:
        data = convert_frame(convert_unlabeled_array(data, spec), spec)
    elif not is_rdd(data):
        data = convert_frame(data)
    if not is_spark_frame(data):
        return open_local(data)
    from sparkdl.read.source.spark import SparkSource  # local fits need no PySpark
    from sparkdl.spark.jobs import require_running_session

    require_running_session(data.sparkSession)
    if data.isStreaming:
        raise DataError(
            "Training and evaluation need a batch DataFrame; got a streaming one. Read the data with spark.read, or "
            "write the stream to a partitioned table and retrain on that table. See docs/retraining.md#streams."
        )
    return SparkSource(data, data, data.sparkSession)


def open_local(data: Any) -> LocalSource:
    """Return the source of data that needs no conversion and is not on Spark."""
    path = os.fspath(data) if isinstance(data, str | os.PathLike) else None
    return LocalSource(data, data, path=path, is_matrix=is_array_pair(data))


def reopen(source: Source, rows: Any) -> Source:
    """Return a `Source` for `rows`, a task's transformation of `source.data`. Reuse `source` if they are unchanged."""
    return source if rows is source.data else open_source(rows)


def find_file_format(source: Source) -> str | None:
    """Return the format of local files, such as "csv", or "" for other data. Return None if they cannot be listed."""
    with suppress(DataError):  # reported when the rows are read, after the other arguments are validated
        return "" if source.path is None else find_format(source.data)
    return None


def imply_label(source: Source, is_needed: bool) -> str | list[str] | None:
    """Return the label column names that the data's form implies, or None.

    A (features, labels) pair always implies them. An RDD implies "label" only if `is_needed` is set.
    """
    if source.is_matrix:
        labels = name_labels(source.data[1])
        return labels[0] if len(labels) == 1 else labels
    return LABEL if is_needed and is_rdd(source.data) else None


def is_categorical(source: Source, name: object) -> bool:
    """Return whether a column is a pandas categorical."""
    return is_instance(source.data, "pandas", "DataFrame") and str(source.data.dtypes.get(name)) == "category"


def list_spark_vectors(source: Source) -> set[str]:
    """Return the names of the columns of a Spark DataFrame that hold Spark ML vectors."""
    return set() if source.spark is None else {name for name, kind in source.data.dtypes if kind == "vector"}
