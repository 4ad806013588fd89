"""Infer a training configuration from a data file, for `sparkdl init` and `sparkdl train --data`."""

from __future__ import annotations

import argparse
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from sparkdl.cli.command import add_reader_options, parse_columns
from sparkdl.config.sections import DataConfig
from sparkdl.data import DataFiles
from sparkdl.data.spec import SEGMENTATION, TAGGING
from sparkdl.guesses import inference
from sparkdl.guesses.config import InferredConfig
from sparkdl.guesses.label_detection import request_tags
from sparkdl.guesses.selection import UNLABELED_TASKS, Selection
from sparkdl.read.names import list_unused
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import open_source

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


def add_data_options(parser: argparse.ArgumentParser, *, required: bool) -> None:
    """Add the command-line options for training data. If `required`, `--data` is mandatory."""
    parser.add_argument(
        "--data", required=required, metavar="PATH", help="training data: a file, a folder, or a table's path or name"
    )
    parser.add_argument(
        "--label",
        action="append",
        metavar="COLUMN",
        help="column to predict; may be repeated (default for a folder: its classes or masks)",
    )
    parser.add_argument("--test", metavar="PATH", help="test data, evaluated once after training")
    parser.add_argument(
        "--features", type=parse_columns, default=(), metavar="A,B", help="feature columns (default: all others)"
    )
    parser.add_argument(
        "--exclude", type=parse_columns, default=(), metavar="A,B", help="columns to leave out, such as ids"
    )
    parser.add_argument(
        "--task",
        choices=("classification", "regression", "multilabel", "multitask", SEGMENTATION, TAGGING, *UNLABELED_TASKS),
        help=f"default: inferred from the label; {', '.join(UNLABELED_TASKS)} need no label",
    )
    add_reader_options(parser)


def needs_label(args: argparse.Namespace) -> bool:
    """Return whether the task that `--task` names, or else the inferred one, needs `--label`."""
    return args.task not in UNLABELED_TASKS


def infer_config(args: argparse.Namespace, spark: SparkSession | None, data: DataConfig) -> InferredConfig:
    """Infer the feature columns and the task, such as classification or regression, from the training data.

    The options `--features`, `--exclude` and `--task` override what is inferred.

    Raises:
        DataError: If a named column is missing, or no column can be used as a feature.
    """
    given = select_columns(args, data)
    return inference.infer_config(open_training_data(spark, data, given), data, given)


def select_columns(args: argparse.Namespace, data: DataConfig) -> Selection:
    """Build the `Selection` from the command-line options and the [data] section."""
    has_split = bool(data.valid or data.spec.valid_column)
    given = Selection(args.features, args.exclude, args.task, has_split=has_split, checks_types=True)
    return given._replace(has_row_labels=args.task == "classification", follows_shape=False, scales_any_array=True)


def open_training_data(spark: SparkSession | None, data: DataConfig, given: Selection) -> Source:
    """Open the columns of `data.train` that may be features, and its labels."""
    path = data.train or ""
    tags = request_tags(data.spec, given)
    rows: Any = DataFiles(path, data.format, data.options)
    if spark is not None:
        from sparkdl.read.spark.files import read_files
        from sparkdl.read.spark.hadoop_fs import to_spark_url

        url = to_spark_url(path, spark)
        labels = data.spec.label_columns
        unused = partial(list_unused, labels, given.features, given.exclude)
        rows = read_files(spark, url, data.format, data.options, expected_columns=labels, _tags=tags, _unused=unused)
    return open_source(rows).open_candidates(replace(data.spec, text=()), given.features, given.exclude, tags)
