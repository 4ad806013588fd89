"""Input and output files of `sparkdl predict` and `sparkdl evaluate` on Spark."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from pyspark.ml.functions import vector_to_array
from pyspark.ml.linalg import VectorUDT
from pyspark.sql import Column, DataFrame, DataFrameWriter, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.cli._output import FILES, PredictionOutputOptions, select_output_columns, write_single_file
from sparkdl.cli._text_output import FORMULA
from sparkdl.data import DataInfo
from sparkdl.data.io.copies import CopyTarget
from sparkdl.data.io.options import merge_options
from sparkdl.data.spark.columns import quote_column
from sparkdl.data.spark.file_options import check_file_options
from sparkdl.data.spark.files import read_files
from sparkdl.data.spark.hadoop_fs import anchor_local_path, to_spark_url
from sparkdl.data.spark.location import locate
from sparkdl.data.stats.invalid_rows import POSITION
from sparkdl.errors import ConfigError
from sparkdl.lake.output.folders import list_marker_columns, require_earlier_predictions
from sparkdl.lake.output.partitions import overwrite_partitions
from sparkdl.lake.output.tables import TableOutput
from sparkdl.spark.jobs import is_connect_session
from sparkdl.storage.filesystems import OBJECT_SCHEMES
from sparkdl.storage.folders import replace_folder
from sparkdl.tasks.registry import get_task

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
    """
    if output.format.lower() in FILES:
        output = replace(output, format=output.format.lower())
    table = _check_output(scored, inputs, output, in_place)
    rows = scored
    if compute is not None:
        rows = compute()
        table = _check_output(scored, inputs, output, in_place)  # another job may have written there meanwhile
    names = select_output_columns(scored.columns, inputs, output)
    if table is None:
        _write_files(rows, names, output, is_resumable=compute is not None)
    else:
        table.write(rows.select(*map(quote_column, names)), output.partition_by, input_rows)


def _check_output(
    scored: DataFrame, inputs: Sequence[str], output: PredictionOutputOptions, in_place: bool
) -> TableOutput | None:
    """Raise ConfigError if the output may not be written. Return its `TableOutput`, or None for plain files."""
    spark = scored.sparkSession
    table = output._find_table(spark)
    markers = list_marker_columns(scored.columns, inputs)
    keeps_input = {*inputs} <= {*select_output_columns(scored.columns, inputs, output)}
    if table is not None:
        if not (in_place and keeps_input):
            table.require_earlier_predictions(markers)
        return table
    options = {name.lower(): str(value).lower() for name, value in output.options.items()}
    spark_options = {name: value for name, value in output.options.items() if name.lower() != "escapeformulas"}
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
    return None


def _write_files(
    scored: DataFrame, names: Sequence[str], output: PredictionOutputOptions, *, is_resumable: bool
) -> None:
    """Write plain files, or hand the rows to the connector of another format than Delta and Iceberg."""
    spark = scored.sparkSession
    writer = _create_dataframe_writer(scored, names, output)
    files = resolve_filesystem(output.path)
    path = anchor_local_path(to_spark_url(output.path, spark), spark)
    # A killed job must leave nothing at the path, or the same command would be refused.
    needs_draft = is_resumable and not is_connect_session(spark) and path.partition("://")[0] not in OBJECT_SCHEMES
    with translate_spark_errors():
        exists = output.format in FILES and files.exists(path)
        if output.single_file:
            write_single_file(lambda draft: writer.option("maxRecordsPerFile", 0).save(draft), files, path)
        elif output.format not in FILES:
            writer.mode("overwrite" if output.overwrite else "error").save(path)
        elif not (exists or needs_draft):
            writer.save(path)
        elif exists and output.partition_by:
            overwrite_partitions(lambda: writer, files, path, len(output.partition_by))
        else:
            with replace_folder(files, path) as draft:
                writer.save(draft)


def _create_dataframe_writer(
    scored: DataFrame, names: Sequence[str], output: PredictionOutputOptions
) -> DataFrameWriter:
    is_csv = output.format == "csv"
    defaults = {"csv": STANDARD_CSV | FULL_TIMES, "json": FULL_TIMES}.get(output.format, {})
    options = {key.lower(): value for key, value in merge_options(defaults, output.options).items()}
    escape = is_csv and str(options.pop("escapeformulas", True)).lower() != "false"
    rows = scored.select(
        *(_convert_column_for_output(scored.schema[n], is_csv, escape and n not in output.partition_by) for n in names)
    )
    if output.single_file:  # a shuffle, because coalescing would leave all scoring to the writing task
        numbered = rows.select("*", F.monotonically_increasing_id().alias(POSITION))
        rows = numbered.repartition(1).sortWithinPartitions(POSITION).drop(POSITION)
    return rows.write.format(output.format).options(**options).partitionBy(*output.partition_by)


def _convert_column_for_output(column: T.StructField, flatten: bool, escape_formulas: bool) -> Column:
    value = quote_column(column.name)
    data_type = column.dataType
    if isinstance(data_type, VectorUDT):
        value = F.when(value.isNotNull(), vector_to_array(value))
        data_type = T.ArrayType(T.DoubleType())
    if flatten and isinstance(data_type, T.ArrayType | T.MapType | T.StructType):
        value = F.to_json(value, FULL_TIMES)
    if escape_formulas and isinstance(data_type, T.StringType):
        value = F.regexp_replace(value, FORMULA, "'")
    return value.alias(re.sub(FORMULA, "'", column.name) if escape_formulas else column.name)
