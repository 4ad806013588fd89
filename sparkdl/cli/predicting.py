"""Rows as a model was trained on them, and scored rows as other tools read them; what `jobs/predict.py` calls."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from pyspark.ml.functions import vector_to_array
from pyspark.ml.linalg import VectorUDT
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.api._filesystem import files_at
from sparkdl.backends.spark.errors import readable_errors
from sparkdl.cli.csv_columns import with_numbers
from sparkdl.cli.job import format_of, read
from sparkdl.data import DataInfo, TableEncoder
from sparkdl.data.schema import check_columns
from sparkdl.data.spark.columns import named_column
from sparkdl.errors import ConfigError
from sparkdl.storage.folders import replaced_folder

__all__ = ["Output", "read_for", "write"]

log = logging.getLogger(__name__)

FILES = ("parquet", "csv", "json", "orc", "avro", "text", "xml")  # formats of plain files; others are tables with a log


@dataclass(frozen=True)
class Output:
    """Where scored rows go, and in what form.

    format, options: of Spark's writer. keep: the input's columns that are written, all if None. partition_by: columns
    by whose values the files lie in folders. overwrite: replace what lies at the path; with `partition_by` only those
    folders that new rows belong to.
    """

    path: str
    format: str = "parquet"
    options: Mapping[str, Any] = field(default_factory=dict)
    keep: Sequence[str] | None = None
    partition_by: Sequence[str] = ()
    overwrite: bool = False

    def check(self) -> None:
        """Raise ConfigError, before any work, where the path exists and may not be overwritten."""
        if not self.overwrite and files_at(self.path).exists(self.path):
            raise ConfigError(f"{self.path} exists. Choose another output path, or pass --overwrite.")


def read_for(
    info: DataInfo, spark: SparkSession, path: str, form: str | None = None, options: Mapping[str, Any] | None = None
) -> DataFrame:
    """The rows at path as `read` gives them, for a model whose data `info` describes.

    The types of CSV columns are guesses: what the model knows as text stays text, though today all of it looks like
    numbers, and what it knows as whole numbers or times is converted, though a gap made it text. options: those of the
    training's CSV files where none are given. Errors: DataError.
    """
    form = form or format_of(path)
    if form == "csv" and not options and info.csv:
        options = info.csv
        log.info("%s is read as the training data were: %s", path, ", ".join(f"{k}={v}" for k, v in options.items()))
    rows: DataFrame = read(spark, path, form, options)
    if form != "csv":
        return rows
    sources = {c.name: c.source for c in info.preprocess.columns} if isinstance(info.preprocess, TableEncoder) else {}
    text = {name for name, source in sources.items() if source == "text"} | {*info.spec.text}
    if info.labels is not None and info.labels.type is str and info.spec.label is not None:
        text.add(info.spec.label)
    if any(f.name in text and f.dataType != T.StringType() for f in rows.schema):
        fields = [T.StructField(f.name, T.StringType() if f.name in text else f.dataType) for f in rows.schema]
        rows = read(spark, path, form, {**(options or {}), "inferSchema": False}, T.StructType(fields))
    if info.labels is None and info.spec.label in rows.columns:
        rows = with_numbers(rows, {info.spec.label}, info.spec.missing)
    wanted = {"whole": "bigint", "time": "timestamp", "date": "timestamp"}
    for f in rows.schema:
        if f.dataType == T.StringType() and sources.get(f.name) in wanted:
            value = F.trim(named_column(f.name))
            converted = F.when(~value.isin([*info.spec.missing]), value.cast(wanted[sources[f.name]]))
            rows = rows.withColumn(f.name, converted)
    return rows


def write(scored: DataFrame, inputs: Sequence[str], output: Output) -> None:
    """Write scored rows, vectors as arrays; in CSV files arrays and the like as JSON.

    inputs: which columns are the input's. Old files give way only to complete new ones.
    Errors: those of `Output.check`, ConfigError for columns to partition by that are not written.
    """
    output.check()
    kept = inputs if output.keep is None else output.keep
    check_columns(kept, inputs)
    names = [*kept, *(name for name in scored.columns if name not in inputs)]
    for name in output.partition_by:
        if name not in names:
            raise ConfigError(f"--partition-by names {name!r}, which is not written. Written are {', '.join(names)}.")
    rows = scored.select(*(_readable(scored.schema[name], output.format == "csv") for name in names))
    header = {"header": True} if output.format == "csv" else {}
    writer = rows.write.format(output.format).options(**{**header, **output.options}).partitionBy(*output.partition_by)
    files, path = files_at(output.path), output.path
    with readable_errors():
        if output.format not in FILES:
            writer.mode("overwrite" if output.overwrite else "error").save(path)
        elif not files.exists(path):
            writer.save(path)
        elif output.partition_by:
            _check_folders(files.listdir(path), output)
            writer.option("partitionOverwriteMode", "dynamic").mode("overwrite").save(path)
        else:
            with replaced_folder(files, path) as draft:
                writer.save(draft)


def _check_folders(entries: Sequence[str], output: Output) -> None:
    """Raise ConfigError where other folders, or files beside them, would be read together with the new ones."""
    first = output.partition_by[0]
    for entry in entries:
        if not entry.startswith((f"{first}=", "_", ".")):
            raise ConfigError(f"{output.path} holds {entry}, and no folders by {first!r}. Choose another output path.")


def _readable(column: T.StructField, flat: bool) -> Column:
    value, kind = named_column(column.name), column.dataType
    if isinstance(kind, VectorUDT):
        value, kind = F.when(value.isNotNull(), vector_to_array(value)), T.ArrayType(T.DoubleType())
    if flat and isinstance(kind, T.ArrayType | T.MapType | T.StructType):
        value = F.to_json(value)
    return value.alias(column.name)
