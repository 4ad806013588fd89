"""Input and output files of `sparkdl predict` and `sparkdl evaluate` on Spark."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

from pyspark.sql import Column, DataFrame, DataFrameWriter, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.cli._output import FILES, PredictionOutputOptions, pin_job, select_output_columns, write_single_file
from sparkdl.cli._text_output import FORMULA
from sparkdl.data import DataInfo
from sparkdl.data.stats.invalid_rows import POSITION
from sparkdl.errors import ConfigError, ConflictError
from sparkdl.lake.output.folders import WRITE_JOB_ID, list_marker_columns, require_earlier_predictions
from sparkdl.lake.output.partitions import overwrite_partitions, try_writer
from sparkdl.lake.output.pins import Pins
from sparkdl.lake.output.tables import TableOutput, convert_vector
from sparkdl.read.io.copies import CopyTarget, build_loss_error
from sparkdl.read.io.options import detect_format, merge_options
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.file_options import check_file_options
from sparkdl.read.spark.files import read_files
from sparkdl.read.spark.hadoop_fs import anchor_local_path, to_spark_url
from sparkdl.read.spark.location import escape_glob, locate, to_url
from sparkdl.spark.jobs import is_connect_session
from sparkdl.storage.files import Files
from sparkdl.storage.filesystems import OBJECT_SCHEMES
from sparkdl.storage.location import PART_FILE
from sparkdl.storage.outputs import replace_rows
from sparkdl.storage.pinning import pin_files
from sparkdl.tasks.registry import get_task

OWN_OPTIONS = ("escapeformulas", "byteordermark")
# By default Spark escapes quotes with a backslash and trims values, unlike RFC 4180.
STANDARD_CSV: dict[str, Any] = {
    "header": True,
    "escape": '"',
    "ignoreLeadingWhiteSpace": False,
    "ignoreTrailingWhiteSpace": False,
}
# By default Spark cuts times off after the milliseconds.
FULL_TIMES: dict[str, Any] = {
    "timestampFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSSXXXXX",
    "timestampNTZFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSS",
}


def read_with_training_schema(
    info: DataInfo,
    spark: SparkSession,
    path: str,
    file_format: str | None = None,
    options: Mapping[str, Any] | None = None,
    *,
    _copies: CopyTarget | None = None,
) -> DataFrame:
    """Read data files with the column types and parser options used in training."""
    spec, known = get_task(info).describe_input(info)
    return read_files(spark, to_spark_url(path, spark), file_format, options, spec=spec, info=known, _copies=_copies)


def write_predictions(
    scored: DataFrame,
    inputs: Sequence[str],
    output: PredictionOutputOptions,
    *,
    input_rows: DataFrame | None = None,
    in_place: bool = False,
    compute: Callable[[], DataFrame] | None = None,
    _pins: Pins | None = None,
) -> None:
    """Write predictions. Existing output is replaced only after the new output is complete.

    Vectors are written as arrays. In CSV files, nested values are written as JSON.

    Args:
        scored: Input rows with the prediction columns appended.
        inputs: Names of the input columns.
        output: Destination and format.
        input_rows: The rows before scoring. They save a second pass of the model when table partitions are replaced.
        in_place: Whether `scored` has all current rows of the output table, which may then be replaced.
        compute: Computes and returns the rows of `scored`. It may be slow, so it is called after the output is
            validated.

    Raises:
        ConfigError: If the output exists and may not be replaced, or a partition column is not part of the output.
        ConflictError: If another writer has changed what would be replaced.
    """
    if output.format.lower() in FILES:
        output = replace(output, format=output.format.lower())
    table = output._find_table(scored.sparkSession)
    with pin_job(output, table, in_place=in_place) if _pins is None else nullcontext(_pins) as pins:
        _check_output(scored, inputs, output, table, in_place)
        names = select_output_columns(scored.columns, inputs, output)
        if compute is not None:
            _try_writing(scored.limit(0), names, output, table)
            scored = compute()
        if table is None:
            if output.format == "csv" and output.partition_by:
                scored, names = _align_with_header(scored, names, output)
            _write_files(scored, names, output, pins)
        else:
            table.write(scored.select(*map(quote_column, names)), output.partition_by, input_rows, pins)


def _align_with_header(
    scored: DataFrame, names: Sequence[str], output: PredictionOutputOptions
) -> tuple[DataFrame, list[str]]:
    """Put the columns of a folder's earlier CSV files first, as null if necessary. Spark reads them by position."""
    spark = scored.sparkSession
    folder = locate(spark, output.path)
    parts = [name for name in folder.contents if PART_FILE.fullmatch(name) and detect_format([name]) == "csv"]
    options = {name.lower(): str(value) for name, value in merge_options(STANDARD_CSV, output.options).items()}
    if not parts or options["header"].lower() == "false":
        return scored, list(names)
    url = escape_glob(to_url(spark, f"{folder.path}/{parts[-1]}"))
    with translate_spark_errors():
        header = spark.read.options(**options).csv(url).columns
    own = {spelling.lower(): name for name in names for spelling in (name, re.sub(FORMULA, "'", name))}
    first = [own.get(name.lower(), name) for name in header]
    absent = {name: F.lit(None).cast("string") for name in first if name not in names}
    return scored.withColumns(absent), list(dict.fromkeys([*first, *names]))


def _try_writing(
    empty: DataFrame, names: Sequence[str], output: PredictionOutputOptions, table: TableOutput | None
) -> None:
    """Check the column types, options and permissions with an empty DataFrame, to raise errors before scoring."""
    if table is not None:
        table.check(empty.select(*map(quote_column, names)), output.partition_by)
    elif output.format in FILES:
        try_writer(_create_dataframe_writer(empty, names, output), empty.sparkSession, output.path, output.partition_by)


def _check_output(
    scored: DataFrame, inputs: Sequence[str], output: PredictionOutputOptions, table: TableOutput | None, in_place: bool
) -> None:
    """Raise ConfigError if the output may not be written."""
    spark = scored.sparkSession
    markers = list_marker_columns(scored.columns, inputs)
    keeps_input = {*inputs} <= {*select_output_columns(scored.columns, inputs, output)}
    if table is not None:
        if not (in_place and keeps_input):
            table.require_earlier_predictions(markers)
        return
    options = {name.lower(): str(value).lower() for name, value in output.options.items()}
    spark_options = {name: value for name, value in output.options.items() if name.lower() not in OWN_OPTIONS}
    check_file_options(spark, output.format, spark_options, writing=True)
    location = locate(spark, output.path)
    if output.format not in FILES and output.partition_by and location.kind not in ("missing", "empty"):
        raise ConfigError(
            f"The {output.format} writer might replace all of {location}, and not only the written partitions. "
            "Choose another output path, or write Parquet, Delta or Iceberg."
        )
    if output.format in FILES or not location.is_table:
        has_header = options.get("header") != "false"
        require_earlier_predictions(
            location, scored, markers, output.partition_by, has_header=has_header, keeps_input=keeps_input
        )


def _write_files(scored: DataFrame, names: Sequence[str], output: PredictionOutputOptions, pins: Pins) -> None:
    """Write plain files, or hand the rows to the connector of another format than Delta and Iceberg."""
    spark = scored.sparkSession
    writer = _create_dataframe_writer(scored, names, output)
    files = resolve_filesystem(output.path)
    path = anchor_local_path(to_spark_url(output.path, spark), spark)
    # An object store would copy a draft, and a client of Spark Connect may not see it.
    avoids_draft = is_connect_session(spark) or path.partition("://")[0] in OBJECT_SCHEMES

    def write_draft(draft: str) -> None:
        writer.save(draft)
        pins.verify_input()

    with translate_spark_errors():
        exists = output.format in FILES and files.exists(path)
        if output.single_file:
            writer.option("maxRecordsPerFile", 0)
            write_single_file(write_draft, files, path, pins.files)
        elif output.format not in FILES:
            writer.mode("overwrite" if output.overwrite else "error")
            write_draft(path)
        elif exists and output.partition_by and output.overwrite:
            overwrite_partitions(writer, files, path, len(output.partition_by), pins)
        elif avoids_draft and not exists:
            _write_new_folder(write_draft, files, path)
        else:
            with replace_rows(files, path, pins.files) as draft:
                write_draft(draft)


def _write_new_folder(write: Callable[[str], None], files: Files, path: str) -> None:
    """Write directly to the new folder `path`, without a temporary folder.

    On ConflictError, delete the folder and re-raise. The folder is kept if it also holds another job's files.
    """
    try:
        write(path)
    except ConflictError:
        if len({(match := WRITE_JOB_ID.search(name)) and match[0] for name in pin_files(files, path)}) == 1:
            files.delete(path)
        raise


def _create_dataframe_writer(
    scored: DataFrame, names: Sequence[str], output: PredictionOutputOptions
) -> DataFrameWriter:
    is_csv = output.format == "csv"
    defaults = {"csv": STANDARD_CSV | FULL_TIMES, "json": FULL_TIMES}.get(output.format, {})
    options = {key.lower(): value for key, value in merge_options(defaults, output.options).items()}
    escape = is_csv and str(options.pop("escapeformulas", True)).lower() != "false"
    escaped = {name for name in names if escape and name not in output.partition_by}
    rows = scored.select(*(_convert_column_for_output(scored.schema[name], is_csv, name in escaped) for name in names))
    if is_csv and str(options.pop("byteordermark", False)).lower() == "true" and "encoding" not in options:
        # Spark has no such option, so the mark becomes a part of the header's first field.
        first = next(name for name in rows.columns if name not in output.partition_by)
        is_quoted = any(mark in first for mark in (options.get("sep", ","), options["escape"], "\r", "\n"))
        if is_quoted or str(options["header"]).lower() == "false":
            raise build_loss_error("the byte-order mark, which Spark can write only before an unquoted header field")
        rows = rows.withColumnRenamed(first, f"\ufeff{first}")
    if output.single_file:  # a shuffle, because coalescing would leave all scoring to the writing task
        numbered = rows.select("*", F.monotonically_increasing_id().alias(POSITION))
        rows = numbered.repartition(1).sortWithinPartitions(POSITION).drop(POSITION)
    return rows.write.format(output.format).options(**options).partitionBy(*output.partition_by)


def _convert_column_for_output(column: T.StructField, flatten: bool, escape_formulas: bool) -> Column:
    value = quote_column(column.name)
    data_type = column.dataType
    if isinstance(data_type, T.UserDefinedType) and data_type.scalaUDT() == "org.apache.spark.ml.linalg.VectorUDT":
        value = convert_vector(value)
        data_type = T.ArrayType(T.DoubleType())
    if flatten and isinstance(data_type, T.ArrayType | T.MapType | T.StructType):
        value = F.to_json(value, FULL_TIMES)
    if escape_formulas and isinstance(data_type, T.StringType):
        value = F.regexp_replace(value, FORMULA, "'")
    return value.alias(re.sub(FORMULA, "'", column.name) if escape_formulas else column.name)
