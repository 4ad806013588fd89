"""The entry point of an erasure, and the order of its steps.

The replacement is trained first, with the production version's settings. Stored predictions are cleaned next, then the
messages in the registry's files, and the versions are deleted last.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial

from pyspark.sql import SparkSession

from sparkdl._base.credentials import mask_keys_in_errors
from sparkdl.config import Config
from sparkdl.errors import ConfigError, ConflictError, DataError
from sparkdl.lake.api import (
    load_retraining_config,
    open_lake_and_registry,
    parse_partition_argument,
    use_registered_base,
)
from sparkdl.lake.erasure.plan import Erasure, plan_erasure
from sparkdl.lake.erasure.predictions import Findings, search_predictions
from sparkdl.lake.erasure.quotes import QuoteRemover, collect_categories
from sparkdl.lake.erasure.remains import find_quoting_queries, find_versions_with_categories, record_quoting_queries
from sparkdl.lake.erasure.replacement import Replacement, replace_production
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.registry.mlflow import delete_mirrored_versions, sync_champion_alias
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.run.maintenance import maintain_registry
from sparkdl.lake.run.selection import RetrainingDataSource
from sparkdl.lake.sources.base import guard_reads


class ChangedPlanError(ConflictError, ConfigError):
    """The list of versions to erase changed after the user confirmed it. The exit code is that of `ConflictError`."""


class IncompleteErasureError(DataError):
    """An erasure has left files or versions that may hold the rows. Its `erasure` lists what has been deleted."""

    erasure: Erasure


@mask_keys_in_errors()
def erase(
    config: Config | str | os.PathLike[str],
    *,
    confirm: bool | Callable[[Erasure], bool] = False,
    reason: str = "rows were deleted from the lake",
    as_of: str | None = None,
    all_versions: bool = False,
    accept_worse: bool = False,
    use_current: Collection[str] = (),
    mask: Collection[str] = (),
    accept_weights: bool = False,
    accept_left: bool = False,
    spark: SparkSession | None = None,
) -> Erasure:
    """Delete the model versions that may have trained on deleted rows, and retrain the production version.

    Delete the rows from the lake first. The replacement repeats the latest runs of the production version with that
    version's settings, and is promoted even if production is pinned. The rows of the person to erase are also deleted
    from the stored predictions and request logs, as far as they can be identified. After a crash, call the function
    again.

    Up to 8 runs are repeated, or up to 16 with a label delay. The first of them trains from scratch.

    Args:
        config: Configuration with `[lake]` and `[registry]` sections, or the path of its TOML file.
        confirm: True to delete, False to only list the items to delete, or a function that receives that list and
            returns whether to proceed.
        reason: Text for the registry's log. It should not name the person whose rows are erased.
        as_of: Last partition to train the replacement on. Defaults to that of the production version.
        all_versions: Whether to delete every existing version, even those that are shown to be free of the deleted
            rows.
        accept_worse: Whether to proceed if the replacement is much worse than production on the latest rows, or cannot
            be compared with it.
        use_current: Sections or keys, such as "data.features", that the replacement takes from `config` instead of
            the production version.
        mask: Values that identify the person, such as an ID. Write "COLUMN=VALUE" to name the column, which is required
            for a number. The values select the person's stored predictions. They are also removed from the registry's
            log, as are the categories that only the deleted versions knew.
        accept_weights: Confirms that `model.weights`, from which the replacement starts, has not learned the rows.
        accept_left: Confirms that the remaining stored predictions, which the result lists in `left`, belong to other
            people.
        spark: Session to use. Defaults to the active session or a new local one.

    Returns:
        An `Erasure` that lists the items to delete. Its `is_done` says whether they were deleted.

    Raises:
        ConfigError: If the configuration is invalid, no version is in production, a run holds the registry's lock, or
            `model.weights` is not accepted.
        ConflictError: If the list has changed since it was confirmed, or another writer has replaced or removed data
            that was read. Nothing is deleted. Repeat the call.
        DataError: If the replacement cannot be trained on the remaining rows, or is much worse. Nothing is deleted.
            Also if a confirmed erasure is incomplete. The message then names what is left.
        IncompleteError: If the replacement is in production, but MLflow was not updated. Repeat the call.
        TrainingError: If training fails. Nothing is deleted.
    """
    config = load_retraining_config(config)
    assert config.lake is not None
    partition = None if as_of is None else parse_partition_argument(as_of, config.lake, "as_of")
    spark = spark or SparkSession.builder.getOrCreate()
    config = use_registered_base(config)
    with open_lake_and_registry(config, spark, "erase rows from the model") as (_, registry):
        result = erase_lost_rows(
            config,
            registry,
            partial(LakeTable, spark=spark),
            confirm=confirm,
            reason=reason,
            as_of=partition,
            all_versions=all_versions,
            accept_worse=accept_worse,
            use_current=[use_current] if isinstance(use_current, str) else use_current,
            mask=[mask] if isinstance(mask, str) else mask,
            accept_weights=accept_weights,
            search=partial(search_predictions, config, registry, spark),
        )
    if confirm and (result.is_done or result.is_empty):
        require_complete(result, accept_left)
    return result


def require_complete(result: Erasure, accept_left: bool = False) -> None:
    """Raise IncompleteErasureError if a remaining version or a stored file may hold the erased person's data."""
    remains = []
    if result.known_to:
        remains.append(
            f"a text of --mask is still a category of {', '.join(result.known_to)}. If it names the person there, "
            "delete its rows from every partition of the lake, and repeat the erasure. Otherwise name the person's "
            "column, as in --mask COLUMN=VALUE."
        )
    if result.quoted_by:
        remains.append(
            f"the lake.sql of {', '.join(result.quoted_by)} names an erased value. Delete its rows from the source, "
            "then remove the value from the query, and repeat the erasure with --all."
        )
    if result.left and not accept_left:
        remains += [*result.left, "If these rows are other people's, pass --accept-left (accept_left=True in Python)."]
    if remains:
        error = IncompleteErasureError("The erasure is incomplete: " + "\n".join(remains))
        error.erasure = result
        raise error


def erase_lost_rows(
    config: Config,
    registry: Registry,
    open_lake: Callable[[Config], AbstractContextManager[RetrainingDataSource]],
    *,
    confirm: bool | Callable[[Erasure], bool],
    reason: str,
    as_of: str | None = None,
    all_versions: bool = False,
    accept_worse: bool = False,
    use_current: Collection[str] = (),
    mask: Collection[str] = (),
    accept_weights: bool = False,
    search: Callable[[Collection[str], bool], Findings] = lambda texts, deletes: Findings(),
) -> Erasure:
    """Plan an erasure and, once it is confirmed, carry it out.

    `search` is `search_predictions` without its first arguments. See `erase` for the others.
    """
    assert config.registry is not None
    quotes = QuoteRemover(registry, (), {text.strip() for text in mask} - {""})
    reason = quotes.mask(reason)

    def make_plan() -> tuple[Erasure, Replacement | None]:
        with open_lake(config) as lake, guard_reads(lake):
            plan, replacement = plan_erasure(config, registry, lake, as_of, all_versions, use_current)
        if confirm and not accept_weights and replacement is not None and replacement.config.model.weights is not None:
            raise ConfigError(
                f"The replacement would start from model.weights = {replacement.config.model.weights}, which may have "
                "learned the rows. If it has not, pass --accept-weights (accept_weights=True in Python). Otherwise "
                "change or remove that key, and pass --use-current model.weights."
            )
        return replace(plan, has_quotes=quotes.has_work()), replacement

    listed, _ = make_plan()
    findings = search(quotes.texts, False)
    listed = _add_findings(listed, findings)
    if not confirm:
        return _add_remains(listed, quotes) if listed.is_empty else listed
    # The lock comes after the question, which must not block the scheduled runs.
    if callable(confirm) and not listed.is_empty and not confirm(listed):
        return listed
    # Even an empty list needs the lock, because a run may be about to publish rows that the lake has lost.
    with registry.lock() as lock:
        plan, replacement = make_plan()
        plan = _add_findings(plan, findings)
        if plan.is_empty:
            return _add_remains(plan, quotes)
        if callable(confirm) and plan != listed:
            raise ChangedPlanError(
                f"Another writer changed {registry.root} or its lake, so the list has changed meanwhile. Nothing was "
                "deleted. Run the erasure again."
            )
        result = None
        try:
            if replacement is not None:
                with open_lake(replacement.config) as lake:
                    result = replace_production(replacement, registry, lake, lock, reason, accept_worse)
            plan = _add_findings(plan, search(quotes.texts, True))
            _delete(plan, registry, config.registry.mlflow, reason, quotes.texts)
        finally:
            maintain_registry(config.registry, registry, prunes=False)
    return _add_remains(replace(plan, is_done=True, replacement=result), quotes)


def _add_findings(plan: Erasure, findings: Findings) -> Erasure:
    return replace(plan, predictions=findings.rows, drafts=tuple(findings.drafts), left=tuple(findings.left))


def _add_remains(result: Erasure, quotes: QuoteRemover) -> Erasure:
    known_to = find_versions_with_categories(quotes.registry, quotes.texts)
    return replace(result, quoted_by=tuple(find_quoting_queries(quotes)), known_to=known_to)


def _delete(plan: Erasure, registry: Registry, mlflow_uri: str | None, reason: str, mask: Collection[str]) -> None:
    """Delete what the plan lists."""
    remaining = [version.name for version in registry.versions() if version.name not in plan.versions]
    erased = collect_categories(registry, plan.versions)
    if erased:
        erased -= collect_categories(registry, remaining)
    quotes = QuoteRemover(registry, erased, mask)
    if mlflow_uri:
        sync_champion_alias(registry, mlflow_uri, plan)
        delete_mirrored_versions(registry, mlflow_uri, plan.mlflow_versions)
    quotes.remove(skipped=plan.versions)
    record_quoting_queries(quotes, plan.versions)
    # The versions show that there is something to erase. They go last, so that a call after a crash finds them.
    if plan.versions:
        registry.erase_versions(plan.versions, quotes.mask(reason))
