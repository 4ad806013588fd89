"""Removing the rows that a lake has lost from a registry."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from pyspark.sql import SparkSession

from sparkdl.config import Config
from sparkdl.errors import DataError
from sparkdl.lake._monitoring.store import FOLDER as MONITOR_FOLDER
from sparkdl.lake.api import load_retraining_config, open_lake_and_registry, parse_partition_argument
from sparkdl.lake.partitions.manifest import Manifest, format_partition_values
from sparkdl.lake.registry.mlflow import delete_mirrored_versions, list_mirrored_versions, sync_champion_alias
from sparkdl.lake.registry.run_records import RunRecord, rewrite_run_records
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.report.page import write_retraining_report
from sparkdl.lake.run._retained import find_retained_rows
from sparkdl.lake.run._selection import RetrainingDataSource
from sparkdl.lake.run.runner import RetrainResult, RetrainRun, maintain_registry
from sparkdl.lake.run.warm_start import delete_checkpoints

REMOVED = "the details were removed by an erasure."


@dataclass(frozen=True)
class Erasure:
    """What `erase` deletes or has deleted. Printing it gives the list.

    Attributes:
        partitions: The partitions that were deleted or rewritten after training.
        versions: The registry's versions to delete, including unfinished ones.
        mlflow_versions: Their copies in MLflow, by MLflow's numbers.
        as_of: The last partition that a replacement is trained on, or None if the production version stays.
        is_done: Whether the erasure was confirmed and is complete.
        replacement: The run that trained the replacement, if one did.
    """

    partitions: tuple[str, ...]
    versions: tuple[str, ...]
    mlflow_versions: tuple[str, ...] = ()
    as_of: str | None = None
    is_done: bool = False
    replacement: RetrainResult | None = None

    def __str__(self) -> str:
        if not self.versions:
            return "No version holds rows that the lake has lost."
        lines = [f"Deleted or rewritten partitions: {format_partition_values(self.partitions) or 'none'}"]
        if self.as_of is not None:
            lines.append(f"Train from scratch as of {self.as_of} and promote the result, even if it is worse.")
        lines.append(f"Delete versions {', '.join(self.versions)}.")
        if self.mlflow_versions:
            lines.append(f"Delete MLflow's versions {', '.join(self.mlflow_versions)}, with their files and runs.")
        lines.append("Delete the checkpoints, the monitor's cache, and the messages in the affected run records.")
        return "\n".join(lines)


def erase(
    config: Config | str | os.PathLike[str],
    *,
    confirm: bool | Callable[[Erasure], bool] = False,
    reason: str = "rows were deleted from the lake",
    as_of: str | None = None,
    all_versions: bool = False,
    spark: SparkSession | None = None,
) -> Erasure:
    """Delete the versions that have learned rows which the lake no longer has, and replace the production version.

    Delete the rows from the lake first. The replacement is trained from scratch, and is promoted even if it is worse or
    production is pinned. Stored predictions and request logs are not changed. After a crash, call the function again.

    Args:
        config: Configuration with `[lake]` and `[registry]` sections, or the path of its TOML file.
        confirm: True to proceed, False to only list, or a function that receives the list and decides.
        reason: Text for the registry's log. It should not name the person whose rows are erased.
        as_of: Last partition to train the replacement on. Defaults to that of the production version.
        all_versions: Whether to delete every existing version, instead of only those that are known to hold such rows.
        spark: Session to use. Defaults to the active session or a new local one.

    Returns:
        The list of what is deleted, and whether it has been.

    Raises:
        ConfigError: If the configuration is invalid, no version is in production, or a run holds the registry's lock.
        DataError: If the replacement cannot be trained on the remaining rows. Nothing is deleted.
        TrainingError: If training fails. Nothing is deleted.
    """
    config = load_retraining_config(config)
    assert config.lake is not None
    partition = None if as_of is None else parse_partition_argument(as_of, config.lake, "as_of")
    with open_lake_and_registry(config, spark, "erase rows from the model") as (lake, registry):
        return erase_lost_rows(config, registry, lake, confirm, reason, partition, all_versions)


def erase_lost_rows(
    config: Config,
    registry: Registry,
    lake: RetrainingDataSource,
    confirm: bool | Callable[[Erasure], bool],
    reason: str,
    as_of: str | None,
    all_versions: bool,
) -> Erasure:
    """Plan an erasure and, once it is confirmed, carry it out. See `erase` for the arguments."""
    assert config.lake is not None
    assert config.registry is not None
    registry.require_production_version()  # before the lock creates a folder
    with registry.lock() as lock:
        production = registry.require_production_version()
        to_key = Manifest("", config.lake.type).to_sort_key
        cutoffs = {version.name: version.about["as_of"] for version in registry.versions() if "as_of" in version.about}
        retained = find_retained_rows(registry, lake, lake.list_partitions(max(cutoffs.values(), key=to_key)))
        holders = {*(cutoffs if all_versions else retained.versions)}

        def is_affected(cutoff: str) -> bool:
            """Return whether a run with this cutoff may have read a lost row."""
            return all_versions or any(to_key(cutoff) >= to_key(value) for value in retained.partitions[:1])

        uri = config.registry.mlflow
        # MLflow also keeps the versions that the registry has pruned.
        mirrored = list_mirrored_versions(registry, uri) if uri else []
        copies = [m.number for m in mirrored if m.name in holders or (m.name not in cutoffs and is_affected(m.as_of))]
        plan = Erasure(
            tuple(retained.partitions),
            tuple(sorted({*holders, *registry.list_unfinished_versions()})),
            tuple(copies),
            (as_of or cutoffs[production.name]) if production.name in holders else None,
        )
        if not plan.versions or not (confirm(plan) if callable(confirm) else confirm):
            return plan
        try:
            if plan.as_of is not None:
                result = RetrainRun(config, registry, lake, plan.as_of, False, True).replace_production(lock, reason)
                if result.decision != "promoted":
                    raise DataError(f"Nothing was deleted, because there is no replacement: {result.record['reason']}")
                plan = replace(plan, replacement=result)
            # The versions go last. After a crash, they show the next call that there is something left to erase.
            delete_checkpoints(registry)
            registry.files.delete(posixpath.join(registry.root, MONITOR_FOLDER))
            new = None if plan.replacement is None else plan.replacement.record["version"]
            rewrite_run_records(registry, partial(_remove_messages, is_affected, new))
            write_retraining_report(registry)
            if uri:
                sync_champion_alias(registry, uri)
                delete_mirrored_versions(registry, uri, plan.mlflow_versions)
            registry.erase_versions(plan.versions, reason)
        finally:
            maintain_registry(config, registry, prunes=False)
    return replace(plan, is_done=True)


def _remove_messages(is_affected: Callable[[str], bool], replacement: str | None, record: RunRecord) -> RunRecord:
    """Remove the texts of a run record that may quote the data, such as unseen categories and the names of slices."""
    record = {key: value for key, value in record.items() if key != "retained"}
    if not is_affected(record["as_of"]) or (replacement is not None and record.get("version") == replacement):
        return record
    if record["decision"] != "promoted":
        record["reason"] = REMOVED
    if "checks" in record:
        record["checks"] = record["checks"] | {"warnings": [], "stops": []}
    if record.get("evaluation", {}).get("reasons"):
        record["evaluation"] = record["evaluation"] | {"reasons": [REMOVED]}
    return record
