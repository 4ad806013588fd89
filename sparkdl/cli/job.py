"""Training and scoring as a configuration and the command line ask for them; what the scripts in jobs/ call."""

from __future__ import annotations

import json
import logging
import os
import posixpath
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from sparkdl.api._filesystem import files_at
from sparkdl.api.model import TrainedModel
from sparkdl.api.training.from_config import checkpoint_plan, fit_config
from sparkdl.cli.csv_columns import with_numbers
from sparkdl.cli.saving import check_model, check_output, save, save_report
from sparkdl.config import Config, DataConfig, TrackingConfig, to_dict
from sparkdl.data import Category, synthetic
from sparkdl.data.io.files import existing
from sparkdl.data.spark.errors import SPARK_ERRORS
from sparkdl.data.spark.materialize import packing_of, readable
from sparkdl.data.synthetic import SYNTHETIC_CLASSES, SYNTHETIC_SHAPE
from sparkdl.errors import ConfigError, DataError, SparkdlError
from sparkdl.nn import parameter_table, summary
from sparkdl.storage.records import write_json
from sparkdl.tracking import MlflowRun, TensorBoard, Tracker
from sparkdl.train import INTERRUPTED, Callback, HistoryFile, Progress, Task

__all__ = ["JobOutcome", "finish", "format_of", "read", "settings", "sources", "tables", "trackers_of", "train"]

log = logging.getLogger(__name__)


class JobOutcome(NamedTuple):
    """What a training job ends with: figures by name (`test.accuracy`), and where the model and they were written."""

    model: TrainedModel
    metrics: dict[str, Any]
    model_path: str | None
    metrics_path: str | None
    checkpoints_path: str | None
    report_path: str | None = None

    def report(self) -> str:
        """The figures that count and the places, one a line; first of all, that nothing was trained, if so."""
        last = next((s for s in ("test", "valid", "train") if any(n.startswith(f"{s}.") for n in self.metrics)), "")
        lines = [
            f"{name.replace('.', ' ')} {value:.4f}"
            for name, value in self.metrics.items()
            if name.startswith(f"{last}.") and isinstance(value, float)
        ]
        if not self.model.updates and self.model_path is not None:
            reason = self.model.stop_reason or "all epochs were done before"
            lines.insert(0, f"nothing was trained: {reason}. The model is that of {self.checkpoints_path}")
        places = (
            ("model", self.model_path),
            ("report", self.report_path),
            ("metrics", self.metrics_path),
            ("checkpoints", self.checkpoints_path),
        )
        return "\n".join([*lines, *(f"{what}: {path}" for what, path in places if path is not None)])


def settings(config: Config) -> str:
    """Every setting of a configuration, one a line, as --set takes them."""
    return "\n".join(
        f"{section}.{key} = {json.dumps(value)}"
        for section, table in to_dict(config).items()
        for key, value in table.items()
    )


def tables(task: Task, parameters: bool = False) -> str:
    """The table of layers and, if asked for, that of parameters."""
    return summary(task.model) + (f"\n\n{parameter_table(task.model)}" if parameters else "")


def train(config: Config, spark: SparkSession | None, on_start: Callable[[Task], None] | None = None) -> JobOutcome:
    """Train, test and save as the configuration says; without a session on threads of this process.

    on_start hears of the task before the first step.

    A run that was interrupted is neither tested nor saved as a model; its checkpoint, where there is a folder for it,
    is what the same configuration goes on from.

    Errors: ConfigError before any work where the output exists and may not be overwritten, or cannot be written; those
    of `fit`; TrainingError where the model had to be saved elsewhere, naming the place.
    """
    data, output = config.data, config.output
    check_output(output)
    rows, valid, test = sources(data, spark)
    checkpoints = config.checkpoint.folder
    history: list[Callback] = [HistoryFile(output.history, files_at(output.history))] if output.history else []
    trackers = trackers_of(config.tracking)
    model = fit_config(
        config,
        rows,
        valid=valid,
        weights=config.model.weights,
        checkpoints=None if checkpoints is None else checkpoint_plan(config, checkpoints),
        callbacks=[*history, *trackers, Progress()],
        on_start=partial(_on_start, output.model, on_start),
    )
    outcome = finish(config, model, test)
    if model.stop_reason != INTERRUPTED:
        for tracker in trackers:
            tracker.conclude(outcome.metrics, model)
    return outcome


def trackers_of(tracking: TrackingConfig) -> list[Tracker]:
    """Those that the configuration names."""
    found: list[Tracker] = []
    if tracking.mlflow is not None:
        found.append(MlflowRun(tracking.mlflow, tracking.experiment, register=tracking.register))
    if tracking.tensorboard is not None:
        found.append(TensorBoard(tracking.tensorboard))
    return found


def finish(config: Config, model: TrainedModel, test: Any) -> JobOutcome:
    """Save the model where the configuration says, then test it. One that was interrupted is left as it is.

    Errors: TrainingError where the model had to be saved elsewhere, naming the place.
    """
    output, checkpoints = config.output, config.checkpoint.folder
    model = replace(model, data=replace(model.data, csv=_csv_options(config.data)))
    figures = {f"train.{name}": value for name, value in _last(model).items() if not name.startswith("val_")}
    figures |= {f"valid.{n.removeprefix('val_')}": v for n, v in _last(model).items() if n.startswith("val_")}
    if model.stop_reason == INTERRUPTED:  # the cluster may be gone, and half a training is no model to publish
        return JobOutcome(model, figures, None, None, checkpoints)
    metrics_path = output.metrics
    if output.model is not None:  # before the test: whatever is wrong with its rows, the training is not lost
        save(model, output.model, output.overwrite)
        metrics_path = metrics_path or posixpath.join(output.model, "metrics.json")
    if test is not None:
        try:
            tested = model.evaluate(test, config.training.workers)
        except SparkdlError as e:
            if output.model is None or metrics_path is None:
                raise
            write_json(files_at(metrics_path), metrics_path, figures)
            save_report(model, output.model, None)
            raise type(e)(f"The test failed: {e} The model is trained all the same, and lies in {output.model}.") from e
        figures |= {f"test.{name}": value for name, value in tested.items()}
    if metrics_path is not None:
        write_json(files_at(metrics_path), metrics_path, figures)
    report_path = None if output.model is None else save_report(model, output.model, test)
    return JobOutcome(model, figures, output.model, metrics_path, checkpoints, report_path)


def read(
    spark: SparkSession | None,
    path: str,
    form: str | None = None,
    options: Mapping[str, Any] | None = None,
    schema: StructType | None = None,
) -> Any:
    """The rows at path: a DataFrame, or without a session the path itself. schema: where the files do not have theirs.

    Errors: DataError where there are none, ConfigError for a format that only Spark reads where there is no session.
    """
    if spark is None:
        found = str(existing(path))
        if form not in (None, "parquet", "csv") or (form == "csv" and not os.path.isdir(path) and ".csv" not in path):
            raise ConfigError(
                f'data.format = "{form}" is read by Spark. Without it data are Parquet, or CSV in files that end in '
                ".csv. Remove training.master."
            )
        if options:
            raise ConfigError(
                f"data.options ({', '.join(options)}) are those of Spark's readers, and training.master leaves Spark "
                "out. Remove one of the two."
            )
        return found
    form = form or format_of(path)
    if form == "csv":
        options = {"header": True, "inferSchema": True, **(options or {})}
    try:
        return spark.read.format(form).options(**(options or {})).load(path, schema=schema)
    except SPARK_ERRORS as e:
        raise DataError(f"{path} cannot be read as {form}: {readable(e)}") from e


def format_of(path: str) -> str:
    """The format of files whose reader is not told any."""
    return "csv" if path.endswith((".csv", ".csv.gz")) else "parquet"


def _csv_options(data: DataConfig) -> dict[str, Any]:
    """What other files like those of the training need, too. Names with dots are a store's, such as its keys."""
    if data.train is None or (data.format or format_of(data.train)) != "csv":
        return {}
    return {name: value for name, value in data.options.items() if "." not in name}


def _on_start(path: str | None, then: Callable[[Task], None] | None, task: Task) -> None:
    if path is not None:
        check_model(task, path)
    if then is not None:
        then(task)


def sources(data: DataConfig, spark: SparkSession | None) -> tuple[Any, Any, Any]:
    """Training, validation and test rows; the latter two None where there are none."""
    if data.synthetic is not None:
        table = _synthetic(data.synthetic, data)
        return (table if spark is None else spark.createDataFrame(table)), None, None
    if data.train is None:
        raise ConfigError("data.train is required here: a path. What [lake] names is read by jobs/retrain.py.")
    train, valid, test = (
        None if path is None else _typed(read(spark, path, data.format, data.options), path, data)
        for path in (data.train, data.valid, data.test)
    )
    if isinstance(test, DataFrame):
        packing_of(test, data.spec)  # a column that is missing from the test rows shows now, not after training
    return train, valid, test


def _typed(rows: Any, path: str, data: DataConfig) -> Any:
    """The rows of a CSV file that Spark reads, with numbers for text where only gaps have made it that."""
    guessed = str(data.options.get("inferSchema", True)).lower() == "true"
    if not isinstance(rows, DataFrame) or not guessed or (data.format or format_of(path)) != "csv":
        return rows
    spec = data.spec
    meant = {*spec.text, *(name for name, kind in spec.columns.items() if isinstance(kind, Category))}
    return with_numbers(rows, {*spec.read_columns} - meant, spec.missing)


def _synthetic(rows: int, data: DataConfig) -> pa.Table:
    """Random rows with the feature and label columns of the data."""
    columns = data.spec
    if len(columns.features) != 1:
        raise ConfigError(
            f"data.synthetic makes one column of features; data.features names {len(columns.features)}. "
            "Name one, and say in data.shape what a sample looks like."
        )
    shape = columns.shape or SYNTHETIC_SHAPE
    classes = len(data.classes) if data.classes is not None else SYNTHETIC_CLASSES
    table = pa.Table.from_batches(synthetic(rows, shape, classes, seed=0))
    return table.rename_columns([columns.features[0], columns.label])


def _last(model: TrainedModel) -> Mapping[str, Any]:
    """The last epoch's record; empty where not one epoch came to its end."""
    return model.history[-1] if len(model.history) else {}
