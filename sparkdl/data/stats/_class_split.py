"""Put every class or tag on both sides of the validation split, where that is possible."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from sparkdl._base.logs import inform, question
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.label_stats import ClassExtent

log = logging.getLogger(__name__)

MAX_NAMED = 5  # classes shown in a message


def choose_moved_rows(spec: DataSpec, extents: Mapping[Any, ClassExtent], train_rows: Mapping[Any, int]) -> set[int]:
    """Return the split hashes of the rows or key groups that must change sides. Training has priority."""
    untrained = [extent for label, extent in extents.items() if not train_rows[label]]
    unvalidated = [extent for label, extent in extents.items() if train_rows[label] == extent.rows]
    if select_pretrained(spec.columns) and not untrained and 2 * len(unvalidated) < len(extents):
        return set()  # not worth running the encoder twice
    moved = {extent.high for extent in untrained}
    if spec.key or spec.tags:
        # Without a key, duplicates can put a tag in validation although its lowest hash is not.
        needy = extents.values() if spec.key else [*unvalidated, *(e for e in extents.values() if e.low in moved)]
        threshold = int(spec.random_valid_fraction * 2.0**64)
        return _move_groups_to_validation(extents.values(), sorted(needy), threshold, moved)
    return moved | {extent.low for extent in unvalidated if extent.rows > 1}


def _move_groups_to_validation(
    extents: Iterable[ClassExtent], needy: list[ClassExtent], boundary: int, moved: set[int]
) -> set[int]:
    """Extend `moved`, in place, with a group for each class of `needy` that lacks validation rows.

    A group is the rows of a key, or one row with tags, so it can hold several classes. Groups with a hash below
    `boundary` start in validation. Only the lowest and highest group of each class are known, and every class keeps
    one of these two in training.
    """
    partners = defaultdict(set)
    for _, low, high in extents:
        partners[low].add(high)
        partners[high].add(low)

    def is_held_out(group: int) -> bool:
        return (group < boundary) != (group in moved)

    for _, low, high in needy:
        if is_held_out(low) or is_held_out(high):
            continue
        for group in (low, high):
            if not any(other == group or is_held_out(other) for other in partners[group]):
                moved ^= {group}
                break
    return moved


def check_validation_classes(spec: DataSpec, extents: Mapping[Any, ClassExtent], train_rows: Mapping[Any, int]) -> bool:
    """Warn of classes that are on one side only. Return whether validation has more than half of the classes."""
    if untrained := [label for label in extents if not train_rows[label]]:
        question(
            log,
            "column %r: no training row has %s, so %s. Check the validation split.",
            spec.label,
            _name_classes(untrained),
            "the validation metrics count it as wrong" if spec.valid_time else "the model cannot learn to predict it",
        )
    absent = [label for label, extent in extents.items() if train_rows[label] == extent.rows]
    is_representative = 2 * len(absent) < len(extents)
    if absent and (spec.random_valid_fraction or not is_representative):
        inform(
            log,
            "column %r: no validation row has %s, so validation metrics ignore it%s. %s",
            spec.label,
            _name_classes(absent),
            "" if is_representative else " and cannot select an epoch; the default early stopping is off",
            f"Add rows{' with other values of data.key' if spec.key else ''}, or merge rare classes."
            if spec.random_valid_fraction
            else "Choose validation rows from all classes.",
        )
    return is_representative


def _name_classes(labels: list[Any]) -> str:
    more = f" or {len(labels) - MAX_NAMED:,} others" if len(labels) > MAX_NAMED else ""
    return f"the class {' or '.join(map(repr, sorted(labels)[:MAX_NAMED]))}{more}"
