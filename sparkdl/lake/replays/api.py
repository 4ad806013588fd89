"""The entry point of a replay."""

from __future__ import annotations

import copy
import logging
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace

from pyspark.sql import SparkSession

from sparkdl._base.credentials import mask_keys_in_errors
from sparkdl._base.logs import inform
from sparkdl.config import Config, load
from sparkdl.config.retraining import RegistryConfig
from sparkdl.errors import ConflictError, DataError
from sparkdl.lake.api import list_partition_range, retrain, use_registered_base
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.replays.result import ReplayResult, ReplayStep
from sparkdl.lake.replays.scoring import FinishedRun, score_runs
from sparkdl.lake.run.policy import choose_policy

log = logging.getLogger(__name__)


@mask_keys_in_errors()
def replay(
    config: Config | str | os.PathLike[str], first: str, last: str, *, spark: SparkSession | None = None
) -> ReplayResult:
    """Run retraining on past partitions in a temporary registry, and score each partition before it is learned.

    The policy is the one that `retrain` would use now. The configured registry is only read, and MLflow is not used.
    Partitions that are still quarantined after the last run are not scored.

    Args:
        config: Configuration with a `[lake]` section, or the path of its TOML file.
        first: The partition as of which the first version is trained.
        last: Last partition, inclusive.
        spark: Session to use. Defaults to the active session or a new local one.

    Returns:
        The metric of each partition, beside those of the first version and of a constant prediction.

    Raises:
        DataError: If the range has fewer than two partitions, or no run can train a model.
        ConflictError: If another writer has replaced or removed data that the replay reads. Repeat the call.
        ConfigError: If the configuration is invalid.
        TrainingError: If training fails.

    Example:
        >>> import pyarrow as pa, pyarrow.parquet as pq
        >>> from sparkdl.config import from_dict
        >>> rows = pa.table({"x": range(60), "y": [0] * 30 + [1] * 30, "day": [1, 2, 3] * 20})
        >>> pq.write_to_dataset(rows, "lake", partition_cols=["day"])
        >>> sections = {
        ...     "data": {"features": ["x"], "label": "y"},
        ...     "lake": {"path": "lake", "partition": "day", "type": "int"},
        ...     "training": {"epochs": 1, "workers": 1},
        ... }
        >>> [step.rows for step in replay(from_dict(sections, folder=os.getcwd()), "2", "3", spark=spark).steps]
        [0, 20]
    """
    config = config if isinstance(config, Config) else load(os.fspath(config))
    spark = spark or SparkSession.builder.getOrCreate()
    config = use_registered_base(config)
    partitions = list_partition_range(config, first, last, spark)
    if len(partitions) < 2:
        raise DataError(f"A replay needs at least two partitions; got only {partitions[0]}. Widen the range.")
    with tempfile.TemporaryDirectory(prefix="sparkdl-replay-") as folder:
        url = f"file:{folder}"  # a plain path could mean the cluster's default file system
        config = _redirect_to(config, url)
        runs = _run_each(config, spark, partitions, Registry.at(url, "replay"))
        return score_runs(config, spark, runs, partitions[-1])


def _redirect_to(config: Config, folder: str) -> Config:
    """Return the configuration with a registry in `folder`, and the policy that its own registry would get."""
    own = config.registry
    production = None if own is None else Registry.at(own.path, own.name).get_production_version()
    redirected = copy.copy(config)  # unlike `replace`, this keeps the record of which keys the user has set
    temporary = replace(own or RegistryConfig(folder, "replay"), path=folder, name="replay", mlflow=None)
    object.__setattr__(redirected, "registry", temporary)
    object.__setattr__(redirected, "window", replace(config.window, policy=choose_policy(redirected, production)))
    return redirected


def _run_each(
    config: Config, spark: SparkSession, partitions: Sequence[str], registry: Registry
) -> Iterator[FinishedRun]:
    error = None
    for value in partitions:
        start = time.monotonic()
        try:
            decision = retrain(config, value, spark=spark).decision
        except ConflictError:
            raise
        except DataError as e:
            inform(log, "The run as of %s was stopped: %s", value, e)
            decision = "stopped"
            error = e
        step = ReplayStep(value, decision, round(time.monotonic() - start, 2))
        status = registry.read_status()
        yield FinishedRun(step, status.production, status.quarantine)
    if error is not None and registry.latest() is None:
        raise error
