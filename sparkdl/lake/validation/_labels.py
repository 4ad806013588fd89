"""The labels of each partition: a mergeable summary, and the test for labels that an upstream job has ruined."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl.lake.validation.distribution import CategoryCounts, ColumnHistogram

MAX_CHANCE = 1e-9  # of equal labels in independent rows; it is so low because rows are not independent
MIN_EQUAL_LABELS = 10  # fewer prove nothing, even if that label has never occurred
MIN_PRESENT = 0.1  # share of the rows with a label, relative to the usual share
MIN_EXPECTED_LABELS = 20


class PartitionLabels(NamedTuple):
    """The number of rows with a label in one partition, and the lowest and highest label, or None without any."""

    present: int = 0
    low: Any = None
    high: Any = None

    def plus(self, other: PartitionLabels) -> PartitionLabels:
        """Combine the summaries of two sets of rows."""
        if not (self.present and other.present):
            return self if self.present else other
        return PartitionLabels(self.present + other.present, min(self.low, other.low), max(self.high, other.high))


def summarize_labels(partitions: pa.Array, labels: pa.Array) -> dict[str, PartitionLabels]:
    """Summarize the labels (N,) by partition value (N,)."""
    groups = pa.table({"partition": partitions, "y": labels}).group_by("partition", use_threads=False)
    totals = groups.aggregate([("y", "count"), ("y", "min"), ("y", "max")]).to_pylist()
    return {str(row["partition"]): PartitionLabels(row["y_count"], row["y_min"], row["y_max"]) for row in totals}


def has_implausibly_equal_labels(labels: PartitionLabels, usual: ColumnHistogram) -> bool:
    """Return whether all labels of a partition are equal, which rows drawn from `usual` would hardly ever be."""
    if labels.present < MIN_EQUAL_LABELS or labels.low != labels.high:
        return False
    if isinstance(usual, CategoryCounts):
        count = float(usual.counts.get(labels.low, 0))
        total = usual.total_row_count - usual.missing
    else:
        count = usual.counts[int(np.searchsorted(usual.edges, labels.low))]
        total = sum(usual.counts)
    return bool((count / max(total, 1)) ** labels.present < MAX_CHANCE)


def find_ruined_labels(
    rows: Mapping[str, int], labels: Mapping[str, PartitionLabels], usual: ColumnHistogram, accepted: Collection[Any]
) -> dict[str, str]:
    """Return the reason for each partition whose labels are nearly all missing, or all equal.

    Args:
        rows: Row count of each new partition.
        labels: The labels of these partitions.
        usual: Histogram of the label.
        accepted: Labels that have filled a whole partition on which the model was trained.
    """
    usual_share = 1 - usual.missing / max(usual.total_row_count, 1)
    reasons = {}
    for value, count in rows.items():
        own = labels.get(value, PartitionLabels())
        expected = count * usual_share
        if expected >= MIN_EXPECTED_LABELS and own.present < MIN_PRESENT * expected:
            reasons[value] = f"{count - own.present:,} of its {count:,} rows have no label"
        elif own.low not in accepted and has_implausibly_equal_labels(own, usual):
            label = f"{own.low:g}" if isinstance(own.low, float) else "equal"  # the registry stores no text of a row
            reasons[value] = f"all of its {own.present:,} labels are {label}"
    return reasons
