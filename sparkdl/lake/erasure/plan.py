"""The list of what an erasure deletes. Whatever cannot be shown to be free of the lost rows is on it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

import sparkdl
from sparkdl._base.credentials import mask_keys_in_errors
from sparkdl.config import Config
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.erasure.quotes import remove_messages
from sparkdl.lake.erasure.replacement import Replacement, plan_replacement
from sparkdl.lake.erasure.settings import restore_config
from sparkdl.lake.partitions.manifest import Loss, Manifest, format_partition_values
from sparkdl.lake.registry.mlflow import list_mirrored_versions
from sparkdl.lake.registry.run_records import read_all_run_records
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.retained import compare_with_lake
from sparkdl.lake.run.runner import RetrainResult
from sparkdl.lake.run.selection import RetrainingDataSource

Comparisons = Mapping[str, tuple[Manifest | None, Mapping[str, Loss]]]  # by version


@dataclass(frozen=True)
class Erasure:
    """What `erase` deletes or has deleted. Printing it gives the list.

    Attributes:
        partitions: The partitions that were deleted or rewritten after training, or that precede `lake.since`.
        versions: The registry's versions to delete, including corrupt and unfinished ones.
        mlflow_versions: The copies to delete in MLflow, by MLflow's numbers.
        run_records: The number of run records with messages, which may quote the rows.
        as_of: The last partition that a replacement is trained on, or None if the production version stays.
        left_out: The quarantined partitions that the replacement is not trained on.
        is_done: Whether the erasure was confirmed and carried out.
        replacement: The run that trained the replacement, if one did.
        differences: One sentence for each difference between the replacement, production and the configuration.
        unverified: The entries of `versions` whose training data was not fully recorded.
        has_quotes: Whether the registry has checkpoints, monitoring results or messages. These may quote the deleted
            rows.
        quoted_by: After the erasure, the remaining versions whose `lake.sql` names an erased value.
        known_to: The versions that remain after the erasure and still have a value of `mask` as a category.
        predictions: The number of rows to delete, for each folder or table of predictions or requests that is searched.
        drafts: The folders of unfinished scoring jobs. The erasure deletes the stale ones, or names them in `left`.
        left: One sentence for each kind of stored file that may hold the rows, and that the erasure does not clean.
    """

    partitions: tuple[str, ...]
    versions: tuple[str, ...]
    mlflow_versions: tuple[str, ...]
    run_records: int
    as_of: str | None
    left_out: tuple[str, ...]
    is_done: bool = False
    replacement: RetrainResult | None = None
    differences: tuple[str, ...] = field(default=(), kw_only=True)
    unverified: tuple[str, ...] = field(default=(), kw_only=True)
    has_quotes: bool = field(default=False, kw_only=True)
    quoted_by: tuple[str, ...] = field(default=(), kw_only=True)
    known_to: tuple[str, ...] = field(default=(), kw_only=True)
    predictions: Mapping[str, int] = field(default_factory=dict, kw_only=True, compare=False)
    drafts: tuple[str, ...] = field(default=(), kw_only=True, compare=False)
    left: tuple[str, ...] = field(default=(), kw_only=True, compare=False)

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to delete."""
        has_rows = self.drafts or any(self.predictions.values())
        return not (self.versions or self.mlflow_versions or self.run_records or self.has_quotes or has_rows)

    def __str__(self) -> str:
        lines = []
        if self.partitions:
            lines.append(f"Partitions that may have lost rows: {format_partition_values(self.partitions)}")
        if self.unverified:
            lines.append(f"Versions whose training data is not fully on record: {', '.join(self.unverified)}")
        if self.as_of is None:
            lines.append(
                "The lake still has all rows that the production version has learned. To replace and delete every "
                "version nevertheless, pass --all (all_versions=True in Python)."
            )
        else:
            lines.append(f"Train the production model again as of {self.as_of}, and compare it before promoting it.")
        lines += self.differences
        if self.left_out:
            lines.append(f"Leave out {', '.join(self.left_out)}, unless you first run `sparkdl registry accept`.")
        if self.versions:
            lines.append(f"Delete versions {', '.join(self.versions)}.")
        if self.mlflow_versions:
            lines.append(f"Delete MLflow's versions {', '.join(self.mlflow_versions)}, with their files and runs.")
        lines += [f"Delete {rows:,} of the predictions in {path}." for path, rows in self.predictions.items() if rows]
        lines += [f"Clean up after the unfinished job in {path}." for path in self.drafts]
        if not self.is_empty:
            lines.append(
                "Delete the checkpoints, the monitor's cache, and the messages in the run records, in "
                "the log and in the remaining versions, with their reports."
            )
        return "\n".join([*lines, *self.left])


@mask_keys_in_errors()
def plan_erasure(
    config: Config,
    registry: Registry,
    lake: RetrainingDataSource,
    as_of: str | None,
    all_versions: bool,
    use_current: Collection[str],
) -> tuple[Erasure, Replacement | None]:
    """List what must be deleted, and plan the replacement if one is needed. See `erase` for the arguments."""
    assert config.lake is not None
    assert config.registry is not None
    production = registry.require_production_version()
    if "as_of" not in production.about:
        raise ConfigError(f"Only retrained versions can be erased, but a program published version {production.name}.")
    as_of = as_of or str(production.about["as_of"])
    to_key = Manifest("", config.lake.type).to_sort_key
    versions = registry.versions()
    until = as_of
    for version in versions:
        with suppress(KeyError, DataError):  # a program has published it, or it has another lake.type
            until = max(until, version.about["as_of"], key=to_key)
    listing = lake.list_partitions(until)
    # Newest first, because its manifest has the fingerprints of most of the present files.
    compared = {version.name: compare_with_lake(registry, lake, listing, version) for version in reversed(versions)}
    records = read_all_run_records(registry)
    parents = {record["version"]: record.get("parent") for record in records if record.get("version")}
    parents |= {version.name: version.parent for version in versions}
    holders = compared.keys() - _find_clean_versions(versions, compared, parents)
    deleted = {*(compared if all_versions else holders), *registry.list_unreadable_versions()}
    copies = []
    for copy in list_mirrored_versions(registry, config.registry.mlflow) if config.registry.mlflow else ():
        is_clean = copy.name in compared or _precedes_all_losses(copy.name, copy.as_of, compared, parents)
        if all_versions or copy.name in deleted or not is_clean:
            copies.append(copy.number)
    plan = Erasure(
        tuple(sorted({value for name in holders for value in compared[name][1]}, key=to_key)),
        tuple(sorted(deleted)),
        tuple(copies),
        sum(remove_messages(record) != record for record in records),
        as_of=None,
        left_out=(),
        unverified=tuple(name for name in sorted(holders) if not compared[name][1]),
    )
    if production.name not in deleted:
        return plan, None
    restored, differences = restore_config(config, production, use_current)
    replacement = plan_replacement(restored, registry, production, listing, as_of)
    differences += replacement.differences
    if replacement.config.model.weights is not None:
        differences.append(f"Start from model.weights, which is not erased: {replacement.config.model.weights}.")
    if (release := production.about["software"]["sparkdl"]) != sparkdl.__version__:
        differences.append(f"Use the defaults of sparkdl {sparkdl.__version__}, where production had {release}.")
    quarantined = sorted({entry.partition for entry in registry.read_status().quarantine}, key=to_key)
    left_out = tuple(value for value in quarantined if to_key(value) <= to_key(as_of))
    return replace(plan, as_of=as_of, left_out=left_out, differences=tuple(differences)), replacement


def _find_clean_versions(
    versions: Sequence[Version], compared: Comparisons, parents: Mapping[str, str | None]
) -> set[str]:
    """Find the versions, given oldest first, whose own and inherited rows are shown to be in the lake."""
    clean = set[str]()
    for version in versions:
        trained, losses = compared[version.name]
        if trained is None or losses:
            continue
        if trained.covers_ancestors or version.parent is None or version.parent in clean:
            clean.update(_list_lineage(version.name, parents))
    return clean


def _precedes_all_losses(name: str, as_of: str, compared: Comparisons, parents: Mapping[str, str | None]) -> bool:
    """Return whether a descendant's manifest shows that a pruned version has lost no row up to its `as_of`."""
    for descendant, (trained, losses) in compared.items():
        if trained is None or not trained.covers_ancestors or name not in _list_lineage(descendant, parents):
            continue
        if all(trained.to_sort_key(as_of) < trained.to_sort_key(value) for value in losses):
            return True
    return False


def _list_lineage(name: str, parents: Mapping[str, str | None]) -> list[str]:
    lineage = [name]
    while (parent := parents.get(lineage[-1])) is not None:
        lineage.append(parent)
    return lineage
