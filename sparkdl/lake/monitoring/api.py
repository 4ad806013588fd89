"""The entry point of monitoring."""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import replace

from pyspark.sql import SparkSession

from sparkdl._base.credentials import mask_keys_in_errors, redact
from sparkdl.api.model import load as load_model
from sparkdl.config import Config, load
from sparkdl.config.retraining import LakeConfig, MonitorConfig
from sparkdl.errors import ConfigError, ConflictError, DataError
from sparkdl.fitting.arguments.base_models import use_stored_base
from sparkdl.lake.api import parse_partition_argument
from sparkdl.lake.monitoring.result import MonitorResult
from sparkdl.lake.monitoring.rows import ListedSource
from sparkdl.lake.monitoring.run import RUNS_BY_UNIT, MonitorRun, MonitorState
from sparkdl.lake.monitoring.store import MEASUREMENTS, RESULT, MonitorStore
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.promotion.gate import keep_average
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.serving import VERSION
from sparkdl.lake.sources.base import LakeSource, guard_reads
from sparkdl.lake.sources.factory import open_source
from sparkdl.read.spark.location import locate
from sparkdl.spark.session import use_driver_python
from sparkdl.spark.supervision import supervise_session
from sparkdl.spark.waits import watch_jobs
from sparkdl.tasks.registry import get_task


@mask_keys_in_errors()
def monitor(config: Config | str | os.PathLike[str], as_of: str, *, spark: SparkSession | None = None) -> MonitorResult:
    """Check stored predictions for drift and for a worse metric, and that scoring and retraining keep up.

    The result is added to the registry's report. Only partitions whose predictions or labels have changed since
    the last call are read.

    Forecasters are measured by the mean absolute error, and recommenders by the hit rate. Anomaly detectors and
    autoencoders have no metric. The metric is withheld if over 1% of the rows have a key with several labels. If the
    labels come from the stored predictions, score a partition again after correcting its labels.

    Times and Spark ML vectors are checked only for missing values. Two swapped columns with the same distribution show
    only in the metric. A pinned version gets a note instead of the alert `stale_retraining`.

    Args:
        config: Configuration with `[lake]`, `[registry]` and `[monitor]` sections, or the path of its TOML file.
        as_of: Last partition to consider, such as "2013-02-01". If an earlier call had a later one, nothing is stored.
        spark: Session to use. Defaults to the active session or a new local one.

    Returns:
        The measurements of each partition, version and slice, and the current alerts.

    Raises:
        ConfigError: If the configuration is invalid, no version is in production, or another call is in progress.
        DataError: If there are no predictions, or they or the labels are unreadable.
        ConflictError: If another writer has replaced or removed the rows that were read. Repeat the call.
    """
    config = config if isinstance(config, Config) else load(os.fspath(config))
    if config.lake is None or config.registry is None or config.monitor is None:
        missing = next(name for name in ("lake", "registry", "monitor") if getattr(config, name) is None)
        raise ConfigError(f"Monitoring requires a [{missing}] section in the configuration. See docs/monitoring.md.")
    as_of = parse_partition_argument(as_of, config.lake, "as_of")
    spark = spark or SparkSession.builder.getOrCreate()
    use_driver_python(spark)
    registry = Registry.at(config.registry.path, config.registry.name)
    status = registry.read_status()
    production = status.production or registry.require_production_version()
    model = load_model(production.model_path)
    task = get_task(model.data, model.model.loss)
    name = str(redact(config.monitor.path or config.monitor.table))
    partition = task.name_output_partition(config.lake.partition)
    stored = _describe_predictions(spark, config.monitor, config.lake, partition)
    spec, info = task.describe_input(model.data)
    columns = {*config.data.spec.required_columns, *config.monitor.key, *config.evaluation.slices}
    outputs = {VERSION, task.result_column, "probability"}
    store = MonitorStore(registry, name)
    with (
        supervise_session(spark),
        watch_jobs(spark, "monitor the predictions", long_tasks=True),
        store.lock(),
        closing(open_source(spark, stored, columns | outputs)) as predictions,
        closing(open_source(spark, config.lake, columns, spec=spec, info=info)) as table,
    ):
        with guard_reads(predictions), guard_reads(table):
            scored = ListedSource(stored, predictions, _list_predictions(predictions, name, as_of))
            lake = ListedSource(config.lake, table, table.list_partitions(as_of))
        run_class = RUNS_BY_UNIT.get(task.evaluation_unit, MonitorRun)
        resolved = keep_average(use_stored_base(config, production.model_path), production, model)
        run = run_class(resolved, registry, replace(status, production=production), model, scored, lake)
        saved = store.read(MEASUREMENTS)
        if saved is not None and saved["type"] != stored.type:
            saved = None
        # The measurements of a later run may hold labels that had not arrived yet.
        to_key = scored.listing.to_sort_key
        is_latest = saved is None or to_key(saved["as_of"]) <= to_key(as_of)
        with guard_reads(predictions), guard_reads(table):
            state, read = run.update(MonitorState.from_json(saved) if saved is not None and is_latest else None)
        result = run.conclude(state, name, read)
        if is_latest:
            store.write(MEASUREMENTS, {"as_of": as_of, "type": stored.type, **state.to_json()})
            store.write(RESULT, result.to_json())
            registry._update_report(even_without_runs=True)
        elif saved is not None:
            advice = f"If that was a mistake, delete {redact(store.folder)}."
            note = f"Nothing is stored, because an earlier run was as of {saved['as_of']}. {advice}"
            result = replace(result, notes=(*result.notes, note))
    return result


def _describe_predictions(spark: SparkSession, section: MonitorConfig, lake: LakeConfig, partition: str) -> LakeConfig:
    """Describe the stored predictions as a lake, in the format that their path holds."""
    form = "parquet"
    if section.path is not None:
        location = locate(spark, section.path, section.options)
        if location.table is not None and location.is_table:
            form = location.table.format
    return LakeConfig(partition, section.path, section.table, None, form, section.options, lake.type, lake.since)


def _list_predictions(source: LakeSource, name: str, as_of: str) -> Manifest:
    try:
        listing = source.list_partitions(as_of)
    except ConflictError:
        raise
    except DataError as e:  # the reader names the keys of a lake
        raise DataError(f"Cannot read the predictions: {str(e).replace('lake.path', 'monitor.path')}") from e
    if not listing.partitions:
        raise DataError(f"{name} has no predictions up to {as_of}. Score a partition first, or set a later as_of.")
    return listing
