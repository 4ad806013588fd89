"""Batch and streaming inference with a registry's production version."""

from __future__ import annotations

import logging
import os
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Literal

from pyspark.sql import Column, DataFrame, DataFrameWriter, Observation, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import IntegralType, StructField, TimestampNTZType, TimestampType

from sparkdl._base.credentials import SQL_MASK, is_masked, mask_keys_in_errors, redact
from sparkdl._base.device_jobs import check_device
from sparkdl._base.devices import Device
from sparkdl._base.logs import inform
from sparkdl.api.model import TrainedModel, load
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.config.retraining import DataQualityChecksConfig, EventsConfig, LakeConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.delta_output import DeltaOutput
from sparkdl.lake.output.copies import CopiedColumns
from sparkdl.lake.output.folders import require_earlier_predictions
from sparkdl.lake.output.partitions import overwrite_dynamically, overwrite_partitions, try_writer
from sparkdl.lake.output.pins import Pins, report_conflicts
from sparkdl.lake.output.progress import ScoringJob
from sparkdl.lake.output.resuming import ResumableScoring
from sparkdl.lake.output.tables import TableOutput, find_table_output
from sparkdl.lake.partitions.holdout import select_held_out_rows
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.values import normalize_partition_value
from sparkdl.lake.partitions.window import select_labeled
from sparkdl.lake.registry.outputs import record_output
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.registry.version import Version
from sparkdl.lake.sources.base import guard_reads, verify_reads
from sparkdl.lake.sources.expressions import row_hash
from sparkdl.lake.sources.factory import open_source
from sparkdl.lake.validation.quarantine import Quarantine
from sparkdl.read.io.copies import map_copied_columns
from sparkdl.read.source.frames import convert_frame
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.file_options import check_file_options
from sparkdl.read.spark.hadoop_fs import anchor_local_path, to_spark_url
from sparkdl.read.spark.location import locate
from sparkdl.read.spark.scored_files import require_features_in_query
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.waits import watch_jobs
from sparkdl.storage.filesystems import is_remote, is_within
from sparkdl.storage.pinning import pin_replaced_files
from sparkdl.storage.staging import recover
from sparkdl.tasks.registry import get_task

log = logging.getLogger(__name__)

VERSION = "model_version"
OutputForm = Literal["parquet", "delta", "iceberg"]


class ServedModel:
    """A model that always scores with the registry's current production version.

    The version is looked up on every call, so a `foreachBatch` stream picks up promotions without a restart.

    Args:
        registry: Registry to load versions from.
        int8: Whether to score with int8 weights, as `TrainedModel.quantized` does.
        tolerant: Whether to give invalid rows null predictions instead of raising, as
            `TrainedModel.with_invalid_rows_allowed` does.
        top_k: Length of a recommender's lists, or the number of most probable labels to add for a classifier.
        quantiles: Levels that a forecaster adds to its forecasts.
        mean: Whether a forecaster adds the mean.
        version: Number of a version to score with instead of the one in production.
        device: Where to score, as in `TrainedModel.with_device`.
    """

    def __init__(
        self,
        registry: Registry,
        int8: bool = False,
        tolerant: bool = False,
        *,
        top_k: int = 0,
        quantiles: Sequence[float] = (),
        mean: bool = False,
        version: str | int | None = None,
        device: Device | None = None,
    ) -> None:
        self.registry = registry
        self._device = device and check_device("ServedModel", device)
        self._version = version
        self.int8 = int8
        self.tolerant = tolerant
        options = {"k": top_k, "quantiles": tuple(quantiles), "mean": mean}
        self._options = {name: value for name, value in options.items() if value}
        self._loaded: tuple[str, TrainedModel] | None = None
        self._about: Mapping[str, Any] = {}  # a recreated registry reuses version names

    def load_production_model(self) -> tuple[str, TrainedModel]:
        """Load the production version, unless it is already loaded.

        Returns:
            The version's name and its model.

        Raises:
            ConfigError: If no version is in production.
        """
        registry = self.registry
        version = registry.require_production_version() if self._version is None else registry.version(self._version)
        if self._loaded is None or (self._loaded[0], self._about) != (version.name, version.about):
            model = load(version.model_path)
            model = model.quantized() if self.int8 else model
            model = model.with_device(self._device) if self._device else model
            self._loaded = version.name, model.with_invalid_rows_allowed() if self.tolerant else model
            self._about = version.about
            log.info("scoring with version %s of %s", version.name, self.registry.root)
        return self._loaded

    def transform(self, df: DataFrame) -> DataFrame:
        """Score a DataFrame with the production version.

        Args:
            df: Rows with the model's feature columns, or the histories for a forecaster or a recommender.

        Returns:
            The output of `TrainedModel.transform`, `forecast` or `recommend`, plus a `model_version` column.

        Raises:
            ConfigError: If no version is in production.
            DataError: If `df` lacks a feature or already has a `model_version` column.
        """
        version, model = self.load_production_model()
        return _predict_with_version_column(convert_frame(df, model.data.spec), version, model, self._options)


@mask_keys_in_errors()
def score_partition(
    served: ServedModel,
    as_of: str,
    out: str,
    *,
    lake: str | None = None,
    form: OutputForm = "parquet",
    options: Mapping[str, str] | None = None,
    lake_options: Mapping[str, str] | None = None,
    lake_sql: str | None = None,
    spark: SparkSession | None = None,
    future: DataFrame | None = None,
) -> tuple[str, int | None]:
    """Predict one partition of the input table, such as one day, with the production model and write the results.

    The same partition of the output is overwritten, so repeating a call is safe. With an expensive model, the repeated
    call scores only the rows that the first did not finish. A forecaster or a recommender reads
    the partitions up to `as_of` as its histories, except the quarantined ones and those that its run excluded. Its
    results become the partition `as_of`. If they have a column with the name of the partition column, such as a
    forecast's date, the output is partitioned by "as_of".

    Args:
        served: Model to score with.
        as_of: Value of the partition to score.
        out: Output folder, or the path or catalog name of a table. Its other partitions are left unchanged.
        lake: Path to read instead of the training lake, with the same layout and format.
        form: "parquet" for partition folders, or "delta" or "iceberg" for one transaction per call. With "parquet", an
            existing table keeps its own format.
        options: Options of the writer, such as `compression` or deltalake's storage settings.
        lake_options: Additions to the version's stored `lake.options`. Credentials are never stored, so pass them here
            or in environment variables.
        lake_sql: Query to run instead of the stored `lake.sql`. Required if credentials were masked in that query.
        spark: Session to use. Defaults to the active session or a new local one.
        future: A forecaster's `future` columns for the steps to forecast, as in `TrainedModel.forecast`.

    Returns:
        The version's name and the number of rows written. The number is None if a Delta table was up to date.

    Raises:
        DataError: If the partition is missing or empty, or its rows violate a constraint of the Delta table.
        ConfigError: If no version is in production, a required `lake_sql` is missing, or `out` is the lake, holds other
            files or is a table that cannot be written.
        ConflictError: If another writer changes the rows that are read or replaced. Repeat the call.
    """
    version, model = served.load_production_model()
    about = served.registry.version(version).about
    config = _restore_lake_config(about, lake, lake_options or {}, lake_sql)
    is_lake_path = config.path is not None and is_within(str(out), config.path) and is_within(config.path, str(out))
    if is_lake_path or str(out).lower() == (config.table or "").lower():
        raise ConfigError(f"{out} is the lake itself, whose rows would be replaced. Choose another output path.")
    spark = spark or SparkSession.builder.getOrCreate()
    value = normalize_partition_value(str(as_of), config.type, "as_of")
    if config.events and config.sql is None:  # the earlier rows need no histories
        to_key = Manifest("", config.type).to_sort_key
        config = replace(config, since=max(value, config.since or value, key=to_key))
    histories = [events.column for events in config.events]  # not stored, because a copy would outlive an erasure
    waits = watch_jobs(spark, "score the partition", long_tasks=True)
    table = find_table_output(spark, str(out), form, options or {})
    task = get_task(model.data, model.model.loss)
    score_options = served._options | ({} if future is None else {"future": convert_frame(future)})
    task.check_score_options(score_options)
    column = task.name_output_partition(config.partition)
    copies = CopiedColumns.find(spark, table, str(out), form, [column])
    spec, info = task.describe_input(model.data)
    with waits, ExitStack() as stack:
        source = stack.enter_context(closing(open_source(spark, config, spec=spec, info=info, _copies=copies.target)))
        stack.enter_context(report_conflicts(str(out), partial(verify_reads, source)))
        uses_deltalake = table is not None and table.prefers_deltalake()
        if table is None:
            files = locate(spark, str(out)).files
            recover(files, str(out))
            pins = Pins(pin_replaced_files(files, str(out)))
        else:
            pins = table.pin(prefer_deltalake=uses_deltalake)
        pins = replace(pins, verify_input=partial(verify_reads, source))
        manifest = source.list_partitions(value)
        _require_partition(manifest, value, config)
        needed = task.select_scoring_partitions(_list_sound_partitions(served.registry, manifest, value, about), value)
        weights = zlib.crc32(model.params.tobytes())  # a recreated registry reuses version names
        digests = (p.digest for p in manifest.partitions if p.value in needed)
        inputs = [f"{version} {weights}{served.int8 * ' int8'} {config.path or config.table}", *digests]
        inputs += [f"{name}={_identify_option(option)}" for name, option in score_options.items()]
        delta = DeltaOutput(str(out), column, value, f"sparkdl {served.registry.name}", " ".join(inputs), options or {})
        if uses_deltalake and delta.is_up_to_date():
            return version, None
        features = source.read(manifest, needed)
        if info is not None:
            require_features_in_query(features, info, reads_all=True)
        score = partial(_predict_with_version_column, version=version, model=model, options=score_options)
        scored = score(features)
        keeps_input_rows = column in scored.columns
        if not keeps_input_rows:
            partition = source.read(manifest, [value]).select(quote_column(config.partition).alias(column))
            scored = features = scored.crossJoin(F.broadcast(partition.limit(1)))
        known = features if keeps_input_rows else partition.limit(1)
        stored = scored.drop(*histories)
        copies = copies.fit(known, stored, [name for name in map_copied_columns(stored.columns) if name != column])
        if table is None:
            check_file_options(spark, "parquet", options or {}, writing=True)
            require_earlier_predictions(locate(spark, str(out)), stored, [task.result_column], [column], value=value)
        else:
            table.require_earlier_predictions([task.result_column])
        target = locate(spark, str(out)) if table is None else table.target
        record_output(served.registry, target if isinstance(target, str) else target.path)
        if keeps_input_rows:  # by which the finished predictions are recognized
            choices = (version, served.int8, served.tolerant, served._options)
            job = ScoringJob(f"{config.path or config.table} {value}", choices)
            scoring = stack.enter_context(ResumableScoring(job, model.scorer, score, str(out), table, options or {}))
            if scoring.scorer.row_cost.is_expensive:
                _try_writing(copies.select(stored).limit(0), str(out), column, table, options or {})
            scored = scoring.run(features, scored)
        scored = copies.select(scored.drop(*histories))
        if table is None:
            rows = _write_parquet(scored, str(out), column, options or {}, pins)
        else:
            rows = _write_table(scored, features, table, delta, pins, uses_deltalake)
    if not rows:
        raise DataError(f"Partition {value} of the lake has no rows to score. The output {out} is unchanged.")
    return version, rows


@contextmanager
def open_labeled_partition(
    spark: SparkSession,
    registry: Registry,
    version: Version,
    model: TrainedModel,
    as_of: str,
    *,
    lake: str | None,
    lake_options: Mapping[str, str],
    lake_sql: str | None,
) -> Iterator[tuple[str, DataFrame]]:
    """Yield the latest partition of a version's lake whose labels are complete at `as_of`, and its rows.

    The rows include the earlier partitions if the model needs histories. If the version or the production version has
    learned the partition, only its held-out rows are included.
    """
    config = _restore_lake_config(version.about, lake, lake_options, lake_sql)
    value = normalize_partition_value(as_of, config.type, "as_of")
    task = get_task(model.data, model.model.loss)
    spec, info = task.describe_input(model.data)
    with closing(open_source(spark, config, spec=spec, info=info)) as source, guard_reads(source):
        manifest = source.list_partitions(value)
        if not config.label_delay:
            _require_partition(manifest, value, config)
        labeled = select_labeled(manifest, manifest.partition_values, value, config.label_delay)
        if not labeled:
            raise DataError(
                f"No partition has complete labels as of {value}, because lake.label_delay is {config.label_delay:g}. "
                "Set a later --as-of."
            )
        value = labeled[-1]
        sound = [each for each in _list_sound_partitions(registry, manifest, value, version.about) if each in labeled]
        rows = source.read(manifest, task.select_scoring_partitions(sound, value))
        own = registry.read_manifest(version)
        production = registry.get_production_version()
        latest = own if production is None else registry.read_manifest(production)
        for trained in (own, latest):  # so that both versions are scored on the same rows
            if value not in trained.partition_values:
                continue
            if (held_out := select_held_out_rows(rows, config, spec or model.data.spec, trained, value)) is not None:
                log.info("partition %s was trained on, so only its held-out rows are scored", value)
                rows = held_out
                break
            if trained is own:
                raise DataError(
                    f"Version {version.name} may have learned all rows of partition {value}, which would flatter it. "
                    f"Set --as-of to a partition after {own.partition_values[-1]}, or name other data."
                )
        yield value, rows


def _require_partition(manifest: Manifest, value: str, config: LakeConfig) -> None:
    if value in manifest.partition_values:
        return
    latest = f" The latest before it is {manifest.partition_values[-1]}." if manifest.partition_values else ""
    fix = "Set as_of (--as-of) to an existing partition."
    if config.sql is not None:
        fix += (
            " If lake.sql leaves out partitions without labels, pass a query that keeps them with --lake-sql "
            "(lake_sql= in Python), and retrain with lake.label_delay instead of that filter."
        )
    raise DataError(f"The lake has no partition {value}.{latest} {fix}")


def _list_sound_partitions(registry: Registry, manifest: Manifest, as_of: str, about: Mapping[str, Any]) -> list[str]:
    """List `as_of`, and the earlier partitions that are neither quarantined nor excluded by the run of a version."""
    checks = DataQualityChecksConfig(exclude=tuple(about["config"].get("checks", {}).get("exclude", ())))
    skipped = Quarantine(checks, manifest, registry.read_status().quarantine).skipped - {as_of}
    return [value for value in manifest.partition_values if value not in skipped]


def _identify_option(option: Any) -> Any:
    """Return a scoring option, or a hash of its rows if it is a DataFrame."""
    if not isinstance(option, DataFrame):
        return option
    with translate_spark_errors():
        return option.agg(F.sum(row_hash(option).cast("decimal(38,0)"))).collect()[0][0]


def _restore_lake_config(
    about: Mapping[str, Any], path: str | None, overrides: Mapping[str, str], sql: str | None
) -> LakeConfig:
    """Rebuild a model version's `[lake]` configuration. Redacted credentials must come from the environment."""
    stored = about.get("config", {}).get("lake")
    if stored is None:
        raise ConfigError("The version has no lake, because retraining did not publish it. Name the data instead.")
    if sql is not None:
        stored = {**stored, "sql": sql}
    if SQL_MASK in (stored.get("sql") or ""):
        raise ConfigError(
            "The model's lake.sql query contained credentials, which the registry does not store. Pass the complete "
            "query with --lake-sql (lake_sql= in Python)."
        )
    redact(stored.get("sql"), "lake.sql")  # registers the secrets, so that error messages mask them
    settings = {**stored, "options": _drop_masked({**stored.get("options", {}), **overrides}), "events": ()}
    for events in stored.get("events", ()):
        own = events["options"]
        own = {**own, **{name: overrides[name] for name in own if name in overrides and is_masked(own[name])}}
        settings["events"] += (EventsConfig(**{**events, "options": _drop_masked(own)}),)
    if path is not None:
        settings["path"] = path if is_remote(str(path)) or str(path).startswith("file:") else os.path.abspath(path)
    return LakeConfig(**settings)


def _drop_masked(options: Mapping[str, Any]) -> dict[str, Any]:
    if masked := [name for name, value in options.items() if is_masked(value)]:
        inform(log, "The registry does not store %s; using credentials from the environment", ", ".join(masked))
    return {name: value for name, value in options.items() if name not in masked}


def _try_writing(
    empty: DataFrame, out: str, column: str, table: TableOutput | None, options: Mapping[str, str]
) -> None:
    """Raise the errors about column types, options and permissions that the writer would raise after the scoring."""
    if table is None:
        writer = empty.write.format("parquet").partitionBy(column).options(**options)
        try_writer(writer, empty.sparkSession, out, [column])
    else:
        table.check(empty.withColumn(column, _convert_partition_column(empty.schema[column], table)), [column])


def _write_table(
    scored: DataFrame, features: DataFrame, table: TableOutput, delta: DeltaOutput, pins: Pins, uses_deltalake: bool
) -> int:
    """Replace one partition of a table, and return the number of rows written.

    deltalake is preferred, because the connector cannot record which model and input a partition came from.
    """
    partition = _convert_partition_column(scored.schema[delta.column], table)
    scored = scored.withColumn(delta.column, partition)
    if uses_deltalake and table.prefers_deltalake(scored):
        return delta.write(scored, _pins=pins)
    with translate_spark_errors():
        rows = features.count()
    if rows:
        table.write(scored, [delta.column], features.withColumn(delta.column, partition), pins)
    return rows


def _convert_partition_column(field: StructField, table: TableOutput) -> Column:
    """Convert the lake's partition column, which is a 64-bit integer or a time without a zone, to the table's type."""
    column = quote_column(field.name)
    stored = next((other.dataType for other in table.schema if other.name.lower() == field.name.lower()), None)
    if isinstance(field.dataType, IntegralType) and isinstance(stored, IntegralType):
        return column.cast(stored)
    is_new_delta = stored is None and table.format == "delta"  # TIMESTAMP_NTZ would require a newer Delta protocol
    if isinstance(field.dataType, TimestampNTZType) and (is_new_delta or isinstance(stored, TimestampType)):
        return F.concat(column.cast("string"), F.lit("Z")).cast("timestamp")  # partition values are in UTC
    return column


def _write_parquet(scored: DataFrame, path: str, partition: str, options: Mapping[str, str], pins: Pins) -> int:
    """Overwrite only the partitions that occur in `scored`, and return the number of rows written."""
    location = locate(scored.sparkSession, path)
    observations = []

    def create_writer() -> DataFrameWriter:
        observations.append(Observation())  # each serves one attempt
        counted = scored.observe(observations[-1], F.count(F.lit(1)).alias("rows"))
        return counted.write.format("parquet").partitionBy(partition).options(**options)

    url = anchor_local_path(to_spark_url(path, scored.sparkSession), scored.sparkSession)
    with translate_spark_errors():
        may_be_invisible = is_connect_session(scored.sparkSession) and not location.files.exists(url)
        if may_be_invisible and overwrite_dynamically(create_writer(), url):
            pins.verify_input()
        else:
            overwrite_partitions(create_writer(), location.files, url, 1, pins)
    return int(observations[-1].get["rows"])


def _predict_with_version_column(
    df: DataFrame, version: str, model: TrainedModel, options: Mapping[str, Any]
) -> DataFrame:
    if VERSION in df.columns:
        raise DataError(f"The input already has a column {VERSION!r}, which scoring adds. Drop or rename it.")
    scored: DataFrame = get_task(model.data, model.model.loss).score_frame(model, df, **options)
    return scored.withColumn(VERSION, F.lit(version))
