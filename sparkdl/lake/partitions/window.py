"""Selection of the new and old table partitions that a retraining run trains on and evaluates on."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta

import numpy as np

from sparkdl.config.retraining import PromotionRulesConfig, TrainingWindowConfig
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest, PartitionChanges

MAX_OLDER_PARTITIONS = 10  # maximum number of older partitions used to measure forgetting
# An adaptive run reads this many partitions besides the new ones, whatever the length of the history.
RECENT_PARTITIONS = 8
REPLAYED_PARTITIONS = 8
NO_NEW_DATA = "No new data to train on"  # opens the reason of such a run, by which stored records are recognized


@dataclass(frozen=True)
class TrainingWindow:
    """The data partitions that a retraining run uses for training and for evaluation, as sorted values.

    Attributes:
        train: Partitions trained on in full, apart from held-out rows: the new or changed ones, plus the configured
            number of recent ones (the lookback).
        fresh: New or changed partitions.
        replay: Older partitions, of which a sample is trained on again.
        holdout: Partitions to evaluate on.
        older: Older partitions whose held-out rows measure forgetting.
        changes: Differences between the lake's partitions and those that the starting model was trained on.
        late: New partitions that sort before one that was already trained on.
        known: Holdout partitions that the candidate or the production model was trained on. Only their held-out rows
            are evaluated.
        is_adaptive: Whether all rows of `replay` are read, and the holdout is the held-out rows of recent partitions.
        expired: The partitions that the starting model was trained on, and that have left the old end of the lake.
    """

    train: tuple[str, ...]
    fresh: tuple[str, ...]
    replay: tuple[str, ...]
    holdout: tuple[str, ...]
    older: tuple[str, ...]
    changes: PartitionChanges
    late: tuple[str, ...] = ()
    known: tuple[str, ...] = ()
    is_adaptive: bool = field(default=False, kw_only=True)
    expired: tuple[str, ...] = field(default=(), kw_only=True)

    def __str__(self) -> str:
        if self.is_adaptive:
            old = len({*self.train, *self.replay} - {*self.fresh})
            replay = f", replay {old} earlier" if old else ""
            return f"train on {_format_partitions(self.fresh)}{replay}, check on held-out rows"
        replay = f", replay a sample of {_format_partitions(self.replay)}" if self.replay else ""
        return f"train on {_format_partitions(self.train)}{replay}, evaluate on {_format_partitions(self.holdout)}"

    @property
    def partition_warnings(self) -> tuple[str, ...]:
        """Warnings about table partitions that arrived out of order, or were changed or deleted after training."""
        changed = self.changes.changed
        removed = _drop(self.changes.removed, self.expired)
        templates = (
            ("{} arrived late.", self.late),
            ("{} changed after it was trained on, and will be trained on again.", changed),
            ("{} was deleted from the lake, but the production version was already trained on it.", removed),
        )
        return tuple(text.format(_describe_partitions(values)) for text, values in templates if values)


def plan_training_window(
    config: TrainingWindowConfig,
    evaluation: PromotionRulesConfig,
    manifest: Manifest,
    parent_manifest: Manifest | None,
    production_manifest: Manifest | None = None,
    *,
    label_delay: float = 0.0,
    skipped: Collection[str] = (),
) -> TrainingWindow:
    """Choose the table partitions that a retraining run trains on and evaluates on.

    The parent is the model version whose weights training starts from.

    Args:
        config: How much already used data to train on again.
        evaluation: Which data to hold out for evaluation.
        manifest: The lake's current partitions.
        parent_manifest: Partitions that the parent version and its ancestors were trained on, or None without a parent.
        production_manifest: Partitions that the production version was trained on, if it is not the parent.
        label_delay: The value of `lake.label_delay`.
        skipped: Partitions to leave out.

    Raises:
        DataError: If there is no new data to train on, or no unseen data to evaluate on.
    """
    changes = PartitionChanges(*(_drop(values, skipped) for values in manifest.diff(parent_manifest)))
    known = () if parent_manifest is None else parent_manifest.partition_values
    if known and config.first:  # partitions before the first version's window are not late arrivals
        new = tuple(v for v in changes.new if manifest.to_sort_key(v) >= manifest.to_sort_key(known[0]))
        changes = changes._replace(new=new)
    new = select_labeled(manifest, changes.new, manifest.until, label_delay)
    changed = select_labeled(manifest, changes.changed, manifest.until, label_delay)
    changes = changes._replace(new=new, changed=changed)
    held_out = _take_last(changes.new, evaluation.holdout)
    fresh = sorted((*(v for v in changes.new if v not in held_out), *changes.changed), key=manifest.to_sort_key)
    if held_out:  # a model in production has only the labels that were complete when the rows arrived
        fresh = [*select_labeled(manifest, fresh, held_out[0], label_delay)]
    if parent_manifest is None and config.first:
        fresh = [*_take_last(fresh, config.first)]
    if not fresh:
        raise DataError(_build_no_training_data_message(manifest, parent_manifest, held_out, label_delay))
    trained = {*known}.difference(skipped)
    now = {*fresh}
    old = [value for value in manifest.partition_values if value in trained and value not in now]
    old = [*select_labeled(manifest, old, held_out[0] if held_out else manifest.until, label_delay)]
    again = _take_last(old, config.lookback)
    rest = tuple(value for value in old if value not in again)
    replay = rest if config.replay else ()
    older = _sample_evenly(rest) if evaluation.holdout_fraction else ()
    train = tuple(sorted((*fresh, *again), key=manifest.to_sort_key))
    late = tuple(
        v for v in fresh if v in changes.new and known and manifest.to_sort_key(v) < manifest.to_sort_key(known[-1])
    )
    holdout = held_out or tuple(fresh)
    used = {*train, *replay, *known, *(() if production_manifest is None else production_manifest.partition_values)}
    overlap = tuple(v for v in holdout if v in used)
    if overlap == holdout and not evaluation.holdout_fraction:
        raise DataError(
            f"No unseen rows to evaluate on: {_format_partitions(holdout)} is also used for training. Wait for a new "
            "partition, or set evaluation.holdout_fraction above 0."
        )
    expired = () if parent_manifest is None else manifest.list_expired_partitions(parent_manifest)
    return TrainingWindow(train, tuple(fresh), replay, holdout, older, changes, late, overlap, expired=expired)


def plan_adaptive_window(
    first: int,
    manifest: Manifest,
    parent_manifest: Manifest | None,
    *,
    label_delay: float = 0.0,
    skipped: Collection[str] = (),
) -> TrainingWindow:
    """Choose the new partitions, the most recent earlier ones and a sample of the rest.

    `first` is the value of `window.first`. The other arguments and the errors are those of `plan_training_window`.
    """
    config = TrainingWindowConfig(replay=1.0, first=first)
    whole = plan_training_window(
        config, PromotionRulesConfig(holdout=0), manifest, parent_manifest, label_delay=label_delay, skipped=skipped
    )
    recent, replay = choose_remembered_partitions(manifest, (*whole.fresh, *whole.replay))
    train = tuple(sorted({*whole.fresh, *recent}, key=manifest.to_sort_key))
    older = _drop(replay, whole.fresh)
    return replace(whole, train=train, replay=older, holdout=recent, older=older, known=recent, is_adaptive=True)


def choose_remembered_partitions(
    manifest: Manifest, values: Collection[str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the most recent of `values`, and a random sample of the others that differs from run to run."""
    ordered = sorted(values, key=manifest.to_sort_key)
    rest = ordered[:-RECENT_PARTITIONS]
    rng = np.random.default_rng(zlib.crc32(str(manifest.until).encode()))
    chosen = np.sort(rng.permutation(len(rest))[:REPLAYED_PARTITIONS])
    return _take_last(ordered, RECENT_PARTITIONS), tuple(rest[i] for i in chosen)


def _drop(values: Sequence[str], unwanted: Collection[str]) -> tuple[str, ...]:
    return tuple(value for value in values if value not in unwanted)


def select_labeled(manifest: Manifest, values: Sequence[str], time: str | None, delay: float) -> tuple[str, ...]:
    """Return the partitions whose labels are complete at the partition value `time`."""
    if not delay or time is None:
        return tuple(values)
    unit = 1 if manifest.type == "int" else timedelta(days=1)
    end = manifest.to_sort_key(time)
    return tuple(value for value in values if (end - manifest.to_sort_key(value)) / unit >= delay)


def _take_last(values: Sequence[str], count: int) -> tuple[str, ...]:
    """Return the last `count` values."""
    return tuple(values[max(0, len(values) - count) :])


def _sample_evenly(values: tuple[str, ...]) -> tuple[str, ...]:
    """Pick up to `MAX_OLDER_PARTITIONS` evenly spaced values from a list of partition values."""
    count = min(MAX_OLDER_PARTITIONS, len(values))
    return tuple(values[(2 * i + 1) * len(values) // (2 * count)] for i in range(count))


def _build_no_training_data_message(
    manifest: Manifest, parent_manifest: Manifest | None, held_out: tuple[str, ...], label_delay: float
) -> str:
    """Build the error message for a run that has nothing to train on."""
    until = "" if manifest.until is None else f" up to {manifest.until}"
    if not manifest.partitions:
        return f"The lake has no partitions{until}. Check lake.path, lake.partition and the date."
    reserved = f", apart from {_format_partitions(held_out)}, reserved for evaluation" if held_out else ""
    delayed = f" with lake.label_delay = {label_delay:g}" if label_delay else ""
    opening = "No data to train on" if parent_manifest is None else NO_NEW_DATA
    return f"{opening}{until}{delayed}{reserved}. Wait for more partitions."


def _describe_partitions(values: tuple[str, ...]) -> str:
    """Describe one or more partitions for the start of a warning message."""
    return f"partition {values[0]}" if len(values) == 1 else f"each of {_format_partitions(values)}"


def _format_partitions(values: tuple[str, ...]) -> str:
    """Format partitions as a count and range, such as "3 partitions (1 to 3)"."""
    if len(values) < 2:
        return f"partition {values[0]}" if values else "nothing"
    return f"{len(values)} partitions ({values[0]} to {values[-1]})"
