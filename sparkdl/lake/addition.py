"""Adding a model that was trained elsewhere to a registry."""

from __future__ import annotations

import hashlib
import json
import math
import os
import posixpath
from dataclasses import replace

from pyspark.sql import SparkSession

import sparkdl
from sparkdl._base.credentials import mask_keys_in_errors, redact
from sparkdl.api.model import TrainedModel, load
from sparkdl.config import Config
from sparkdl.config.load import to_full_dict
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.adaptive.retention import extend_retention
from sparkdl.lake.api import load_retraining_config, open_lake_and_registry, parse_partition_argument
from sparkdl.lake.partitions.manifest import format_partition_values
from sparkdl.lake.promotion.baseline import describe_baseline
from sparkdl.lake.promotion.gate import AVERAGES, PromotionVerdict, choose_metric
from sparkdl.lake.promotion.scores import MetricComparison, check_models_comparable, check_same_goal
from sparkdl.lake.registry.reader import MANIFEST
from sparkdl.lake.registry.status import QuarantineEntry
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.maintenance import maintain_registry
from sparkdl.lake.run.policy import choose_policy
from sparkdl.lake.run.runner import STATISTICS, RetrainResult, RetrainRun
from sparkdl.lake.run.sampling import PartitionSampler
from sparkdl.lake.run.selection import Ancestry, DataSelector
from sparkdl.lake.run.threshold import ThresholdHeir
from sparkdl.lake.sources.base import guard_reads
from sparkdl.storage.records import encode_checksummed_json, stringify_non_finite
from sparkdl.tasks.registry import get_task

LAST_VALUES = {"date": "9999-01-01", "timestamp": "9999-01-01", "int": str(2**63 - 1), "string": "\uffff"}


@mask_keys_in_errors()
def add_version(
    config: Config | str | os.PathLike[str],
    model: TrainedModel | str | os.PathLike[str],
    *,
    as_of: str | None = None,
    spark: SparkSession | None = None,
) -> RetrainResult:
    """Add a trained model to a registry, and put it into production unless production is pinned.

    The model is assumed to have trained on every row up to `as_of`, including rows that were since deleted from the
    lake. Retraining therefore evaluates it only on later partitions, and `erase` always deletes it. The lake's rows up
    to `as_of` become the reference of the data checks and the monitor. Anomalous partitions are quarantined, as in a
    first retraining run. A model without a threshold takes the production version's.

    Args:
        config: Configuration with `[lake]` and `[registry]` sections, or the path of its TOML file.
            `model.settings.to_toml()` gives the other sections.
        model: The model, or its folder.
        as_of: Last partition that the model may have learned. Defaults to the lake's latest.
        spark: Session to use. Defaults to the active session or a new local one.

    Returns:
        The decision, and a run record that names the new version.

    Raises:
        ConfigError: If the configuration does not describe the model, or a run holds the registry's lock.
        DataError: If the lake has no usable partition, or a data check fails.
        IncompleteError: If the version was added, but `registry.mlflow` was not updated. Repeat the call.
    """
    config = load_retraining_config(config)
    assert config.lake is not None
    until = None if as_of is None else parse_partition_argument(as_of, config.lake, "as_of")
    with open_lake_and_registry(config, spark, "add the model") as (lake, registry):
        model = model if isinstance(model, TrainedModel) else load(model)
        _require_same_columns(config, model)
        digest = _hash_addition(config, model)
        with registry.lock():
            with guard_reads(lake):
                values = (until,) if until else lake.list_partitions(LAST_VALUES[config.lake.type]).partition_values
                if not values:
                    raise DataError("The lake has no partitions. Check lake.path and lake.partition.")
                until = values[-1]
                run = RetrainRun(config, registry, lake, until, False, True)
                version = registry.latest()
                is_repeated = version and (version.about.get("added"), version.about.get("as_of")) == (digest, until)
                if version is None or not is_repeated or version.name in registry.read_status().withdrawn:
                    version = _publish(run, model, digest)
            result = run.promote_and_record(version)
            maintain_registry(extend_retention(config, registry), registry, result=result)
    return result


def _require_same_columns(config: Config, model: TrainedModel) -> None:
    """Raise ConfigError unless `config` has the model's task and label, and reads all its features."""
    task = get_task(model.data, model.model.loss)
    own = task.describe_input(model.data).spec or model.data.spec
    spec = config.data.spec
    is_same_goal = task.describe_goal() == config.resolve_task().describe_goal()
    if not is_same_goal or own.label != spec.label or not {*own.features} <= {*spec.required_columns}:
        raise ConfigError(
            f"The configuration must have the model's task ({task.name}), label ({own.label!r}) and features "
            f"({', '.join(own.features)}). Start it from model.settings.to_toml()."
        )


def _hash_addition(config: Config, model: TrainedModel) -> str:
    """Hash a model and its configuration without `[registry]`, to recognize a repeated call of `add_version`."""
    settings = redact(to_full_dict(config)) | {"registry": None}
    text = json.dumps([settings, model.data.to_json()], sort_keys=True, default=str)
    return hashlib.sha256(text.encode() + model.params.tobytes()).hexdigest()


def _publish(run: RetrainRun, model: TrainedModel, digest: str) -> Version:
    """Store the added model as a new version, with the manifest and data statistics of a first retraining run.

    No partition is held out. `digest` is the result of `_hash_addition`.
    """
    config = run.config
    registry = run.registry
    status = registry.read_status()
    if status.production is not None:
        production = load(status.production.model_path)
        check_same_goal(production, config.resolve_task())
        check_models_comparable(production, config.data.spec.label, config.evaluation.metric)
        heir = ThresholdHeir(production)
        model = model if model.data.threshold else heir.apply(model, None)
        if heir.reasons:
            raise ConfigError(
                f"An added model must take production's threshold of {production.threshold:.4g}, or have its own; got "
                "a model that it does not apply to. Set one with with_threshold, or use another registry."
            )
    ancestry = Ancestry(None, None, model.data, None, status, (), ())
    entries = list[QuarantineEntry]()
    selector = DataSelector(config, "adaptive", run.lake, ancestry, run.record, run.phases, entries.extend)
    sampler = PartitionSampler(config, run.lake, None, None, model.data)
    with run.phases:
        selection = selector.select(run.lake.list_partitions(run.as_of), sampler.find_surprises)
    # Earlier findings stay, because some of them need a model to be repeated.
    registry.update_quarantine((), [entry for entry in entries if entry not in status.quarantine])
    # Nothing shows which state of a partition the model has learned, or that it has left out any row.
    # It may also have learned the partitions that a run leaves for later because of `lake.label_delay`.
    unread = {*selection.listing.partition_values} - {*selection.manifest.partition_values} - selection.skipped
    learned = selection.manifest.with_partitions(selection.listing, unread)
    manifest = replace(learned, partitions=tuple(p._replace(is_outdated=True) for p in learned.partitions), splits={})

    def write_files(folder: str) -> None:
        model.save(posixpath.join(folder, "model"))
        for name, value in ((MANIFEST, manifest.to_json()), (STATISTICS, selection.report.statistics)):
            content = encode_checksummed_json(stringify_non_finite(value))
            registry.files.write_bytes(posixpath.join(folder, name), content)

    plan = f"add a model that may have learned {format_partition_values(manifest.partition_values)}"
    verdict = PromotionVerdict(choose_metric(model, config.evaluation).name, MetricComparison(0, math.nan))
    metadata = run.record | {
        "added": digest,
        # The adaptive policy finds no state to continue, so its next run trains from scratch.
        "policy": "holdout" if choose_policy(config, status.production) == "holdout" else None,
        "window": run.record["window"] | {"plan": plan},
        "seconds": run.phases.seconds,
        "parent": None,
        "replaces": status.production and status.production.name,
        "evaluation": verdict.to_json(),
        "told": "It was added without an evaluation",
        "baseline": describe_baseline(model),
        "software": {"sparkdl": sparkdl.__version__},
        "config": to_full_dict(config),
    }
    if status.production is not None and status.production.about.get(AVERAGES):
        metadata[AVERAGES] = True
    return registry.publish(write_files, stringify_non_finite(metadata))
