"""Input and output files of `sparkdl predict` and `sparkdl evaluate`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from pyspark.ml.functions import vector_to_array
from pyspark.ml.linalg import VectorUDT
from pyspark.sql import Column, DataFrame, DataFrameWriter, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.api._filesystem import resolve_filesystem
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.backends.spark.hadoop_fs import to_spark_url
from sparkdl.data import DataInfo
from sparkdl.data.io.options import merge_options
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spark.columns import quote_column
from sparkdl.data.spark.files import read_files
from sparkdl.errors import ConfigError
from sparkdl.storage.files import Files, make_temporary_path
from sparkdl.storage.folders import replace_folder

__all__ = ["PredictionOutputOptions", "read_with_training_schema", "write_predictions"]

FILES = ("parquet", "csv", "json", "orc", "avro", "text", "xml")  # other formats are tables with a transaction log
# By default Spark escapes quotes with a backslash and trims values, unlike RFC 4180.
STANDARD_CSV = {"header": True, "escape": '"', "ignoreLeadingWhiteSpace": False, "ignoreTrailingWhiteSpace": False}
# Text that a spreadsheet would evaluate. Signed numbers and a lone sign are harmless.
FORMULA = r"^(?![+-][\d.,]*(?:[eE][+-]?\d+)?$)(?=\s*[=+@-])"


@dataclass(frozen=True)
class PredictionOutputOptions:
    """Destination and format of predictions.

    Args:
        path: Output folder, or file if `single_file` is set.
        format: Format of Spark's writer.
        options: Options of Spark's writer. In CSV output, text that a spreadsheet would evaluate gets a leading
            apostrophe unless `escapeFormulas` is false.
        keep: Input columns to copy to the output. Defaults to all.
        partition_by: Columns that partition the output into folders.
        overwrite: Replace existing output. With `partition_by`, only the partitions of the new rows are replaced.
        single_file: Write one file, from a single task, instead of a folder of part files.
    """

    path: str
    format: str = "parquet"
    options: Mapping[str, Any] = field(default_factory=dict)
    keep: Sequence[str] | None = None
    partition_by: Sequence[str] = ()
    overwrite: bool = False
    single_file: bool = field(default=False, kw_only=True)

    def check_can_write(self) -> None:
        """Check that predictions can be written to `path`, without writing anything.

        Raises:
            ConfigError: If `single_file` is combined with `partition_by` or a table format such as Delta, or if the
                path exists and `overwrite` is not set.
        """
        if self.single_file and (self.partition_by or self.format not in FILES):
            raise ConfigError(f"Partitioned output and table formats need a folder, but {self.path} names a file.")
        if not self.overwrite and resolve_filesystem(self.path).exists(self.path):
            raise ConfigError(f"{self.path} exists. Choose another output path, or pass --overwrite.")


def read_with_training_schema(
    info: DataInfo,
    spark: SparkSession,
    path: str,
    file_format: str | None = None,
    options: Mapping[str, Any] | None = None,
) -> DataFrame:
    """Read data files with the column types and parser options used in training."""
    return read_files(spark, to_spark_url(path, spark), file_format, options, info=info)


def write_predictions(scored: DataFrame, inputs: Sequence[str], output: PredictionOutputOptions) -> None:
    """Write predictions. Existing output is replaced only after the new output is complete.

    Vectors are written as arrays. In CSV files, nested values are written as JSON.

    Args:
        scored: Input rows with the prediction columns appended.
        inputs: Names of the input columns.
        output: Destination and format.

    Raises:
        ConfigError: If the output exists, or a partition column is not part of the output.
    """
    output.check_can_write()
    kept = inputs if output.keep is None else output.keep
    require_columns_exactly_once(kept, inputs)
    names = [*kept, *(name for name in scored.columns if name not in inputs)]
    for name in output.partition_by:
        if name not in names:
            raise ConfigError(f"--partition-by must name one of the output columns {', '.join(names)}; got {name!r}.")
    writer = _create_dataframe_writer(scored, names, output)
    files, path = resolve_filesystem(output.path), to_spark_url(output.path, scored.sparkSession)
    with translate_spark_errors():
        if output.single_file:
            _write_single_file(writer, files, path)
        elif output.format not in FILES:
            writer.mode("overwrite" if output.overwrite else "error").save(path)
        elif not files.exists(path):
            writer.save(path)
        elif output.partition_by:
            _check_partition_folders(files.listdir(path), output)
            writer.option("partitionOverwriteMode", "dynamic").mode("overwrite").save(path)
        else:
            with replace_folder(files, path) as draft:
                writer.save(draft)


def _create_dataframe_writer(
    scored: DataFrame, names: Sequence[str], output: PredictionOutputOptions
) -> DataFrameWriter:
    is_csv = output.format == "csv"
    options = {
        key.lower(): value for key, value in merge_options(STANDARD_CSV if is_csv else {}, output.options).items()
    }
    escape = is_csv and str(options.pop("escapeformulas", True)).lower() != "false"
    rows = scored.select(
        *(_convert_column_for_output(scored.schema[n], is_csv, escape and n not in output.partition_by) for n in names)
    )
    rows = rows.coalesce(1) if output.single_file else rows
    return rows.write.format(output.format).options(**options).partitionBy(*output.partition_by)


def _convert_column_for_output(column: T.StructField, flatten: bool, escape_formulas: bool) -> Column:
    value, data_type = quote_column(column.name), column.dataType
    if isinstance(data_type, VectorUDT):
        value, data_type = F.when(value.isNotNull(), vector_to_array(value)), T.ArrayType(T.DoubleType())
    if flatten and isinstance(data_type, T.ArrayType | T.MapType | T.StructType):
        value = F.to_json(value)
    if escape_formulas and isinstance(data_type, T.StringType):
        value = F.regexp_replace(value, FORMULA, "'")
    return value.alias(re.sub(FORMULA, "'", column.name) if escape_formulas else column.name)


def _write_single_file(writer: DataFrameWriter, files: Files, path: str) -> None:
    """Write to a temporary folder, then move its only part file to `path`."""
    draft = make_temporary_path(path)
    try:
        writer.option("maxRecordsPerFile", 0).save(draft)
    except BaseException:
        files.delete(draft)
        raise
    (part,) = (name for name in files.listdir(draft) if name.startswith("part-"))
    if files.exists(path):
        files.rename(path, f"{draft}/previous")
    files.rename(f"{draft}/{part}", path)
    files.delete(draft)


def _check_partition_folders(entries: Sequence[str], output: PredictionOutputOptions) -> None:
    """Raise ConfigError if the output folder holds data that is not partitioned by the first partition column."""
    first = output.partition_by[0]
    for entry in entries:
        if not entry.startswith((f"{first}=", "_", ".")):
            raise ConfigError(
                f"{output.path} contains {entry}, so it is not partitioned by {first!r}. Choose another output path."
            )
