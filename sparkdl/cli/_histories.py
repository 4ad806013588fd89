"""The command line for tables of histories: the options that describe them, and predictions from them."""

from __future__ import annotations

import argparse
from dataclasses import MISSING, fields, replace
from typing import Any, cast

from sparkdl.api.model import TrainedModel
from sparkdl.cli._engine import needs_spark_to_read
from sparkdl.cli._local_predictions import write_local_table
from sparkdl.cli._output import PredictionOutputOptions, pin_job
from sparkdl.cli.command import parse_columns, start_session
from sparkdl.data import DataFiles
from sparkdl.errors import ConfigError
from sparkdl.read.io.files import open_file_dataset
from sparkdl.tasks.history import HistoryTask
from sparkdl.tasks.registry import HISTORY_TASKS
from sparkdl.tasks.time_columns import FORMATS

OPTIONS: dict[str, dict[str, Any]] = {
    "series": {"type": parse_columns, "metavar": "A,B", "help": "columns that identify a series to forecast"},
    "user": {"metavar": "COLUMN", "help": "train a recommender for the users in this column"},
    "item": {"metavar": "COLUMN", "help": "column with the item of each event"},
    "time": {"metavar": "COLUMN", "help": "column with the time of each row"},
    "time_format": {"choices": FORMATS, "metavar": "FORMAT", "help": "order of ambiguous dates, such as day-first"},
    "horizon": {"type": int, "metavar": "N", "help": "number of steps to forecast"},
    "frequency": {"metavar": "STEP", "help": "length of a step, such as D or 15min (default: inferred)"},
    "aggregate": {"choices": ("sum", "mean"), "help": "combine the rows of each step, such as transactions"},
    "rating": {"metavar": "COLUMN", "help": "column with the rating of each event"},
    "min_rating": {"type": float, "metavar": "X", "help": "lowest rating of an item that a user liked"},
    "static": {"type": parse_columns, "metavar": "A,B", "help": "columns that describe a series"},
    "future": {"type": parse_columns, "metavar": "A,B", "help": "columns that are known in advance"},
}
ROW_OPTIONS = ("keep", "class_probabilities", "attributions", "target", "baseline", "skip_invalid", "embeddings")


def add_history_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of `sparkdl train` that stand for sections such as [timeseries]."""
    group = parser.add_argument_group("tables of histories")
    for name, settings in OPTIONS.items():
        group.add_argument("--" + name.replace("_", "-"), **settings)


def convert_history_options(parser: argparse.ArgumentParser, args: argparse.Namespace) -> dict[str, Any]:
    """Return the configuration keys that those options set, with `--label`. Return {} if none is used."""
    if all(getattr(args, name) is None for name in OPTIONS):
        return {}
    given = {name: value for name in (*OPTIONS, "label") if (value := getattr(args, name)) is not None}
    if args.label and len(args.label) == 1:
        given["label"] = args.label[0]
    task = max(HISTORY_TASKS.values(), key=lambda task: len(given.keys() & task.flags.keys()))
    unsuited = [*(given.keys() - task.flags.keys()), *(n for n in ("features", "exclude", "task") if getattr(args, n))]
    if unsuited:
        parser.error(f"--{min(unsuited).replace('_', '-')} does not apply to a {task.network}")
    required = {field.name for field in fields(task.spec_type) if field.default is MISSING} - task.implied_fields.keys()
    for flag, name in task.flags.items():
        if name in required and flag not in given and args.conf is None:
            parser.error(f"a {task.network} needs --{flag}")
    return {f"{task.section}.{task.flags[flag]}": value for flag, value in given.items()}


def predict_histories(
    args: argparse.Namespace, model: TrainedModel, output: PredictionOutputOptions, on_spark: bool
) -> None:
    """Write the predictions of a model of histories, which have other rows than the input."""
    task = cast(HistoryTask[Any], model.bound_task)
    unsuited = [name for name in ROW_OPTIONS if getattr(args, name)]
    if unsuited or args.prediction != "prediction":
        flag = (unsuited or ["prediction"])[0].replace("_", "-")
        raise ConfigError(f"--{flag} does not apply to a {task.network}. Remove it.")
    paths = [path for path in (args.data, args.future) if path]
    on_spark = on_spark or any(needs_spark_to_read(path, args.format, args.option) for path in paths)
    spark = start_session("sparkdl predict", args.master) if on_spark else None
    table = output._find_table(spark)
    with pin_job(output, table, paths, args.option) as pins:
        future: list[Any]
        data: Any
        if spark is None:
            data, *future = (DataFiles(path, args.format, args.option) for path in paths)
        else:
            from sparkdl.cli.predicting import read_with_training_schema, write_predictions

            data, *future = (read_with_training_schema(model.data, spark, p, args.format, args.option) for p in paths)
        given = {"k": args.top_k, "quantiles": args.quantiles, "mean": args.mean}
        options = {name: value for name, value in given.items() if value}
        if future:
            options["future"] = future[0]
        result = task.score_frame(model, data, **options)
        inputs = task.source.columns
        if spark is None:
            sources = [open_file_dataset(DataFiles(path, args.format, args.option)) for path in paths]
            write_local_table(result, inputs, sources, output, pins)
        else:
            from sparkdl.lake.output.copies import CopiedColumns
            from sparkdl.read.spark.columns import quote_column

            output = replace(output, keep=[name for name in result.columns if name in inputs])
            copies = CopiedColumns.find(spark, table, output.path, output.format.lower(), output.partition_by)
            copied = [name for name in output.partition_by if name in result.columns and name in inputs]
            known = result.select(*map(quote_column, copied))
            write_predictions(copies.fit(known, result, result.columns).select(result), inputs, output, _pins=pins)
