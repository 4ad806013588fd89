"""Run the training job of a configuration: read the data, fit, save, test and report."""

from __future__ import annotations

import json
import posixpath
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa

from sparkdl._base.credentials import redact
from sparkdl._base.stopping import get_stop_request, use_stop_request
from sparkdl._base.versions import create_dataframe
from sparkdl.api.filesystem import resolve_filesystem, resolve_read_path
from sparkdl.api.model import TrainedModel
from sparkdl.api.model_files import parse_data_info
from sparkdl.cli._tracking import create_trackers, log_results
from sparkdl.cli.saving import (
    check_model_can_be_saved,
    check_output_paths,
    save,
    save_metrics,
    save_report,
)
from sparkdl.config import Config
from sparkdl.config.load import to_full_dict
from sparkdl.config.sections import DataConfig
from sparkdl.data import DataFiles, DataInfo
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.synthetic import SYNTHETIC_CLASSES, SYNTHETIC_SHAPE, synthetic
from sparkdl.errors import ConfigError, Interrupted, SparkdlError
from sparkdl.fitting.from_config import build_checkpoint_config, fit_from_config
from sparkdl.guesses.config import InferredConfig
from sparkdl.nn import summary
from sparkdl.nn.bags import count_bags
from sparkdl.nn.summary import format_parameter_table
from sparkdl.read.io.files import open_file_dataset, require_local_path
from sparkdl.storage.filesystems import is_remote
from sparkdl.storage.location import METRICS_FILE
from sparkdl.tasks.registry import choose_task, get_task
from sparkdl.train import FitSpec, HistoryFile
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.callbacks.progress import Progress
from sparkdl.train.checkpoint.warm_start import read_weights
from sparkdl.train.interrupt import INTERRUPTED, defer_interrupt

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


class TrainingJobResult(NamedTuple):
    """Result of a training job: the model, metrics keyed like `test.accuracy`, and the output paths."""

    model: TrainedModel
    metrics: dict[str, Any]
    model_path: str | None
    metrics_path: str | None
    checkpoints_path: str | None
    report_path: str | None = None

    def report(self) -> str:
        """Format the test metrics, the verdict and the output paths, one per line."""
        splits = ("test", "valid", "train") if self.model.verdict is None else ("test",)
        split = next((s for s in splits if any(n.startswith(f"{s}.") for n in self.metrics)), "")
        lines = [
            f"{name.replace('.', ' ')} {value:.4f}"
            for name, value in self.metrics.items()
            if name.startswith(f"{split}.") and isinstance(value, float)
        ]
        lines += self.model.format_outcome().splitlines()
        if not self.model.updates and self.model_path is not None:
            reason = self.model.stop_reason or "all epochs were already complete"
            lines.insert(0, f"nothing was trained: {reason}. The model was restored from {self.checkpoints_path}")
        paths = (
            ("model", self.model_path),
            ("report", self.report_path),
            ("metrics", self.metrics_path),
            ("checkpoints", self.checkpoints_path),
        )
        return "\n".join([*lines, *(f"{kind}: {path}" for kind, path in paths if path is not None)])


def format_config(config: Config) -> str:
    """Format every configuration key as a `section.key = value` line, with credentials masked."""
    tables = {section: table for section, table in redact(to_full_dict(config)).items() if section != "omitted"}
    settings = {f"{section}.{key}": value for section, table in tables.items() for key, value in table.items()}
    return "\n".join(f"{name} = {json.dumps(value)}" for name, value in settings.items())


def format_layer_summary(fit_spec: FitSpec, parameters: bool = False) -> str:
    """Format the layer summary and, if `parameters` is true, the list of parameter arrays."""
    return summary(fit_spec.model) + (f"\n\n{format_parameter_table(fit_spec.model)}" if parameters else "")


@use_stop_request()
def train(
    config: Config,
    spark: SparkSession | None,
    on_start: Callable[[FitSpec], None] | None = None,
    *,
    inferred: InferredConfig | None = None,
) -> TrainingJobResult:
    """Train, save and test a model. An interrupted run leaves only its checkpoint.

    Args:
        config: Job configuration.
        spark: Session to train on, or None to train on this machine without Spark.
        on_start: Called once before the first training step.
        inferred: What was inferred from the files to build `config`, if anything.

    Raises:
        ConfigError: If the output exists or cannot be written. This is checked before training.
        TrainingError: If training fails, or the model had to be saved to a fallback location.
        IncompleteError: If the model is saved, but could not be logged to MLflow.
    """
    data = config.data
    output = config.output
    check_output_paths(output, checkpoints=config.checkpoint.folder)
    rows, valid, test = open_splits(data, spark, weights=config.model.weights)
    checkpoints = config.checkpoint.folder
    history: list[Callback] = []
    if output.history:
        history.append(HistoryFile(output.history, resolve_filesystem(output.history), overwrite=output.overwrite))
    trackers = create_trackers(config.tracking)
    progress = Progress()
    progress.shows_outcome = False

    def before_first_step(fit_spec: FitSpec) -> None:
        if output.model is not None:
            check_model_can_be_saved(fit_spec, output.model)
        if on_start is not None:
            on_start(fit_spec)

    model = fit_from_config(
        config,
        rows,
        inferred=inferred,
        valid=valid,
        weights=config.model.weights,
        checkpoints=None if checkpoints is None else build_checkpoint_config(config, checkpoints),
        callbacks=[*history, *trackers, progress],
        on_start=before_first_step,
    )
    outcome = save_and_test_model(config, model, test, trained_on=rows)
    if model.stop_reason != INTERRUPTED:
        log_results(config, trackers, model, outcome.metrics)
    return outcome


@use_stop_request()
def save_and_test_model(config: Config, model: TrainedModel, test: Any, *, trained_on: Any = None) -> TrainingJobResult:
    """Save a trained model, evaluate it on `test`, and write its metrics and report.

    The report sums over the test rows, and shows none of them. The test rows of histories continue the rows
    `trained_on`. Nothing is written if training was interrupted.

    Raises:
        TrainingError: If the model had to be saved to a fallback location.
        Interrupted: If Ctrl-C came after training. The model is saved first.
    """
    output = config.output
    checkpoints = config.checkpoint.folder
    saved = model.saved_record
    metrics = {f"train.{name}": value for name, value in saved.items() if not name.startswith("val_")}
    metrics |= {f"valid.{name.removeprefix('val_')}": saved[name] for name in saved if name.startswith("val_")}
    if model.verdict is not None:
        metrics |= {f"baseline.{name}": value for name, value in model.verdict.baseline.items()}
    if (bags := count_bags(model.model.layout.shapes())) > 1:
        metrics["bags"] = bags
    if model.stop_reason == INTERRUPTED:  # the cluster may be gone, and the model is unfinished
        return TrainingJobResult(model, metrics, None, None, checkpoints)
    metrics_path = output.metrics
    shown = None
    if output.model is not None:  # save first, so that invalid test data cannot lose the model
        with defer_interrupt():
            save(model, output.model, output.overwrite)
        metrics_path = metrics_path or posixpath.join(output.model, METRICS_FILE)
    try:
        if get_stop_request().signal is not None:
            where = "" if output.model is None else f" and saved to {output.model}"
            raise Interrupted(f"the model was trained{where}, but not tested", model)
        if trained_on is not None:
            test, shown = model.bound_task.select_test_rows(trained_on, test)
        if test is not None:
            metrics |= {f"test.{name}": value for name, value in model.evaluate(test, config.training.workers).items()}
    except SparkdlError as e:
        if output.model is None:
            raise
        save_report(model, output.model, None)
        raise type(e)(f"Evaluation on data.test failed: {e} The trained model was saved to {output.model}.") from e
    finally:
        if metrics_path is not None:
            save_metrics(metrics, metrics_path, output)
    report_path = None if output.model is None else save_report(model, output.model, test if shown is None else shown)
    return TrainingJobResult(model, metrics, output.model, metrics_path, checkpoints, report_path)


def _open_local_files(path: str, data: DataConfig) -> DataFiles:
    if not is_remote(path) and data.format != "iceberg":  # an Iceberg table may be named instead
        require_local_path(path)  # report a missing test set before training
    return DataFiles(path, data.format, data.options or {})


def open_splits(data: DataConfig, spark: SparkSession | None, *, weights: str | None = None) -> tuple[Any, Any, Any]:
    """Open the training, validation and test data. Splits that are not configured are None.

    When fine-tuning the model at `weights`, text files are parsed with that model's column types.
    """
    if data.synthetic is not None:
        table = _generate_synthetic_rows(data.synthetic, data)
        return (table if spark is None else create_dataframe(spark, table)), None, None
    if data.train is None:
        raise ConfigError("data.train is required. To train on the [lake] section, use `sparkdl retrain`.")
    return _open_local_splits(data) if spark is None else _open_spark_splits(data, spark, weights)


def _open_local_splits(data: DataConfig) -> tuple[Any, Any, Any]:
    paths = (data.train, data.valid, data.test)
    train, valid, test = (path and _open_local_files(path, data) for path in paths)
    if test:  # report a missing test column before training
        names = data.spec.required_columns
        open_file_dataset(test, columns=names, text_columns=names).require_columns(names, test)
    return train, valid, test


def _open_spark_splits(data: DataConfig, spark: SparkSession, weights: str | None) -> tuple[Any, Any, Any]:
    from sparkdl.data.spark.materialize import resolve_dataframe_storage
    from sparkdl.read.spark.columns import match_columns
    from sparkdl.read.spark.files import read_files
    from sparkdl.read.spark.hadoop_fs import to_spark_url

    info = None if weights is None else _read_training_data_description(resolve_read_path(weights))

    def open_split(path: str | None, like: Any = None) -> Any:
        if path is None:
            return None
        path = to_spark_url(path, spark)
        columns = data.spec.required_columns
        rows = read_files(spark, path, data.format, data.options, spec=data.spec, info=info, like=like, columns=columns)
        return match_columns(rows, columns)

    train = open_split(data.train)
    valid = open_split(data.valid, train)
    test = open_split(data.test, train)
    if test is not None and not choose_task(data.spec, None).needs_label_column:
        require_columns_exactly_once(data.spec.required_columns, test.columns)
    elif test is not None:
        resolve_dataframe_storage(test, data.spec)  # report a missing test column before training
    return train, valid, test


def _read_training_data_description(model_path: str) -> DataInfo | None:
    saved = read_weights(resolve_filesystem(model_path), model_path)
    info = parse_data_info(saved.data, saved.path) if saved.data else None
    return info and get_task(info).describe_input(info).info


def _generate_synthetic_rows(num_rows: int, data: DataConfig) -> pa.Table:
    """Generate random rows with the configured feature and label columns."""
    columns = data.spec
    if len(columns.features) != 1:
        raise ConfigError(
            f"data.synthetic requires exactly one column in data.features; got {len(columns.features)}. "
            "Keep one column and set data.shape."
        )
    shape = columns.shape or SYNTHETIC_SHAPE
    classes = len(data.classes) if data.classes is not None else SYNTHETIC_CLASSES
    table = pa.Table.from_batches(synthetic(num_rows, shape, classes, seed=0))
    return table.rename_columns([columns.features[0], columns.label])
