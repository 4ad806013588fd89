"""Retraining as users call it: one night, or all nights of a time that has passed."""

from __future__ import annotations

from collections.abc import Iterator

from pyspark.sql import SparkSession

from sparkdl.config import Config, load
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.partitions.values import canonical, typed
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.run.runner import Night, NightRun

__all__ = ["retrain", "retrain_range"]


def retrain(
    config: Config | str,
    as_of: str,
    *,
    spark: SparkSession | None = None,
    dry_run: bool = False,
    force: bool = False,
    anew: bool = False,
) -> Night:
    """Train the version in service on what is new in the lake, and put the result in its place if it is good enough.

    config: a configuration with the sections [lake] and [registry], or its file. as_of: the last partition that is
      seen; later ones do not exist for this night. A night that was done before is not repeated, and says so.
    spark: the active session, or one on this machine, if None.
    dry_run: only say what would be trained on, and what the checks find; nothing is written.
    force: repeat a night that was done before, from the version that it went on from.
    anew: start without the weights of the version in service, which other features or another network ask for.

    Errors: DataError where nothing is new or a check stops the night, ConfigError, TrainingError. The registry is then
    as it was, but for a record of the run.
    """
    config = load(config) if isinstance(config, str) else config
    if config.lake is None or config.registry is None:
        missing = "lake" if config.lake is None else "registry"
        raise ConfigError(f"retraining needs the section [{missing}]; docs/retraining.md shows one.")
    for key, value in (("output.model", config.output.model), ("checkpoint.folder", config.checkpoint.folder)):
        if value is not None:
            raise ConfigError(f"{key}: versions and checkpoints of a night lie in the registry. Leave it out.")
    spark = spark or SparkSession.builder.getOrCreate()
    night = _night(as_of, config, "the night")
    registry = Registry.at(config.registry.path, config.registry.name)
    with LakeTable(config, spark) as lake:
        run = NightRun(config, registry, lake, night, force, anew)
        return run.plan() if dry_run else run.run()


def retrain_range(
    config: Config, first: str, last: str, *, spark: SparkSession | None = None, force: bool = False
) -> Iterator[Night | DataError]:
    """The nights of all partitions from `first` to `last`, in order, each as it would have been then.

    A night that the data stop yields its error, and the next one follows, as on a schedule. Errors: as `retrain`.
    """
    if config.lake is None:
        raise ConfigError("retraining needs the section [lake]; docs/retraining.md shows one.")
    spark, kind = spark or SparkSession.builder.getOrCreate(), config.lake.type
    start, end = typed(_night(first, config, "the first night"), kind), _night(last, config, "the last night")
    with LakeTable(config, spark) as lake:
        seen = lake.manifest(end)
    nights = [value for value in seen.values if typed(value, kind) >= start]  # type: ignore[operator]
    if not nights:
        raise DataError(f"the lake holds no partition from {first} to {last}. Check both, and lake.path.")
    for value in nights:
        try:
            yield retrain(config, value, spark=spark, force=force)
        except DataError as e:
            yield e


def _night(text: str, config: Config, what: str) -> str:
    """The partition that is named, as records have it. Errors: ConfigError."""
    assert config.lake is not None
    try:
        return canonical(text, config.lake.type, what)
    except DataError as e:  # of a partition in the lake it would be one
        raise ConfigError(str(e)) from None
