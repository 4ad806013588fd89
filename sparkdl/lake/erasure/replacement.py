"""Training the production model again without the lost rows.

One fit on the whole history would forget what the latest runs have learned of a change. Those runs are therefore
repeated, in a scratch registry: the first from scratch, and each other from the one before it.
"""

from __future__ import annotations

import math
import posixpath
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from sparkdl.config import Config
from sparkdl.errors import ConfigError, ConflictError, DataError, ModelFormatError
from sparkdl.lake.partitions.manifest import Manifest, format_partition_values
from sparkdl.lake.partitions.rows import sample_partitions
from sparkdl.lake.partitions.window import NO_NEW_DATA, RECENT_PARTITIONS, plan_training_window
from sparkdl.lake.promotion.gate import Evidence, apply_safety_rules, compare_models
from sparkdl.lake.registry.run_records import read_all_run_records
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.policy import choose_policy
from sparkdl.lake.run.runner import Draft, RetrainResult, RetrainRun
from sparkdl.lake.run.selection import OnlyBrokenDataError, Repetition, RetrainingDataSource
from sparkdl.lake.run.warm_start import WORK, load_version
from sparkdl.lake.sources.base import guard_reads
from sparkdl.lake.validation.quarantine import Quarantine
from sparkdl.storage.lock import Lock
from sparkdl.storage.records import stringify_non_finite

COMPARED_PARTITIONS = 3  # the latest ones; older ones would favor a model that has missed a change
MAX_CONTRAST_LOSS = 0.1  # of an anomaly detector's AUC
ACCEPT_WORSE = "To promote it nevertheless, repeat the erasure with --accept-worse (accept_worse=True in Python)."


@dataclass(frozen=True)
class Replacement:
    """How the production version is trained again.

    Attributes:
        config: The settings to train with.
        production: The version to replace.
        cutoffs: The `as_of` values of the runs to repeat, oldest first.
        repetition: What makes those runs follow the production version.
        differences: One sentence for each way in which the partitions differ from those of the production version.
    """

    config: Config
    production: Version
    cutoffs: tuple[str, ...]
    repetition: Repetition
    differences: tuple[str, ...]


def plan_replacement(
    config: Config, registry: Registry, production: Version, listing: Manifest, as_of: str
) -> Replacement:
    """Choose the runs and the partitions. Raise DataError if `as_of` precedes the production version."""
    assert config.lake is not None
    to_key = listing.to_sort_key
    if to_key(as_of) < to_key(production.about["as_of"]):
        raise DataError(
            f"as_of must not precede the production version, which is as of {production.about['as_of']}; got {as_of}. "
            "Roll back to an earlier version first."
        )
    partitions = tuple(p for p in listing.partitions if to_key(p.value) <= to_key(as_of))
    listing = replace(listing, partitions=partitions, until=as_of)
    manifest = None
    with suppress(ModelFormatError):
        manifest = registry.read_manifest(production)
    learned = (manifest or listing).partition_values
    status = registry.read_status()
    passed_over = {value for value in listing.partition_values if to_key(value) < to_key(learned[-1])}
    passed_over -= {*learned, *status.accepted}
    quarantined = {entry.partition for entry in status.quarantine}
    left_out = frozenset({*passed_over, *quarantined, *Quarantine(config.checks, listing).excluded})
    policy = choose_policy(config, production)
    rules = config.evaluation if policy == "holdout" else replace(config.evaluation, holdout=0)
    trained: tuple[str, ...] = ()
    with suppress(DataError):  # training reports that there is no data
        window = replace(config.window, first=0)
        delay = config.lake.label_delay
        trained = plan_training_window(window, rules, listing, None, label_delay=delay, skipped=left_out).train
    differences = []
    if missing := sorted({*learned} - {*trained}, key=to_key):
        differences.append(f"Train without {format_partition_values(missing)}, which production has learned.")
    if added := sorted({*trained} - {*learned}, key=to_key):
        differences.append(f"Also train on {format_partition_values(added)}, which production has not learned.")
    # With delayed labels, the first runs cannot test their networks yet.
    count = RECENT_PARTITIONS * (2 if config.lake.label_delay else 1)
    cutoffs = sorted({as_of, *_iter_cutoffs(registry, production, learned)}, key=to_key)[-count:]
    # The first run fits the encoder and sizes the network, so it needs half of what remains.
    middle = trained[(len(trained) - 1) // 2] if trained else as_of
    cutoffs = [value for value in cutoffs if to_key(value) >= to_key(middle)]
    repetition = Repetition(policy, left_out, frozenset(learned), manifest)
    return Replacement(config, production, tuple(cutoffs), repetition, tuple(differences))


def replace_production(
    plan: Replacement, registry: Registry, lake: RetrainingDataSource, lock: Lock, reason: str, accept_worse: bool
) -> RetrainResult:
    """Train the replacement, compare it with the production version, and promote it. The caller holds the `lock`.

    Raises:
        DataError: If the replacement cannot be trained or promoted. Unless `accept_worse` is set, also if it is much
            worse than production or cannot be compared with it.
    """
    run = RetrainRun(plan.config, registry, lake, plan.cutoffs[-1], False, True)
    scratch = Registry(registry.files, posixpath.join(registry.root, WORK), "erasure")
    registry.files.delete(scratch.root)
    try:
        draft = _repeat_runs(plan, scratch, lake, lock)
        broken = scratch.read_status().quarantine
    finally:
        registry.files.delete(scratch.root)
    metadata = draft.metadata | run.record | _compare_with_production(plan, draft, lake, accept_worse)
    metadata |= {"parent": None, "replaces": plan.production.name, "repeated_runs": plan.cutoffs}
    version = registry.publish(draft.write_files, stringify_non_finite(metadata))
    registry.update_quarantine((), broken)
    result = run.promote_and_record(version, reason)
    if result.decision != "promoted":
        raise DataError(f"Nothing was deleted, because there is no replacement: {result.record['reason']}")
    return result


def _iter_cutoffs(registry: Registry, production: Version, learned: tuple[str, ...]) -> Iterator[str]:
    """Yield the `as_of` values of a version and its ancestors. Partitions stand in for runs that left no trace."""
    runs: dict[str | None, Mapping[str, Any]] = {each.get("version"): each for each in read_all_run_records(registry)}
    runs |= {version.name: version.about for version in registry.versions()}
    name: str | None = production.name
    while name is not None and name in runs:
        yield from runs[name].get("repeated_runs", [runs[name]["as_of"]])
        name = runs[name].get("parent")
    if name is not None:
        yield from learned


def _repeat_runs(plan: Replacement, scratch: Registry, lake: RetrainingDataSource, lock: Lock) -> Draft:
    """Return the last run's model, with the totals of all runs in its metadata."""
    draft = None
    parent = None
    seconds = Counter[str]()
    replaced = None
    with suppress(ModelFormatError):  # the comparison reports a damaged version
        replaced = load_version(plan.config.data, plan.production)
    for as_of in plan.cutoffs:
        run = RetrainRun(plan.config, scratch, lake, as_of, False, False, repetition=plan.repetition, replaced=replaced)
        try:
            draft = run.train_draft(lock, parent)
        except ConflictError:
            raise
        except DataError as e:
            is_empty = run.record.get("rows") == 0
            has_nothing_to_add = isinstance(e, OnlyBrokenDataError) or str(e).startswith(NO_NEW_DATA) or is_empty
            if as_of == plan.cutoffs[-1] and (draft is None or not has_nothing_to_add):
                raise DataError(
                    f"Nothing was deleted, because there is no replacement: {e} To relax a check for the erasure, "
                    "pass --set checks.KEY=VALUE."
                ) from e
            continue  # the next run takes over this one's partitions
        seconds.update(draft.metadata["seconds"])
        if as_of != plan.cutoffs[-1]:
            parent = scratch.publish(draft.write_files, draft.metadata)
    assert draft is not None
    manifest = draft.selection.manifest
    window = draft.metadata["window"] | {"plan": f"train again on {format_partition_values(manifest.partition_values)}"}
    return draft._replace(metadata=draft.metadata | {"window": window, "seconds": dict(seconds)})


def _compare_with_production(
    plan: Replacement, draft: Draft, lake: RetrainingDataSource, accept_worse: bool
) -> dict[str, Any]:
    """Compare the models on the latest rows that neither was trained on, and return the result as metadata."""
    rules = plan.config.evaluation
    rows = draft.selection.rows
    window = draft.selection.window
    recent = window.holdout[-COMPARED_PARTITIONS:]
    holdout = sample_partitions(rows.holdout, dict.fromkeys(recent, 1.0)) if window.is_adaptive else rows.holdout
    try:
        production = load_version(plan.config.data, plan.production)
        with guard_reads(lake):
            evidence = compare_models(draft.model, production, holdout, None, rules, rows.train)
    except ConflictError:
        raise
    except (ConfigError, DataError, ModelFormatError) as e:  # no held-out rows, other columns or a damaged version
        if not accept_worse:
            raise DataError(
                f"Nothing was deleted, because the replacement cannot be compared with version {plan.production.name}: "
                f"{e} {ACCEPT_WORSE}"
            ) from e
        own = draft.metadata["evaluation"]
        evaluation = {"metric": own["metric"], "score": own["score"] | {"champion": None}, "reasons": []}
        return {"evaluation": evaluation, "told": "It could not be compared with production"}
    verdict = apply_safety_rules(evidence, rules)
    if not accept_worse and _is_much_worse(evidence, recent[-1]):
        raise DataError(
            f"Nothing was deleted, because the replacement is much worse than version {plan.production.name} on the "
            f"latest rows: {verdict}. {ACCEPT_WORSE}"
        )
    return {"evaluation": verdict.to_json(), "told": str(verdict)}


def _is_much_worse(evidence: Evidence, newest: str) -> bool:
    """Apply the gate's limits for large losses to all compared rows, and to those of the `newest` partition."""
    verdict, _, damage = evidence
    if not math.isfinite(verdict.score.challenger):
        return True
    if verdict.contrast is not None:
        return (verdict.contrast.champion or 0) - verdict.contrast.challenger > MAX_CONTRAST_LOSS
    if damage is None:
        return False
    latest = verdict.partitions.get(newest)
    return damage.is_large() or (latest is not None and damage.is_far_worse(latest))
