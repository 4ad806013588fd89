"""Finding the lake partition and the file of an invalid row.

A fit's errors number the rows by Spark partition, which does not locate them in the lake. The rows are therefore
validated again, bisecting first the lake's partitions and then one partition's files.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl._base.credentials import redact
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.shards.pack import labeled_batch_to_arrays
from sparkdl.data.spark.statistics import collect_statistics
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowsError
from sparkdl.errors import DataError, SparkdlError
from sparkdl.read.spark.columns import prepare_arrow_transfer
from sparkdl.read.tables.scans import LakeFile
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.spark.session import get_default_parallelism

log = logging.getLogger(__name__)

POSITION = re.compile(r"partition \d+, (row \d+)")
FIRST_POSITION = re.compile(r" \(first: partition \d+, row \d+\)")
EXAMPLE = " First example: "
READ_ERRORS: tuple[type[Exception], ...] = (SparkdlError, *SPARK_ERRORS)
CHUNK_ROWS = 512  # which bounds the memory of decoded images

Files = tuple[Sequence[LakeFile], Callable[[Sequence[LakeFile]], DataFrame]]  # and the function that reads some


@contextmanager
def attribute_invalid_rows(spec: DataSpec) -> Iterator[None]:
    """Convert a DataError about a row, possibly an executor's text, to an InvalidRowsError that carries `spec`."""
    try:
        yield
    except DataError as e:
        if isinstance(e, InvalidRowsError) or not POSITION.search(str(e)):
            raise
        raise InvalidRowsError(str(e), spec=spec) from e


def locate_invalid_row(
    error: InvalidRowsError,
    partitions: Sequence[str],
    read: Callable[[Sequence[str]], DataFrame],
    open_files: Callable[[str], Files | None],
) -> DataError:
    """Return the error with its example row located in one of `partitions` and, if the source has files, in a file."""
    summary, _, example = FIRST_POSITION.sub("", str(error)).partition(EXAMPLE)
    place = "one of the run's partitions"
    try:
        assert error.spec is not None
        spec = error.spec if error.shape is None else replace(error.spec, shape=error.shape)
        if found := _search(spec, partitions, read):
            value, example = found
            place = f"partition {value}"
            if (files := open_files(value)) and (in_file := _search(spec, *files)):
                file, example = in_file
                return DataError(f"{summary}{EXAMPLE}{place}, file {redact(file.name)}, {example.partition(', ')[2]}")
    except READ_ERRORS as e:
        log.debug("The invalid row could not be found again: %s", e)
    return DataError(summary + (example and EXAMPLE + POSITION.sub(lambda _: place, example, count=1)))


def _search[Part](
    spec: DataSpec, parts: Sequence[Part], read: Callable[[Sequence[Part]], DataFrame]
) -> tuple[Part, str] | None:
    """Bisect partitions or files. Return the first one with an invalid row and its error text, or None."""
    while len(parts) > 1:
        half = len(parts) // 2
        rows = read(parts[:half])
        parts = parts[:half] if _validate(spec, rows, get_default_parallelism(rows.sparkSession)) else parts[half:]
    example = parts and _validate(spec, read(parts), tasks=1)  # one task, so that it counts all rows in order
    return (parts[0], example) if example else None


def _validate(spec: DataSpec, rows: DataFrame, tasks: int) -> str:
    selected, restore = prepare_arrow_transfer(rows, spec.required_columns)
    validate = partial(_validate_batches, spec)
    results = collect_statistics(selected, tasks, lambda batches: validate(restore(batches)), partial(max, key=len))
    return str(max(map(json.loads, results), default=""))


def _validate_batches(spec: DataSpec, batches: Iterator[pa.RecordBatch]) -> str:
    """Return the error text of the first invalid row as a JSON string, which is empty if all rows are valid."""
    start = 0
    for batch in batches:
        storage = resolve_column_storage(spec, batch.schema)
        for at in range(0, len(batch), CHUNK_ROWS):
            try:
                labeled_batch_to_arrays(batch[at : at + CHUNK_ROWS], storage, start + at)
            except DataError as e:
                return json.dumps(str(e).partition(EXAMPLE)[2])
        start += len(batch)
    return json.dumps("")
