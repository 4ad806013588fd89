"""Entry points for retraining: a single run, or a backfill over a range of partitions."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

from pyspark.sql import SparkSession

from sparkdl._base.credentials import mask_keys_in_errors
from sparkdl.config import Config, load
from sparkdl.config.choices import names_pretrained_model
from sparkdl.config.retraining import LakeConfig
from sparkdl.errors import ConfigError, ConflictError, DataError, IncompleteError
from sparkdl.fitting.arguments.base_models import use_stored_base
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.partitions.values import normalize_partition_value, parse_partition_value
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.run.runner import RetrainResult, RetrainRun
from sparkdl.lake.sources.base import guard_reads
from sparkdl.spark.supervision import supervise_session
from sparkdl.spark.waits import watch_jobs
from sparkdl.storage.location import Location


@mask_keys_in_errors()
def retrain(
    config: Config | str | os.PathLike[str],
    as_of: str,
    *,
    spark: SparkSession | None = None,
    dry_run: bool = False,
    force: bool = False,
    from_scratch: bool = False,
) -> RetrainResult:
    """Update the production model with new data partitions, and promote the result if it passes evaluation.

    A failed run leaves the registry unchanged, apart from an entry in its run history.

    The adaptive policy fits a new model on all partitions if the features, their encoding, the network or the loss have
    changed, if an empty column has gained values, or if a new tag has appeared. In the following cases it also tries a
    new model, but discards that model if it is probably worse than the update:

    - An update has not learned a new class.
    - A tenth of a column's new values are well outside the column's range.
    - The history has doubled, or most of a large vocabulary is no longer in use.

    docs/retraining.md gives the five rules of a promotion. They have these special cases:

    - With fewer than 10 held-out rows, both policies warn. The adaptive policy skips rule 1, and the holdout policy
      rejects the candidate if `evaluation.confidence` is above 0.5.
    - If no held-out row is usable, or the metric is undefined, as is the AUC of one class, the adaptive policy keeps
      the production version. The holdout policy stops the run.
    - After a sudden change, a candidate may gain on the new partitions and lose on the earlier ones. The adaptive
      policy skips rules 1 and 4 if the gain is at least a quarter of the loss. A large loss, or a result worse than a
      constant prediction, is accepted only if the latest two partitions both show the change.
    - For a new class, the adaptive policy skips rule 1 if `evaluation.confidence` is below 0.5. Both policies warn
      until held-out rows prove that the class is learned.
    - If the production version cannot read the rows, the candidate only has to reach `evaluation.floor` and match a
      constant prediction.

    Args:
        config: Configuration with `[lake]` and `[registry]` sections, or the path of its TOML file.
        as_of: Last partition to consider, such as "2013-02-01". If a run for this value has already completed, its
            result is returned.
        spark: Session to use. Defaults to the active session or a new local one.
        dry_run: Only plan the run and check the data. Nothing is trained or written.
        force: Repeat a completed run, starting from the same parent version.
        from_scratch: Initialize new weights. The holdout policy requires this after a change of the features or the
            network.

    Returns:
        The promotion decision and the run record. The decision is "quarantined" if all new partitions are broken.

    Raises:
        DataError: If there is no new data, the data is unreadable, or a data check stops the run.
        ConflictError: If another writer has replaced or removed data that the run has read. Repeat the call.
        ConfigError: If the configuration is invalid or another run holds the registry's lock.
        TrainingError: If training fails.
        IncompleteError: If the run has finished, but `registry.mlflow` was not updated. The error's `result` holds the
            run's result.

    Example:
        >>> import pyarrow as pa, pyarrow.parquet as pq
        >>> from sparkdl.config import from_dict
        >>> rows = pa.table({"x": range(60), "y": [0] * 30 + [1] * 30, "day": [1, 2, 3] * 20})
        >>> pq.write_to_dataset(rows, "lake", partition_cols=["day"])
        >>> sections = {
        ...     "data": {"features": ["x"], "label": "y"},
        ...     "lake": {"path": "lake", "partition": "day", "type": "int"},
        ...     "training": {"epochs": 1, "workers": 1},
        ...     "registry": {"path": "registry", "name": "demo"},
        ... }
        >>> retrain(from_dict(sections, folder=os.getcwd()), "3", spark=spark).decision
        'promoted'
    """
    config = load_retraining_config(config)
    assert config.lake is not None
    partition = parse_partition_argument(as_of, config.lake, "as_of")
    spark = spark or SparkSession.builder.getOrCreate()
    config = use_registered_base(config)
    with open_lake_and_registry(config, spark, "retrain the model") as (lake, registry):
        run = RetrainRun(config, registry, lake, partition, force, from_scratch)
        return run.dry_run() if dry_run else run.run()


def load_retraining_config(config: Config | str | os.PathLike[str]) -> Config:
    """Read a configuration if it is a path, and raise ConfigError unless it suits retraining."""
    config = config if isinstance(config, Config) else load(os.fspath(config))
    if config.lake is None or config.registry is None:
        missing = "lake" if config.lake is None else "registry"
        raise ConfigError(f"Retraining requires a [{missing}] section in the configuration. See docs/retraining.md.")
    for key, value in (("output.model", config.output.model), ("checkpoint.folder", config.checkpoint.folder)):
        if value is not None:
            raise ConfigError(f"Remove {key}: retraining stores its models and checkpoints in the registry.")
    return config


def use_registered_base(config: Config) -> Config:
    """Return `config` with a pretrained `model.name` resolved from the registry's production or latest version.

    Call this only after Spark has started.
    """
    if config.registry is None or not names_pretrained_model(config.model.name):
        return config
    registry = Registry.at(config.registry.path, config.registry.name)
    version = registry.get_production_version() or registry.latest()
    return use_stored_base(config, None if version is None else version.model_path)


@contextmanager
def open_lake_and_registry(
    config: Config, spark: SparkSession | None, purpose: str
) -> Iterator[tuple[LakeTable, Registry]]:
    """Open the lake and the registry of a configuration, and supervise the Spark jobs that serve `purpose`."""
    assert config.registry is not None
    spark = spark or SparkSession.builder.getOrCreate()
    registry = Registry.at(config.registry.path, config.registry.name)
    Location(registry.files, registry.root).require_outside_tables("registry.path")
    with supervise_session(spark), watch_jobs(spark, purpose, long_tasks=True), LakeTable(config, spark) as lake:
        yield lake, registry


def retrain_range(
    config: Config | str | os.PathLike[str],
    first: str,
    last: str,
    *,
    spark: SparkSession | None = None,
    force: bool = False,
) -> Iterator[RetrainResult | DataError]:
    """Backfill: call `retrain` for each partition in a range, in order.

    Args:
        config: Configuration with `[lake]` and `[registry]` sections, or the path of its TOML file.
        first: First partition value.
        last: Last partition value, inclusive.
        spark: Session to use. Defaults to the active session or a new local one.
        force: Repeat runs that have already completed.

    Yields:
        Each run's result, or the DataError that stopped it. Later runs continue after a DataError.

    Raises:
        DataError: If the range contains no partition.
        ConflictError: If another writer has replaced or removed data that a run has read. Repeat the call.
        ConfigError: If the configuration is invalid or another run holds the registry's lock.
        TrainingError: If training fails.
        IncompleteError: After the last run, if `registry.mlflow` was not updated.
    """
    config = config if isinstance(config, Config) else load(os.fspath(config))
    spark = spark or SparkSession.builder.getOrCreate()
    unfinished = None
    for value in list_partition_range(config, first, last, spark):
        try:
            yield retrain(config, value, spark=spark, force=force)
            unfinished = None
        except IncompleteError as e:  # the next run tries again
            unfinished = e
            yield e.result
        except ConflictError:  # a later run would make it impossible to repeat this one
            raise
        except DataError as e:
            yield e
    if unfinished is not None:
        raise unfinished


def list_partition_range(config: Config, first: str, last: str, spark: SparkSession) -> list[str]:
    """List the partitions from `first` to `last`, inclusive. Raise DataError if there are none."""
    if config.lake is None:
        raise ConfigError("Retraining requires a [lake] section in the configuration. See docs/retraining.md.")
    kind = config.lake.type
    start = parse_partition_value(parse_partition_argument(first, config.lake, "the first partition"), kind)
    end = parse_partition_argument(last, config.lake, "the last partition")
    config = use_registered_base(config)
    with watch_jobs(spark, "list the partitions"), LakeTable(config, spark) as lake, guard_reads(lake):
        seen = lake.list_partitions(end)
    partitions = [value for value in seen.partition_values if parse_partition_value(value, kind) >= start]  # type: ignore[operator]
    if not partitions:
        raise DataError(f"The lake has no partitions from {first} to {last}. Check the range and lake.path.")
    return partitions


def parse_partition_argument(text: str, lake: LakeConfig, argument_name: str) -> str:
    """Normalize a partition value given by the caller, raising ConfigError if it is invalid."""
    try:
        return normalize_partition_value(str(text), lake.type, argument_name)
    except DataError as e:  # here the argument is at fault, not the data
        raise ConfigError(str(e)) from None
