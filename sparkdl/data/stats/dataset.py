"""What the tasks that read the data learn about it, and its merging: small, and independent of the rows' order."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array, Shape
from sparkdl.data.io.columns import numeric
from sparkdl.data.schema import Packing
from sparkdl.data.stats.invalid_rows import Finding, Findings, Found, Sizes, merge_found
from sparkdl.data.stats.moments import Moments
from sparkdl.data.tabular.columns import record_type
from sparkdl.data.tabular.records import Coded
from sparkdl.data.tabular.stats import TableStats
from sparkdl.limits import MAX_CLASSES

__all__ = ["MAX_LABELS", "Stats", "TrainingRows", "complaint", "describe"]

MAX_LABELS = MAX_CLASSES
KEEPABLE = {"null", "null element", "NaN", "infinite"}
MAX_ENTRIES = 100  # of a target whose moments are learnt
MAX_REASONS = 5  # faults that a message lists
MAX_SIZES = 1000  # different shapes of samples that are told apart
MAX_NAMED = 3  # of them, those that a message lists


class TrainingRows(NamedTuple):
    """Rows as packed: x (N, width), a record in one column for a table; y, w and hashes h (N,).

    categories: of a table's columns; None where only their codes are at hand.
    """

    x: Array
    y: pa.Array
    w: Array | None
    h: Array
    categories: Mapping[str, Coded] | None = None


class Stats:
    """Counts of rows read and dropped, faults, shapes of (features, target), labels, moments of features.

    `labels` counts the training rows of each label that weigh something; it is None where there are more than
    MAX_LABELS labels. `sizes` counts samples by shape where none is declared. `weighed`: training rows with a
    weight above 0. `table` tells of columns that are features each by itself, `target` holds the moments of
    values to predict.
    """

    def __init__(self) -> None:
        self.rows = self.dropped = self.weighed = 0
        self.found: Found = {}
        self.sizes: Sizes = {}
        self.shapes: set[tuple[Shape, Shape]] = set()
        self.labels: dict[Any, int] | None = {}
        self.moments: Moments | None = None
        self.table: TableStats | None = None
        self.target: Moments | None = None

    def add_findings(self, findings: Findings) -> None:
        """Count the rows of one batch and their faults."""
        self.rows += len(findings.bad)
        self.dropped += int(findings.bad.sum())
        merge_found(self.found, findings.found)
        self._merge_sizes(findings.sizes)

    def learn(self, packing: Packing, rows: TrainingRows, train: Array, times: int = 1) -> None:
        """Add what the training rows, `train` (N,) bool, teach; of the others no more than which labels there are.

        times: -1 takes rows away that were added before.
        """
        spec, (x, y, w, h, categories) = packing.spec, rows
        counted = train if w is None else train & (w > 0)
        self.weighed += times * int(np.count_nonzero(counted))
        if spec.target == "classes":
            assert packing.label is not None
            self._add_labels(y.cast(pa.bool_()) if packing.label.kind == "bool" else y, counted, times)
        elif spec.standardize_target and spec.target_mean is None:
            values = _values(y)
            if values.shape[1] <= MAX_ENTRIES:
                self.target = self.target or Moments(values.shape[1])
                self.target.add(values[counted], times=times)
        if packing.features.kind == "table":
            self._learn_table(packing, TrainingRows(x[:, 0], y, w, h, categories), counted, times)
        if spec.standardize:
            weights = None if w is None else w[train]
            taught = numeric(packing.features, x[train])
            self.moments = self.moments or Moments(taught.shape[1])
            self.moments.add(taught, weights, times)

    def _learn_table(self, packing: Packing, rows: TrainingRows, counted: Array, times: int) -> None:
        columns, (x, _, _, h, categories) = packing.features.table, rows
        if not counted.all():
            x, h = x[counted], h[counted]
            categories = categories and {name: coded.rows(counted) for name, coded in categories.items()}
        self.table = self.table or TableStats.of(columns)
        self.table.add(columns, x.view(record_type(columns)), categories, h, times)

    def _add_labels(self, y: pa.Array, counted: Array, times: int) -> None:
        """Note the distinct labels of a batch y (N,), and how many of the `counted` rows (N,) bool have them."""
        rows = dict.fromkeys(y.unique().to_pylist(), 0)
        labels, counts = y.filter(pa.array(counted)).value_counts().flatten()
        found = dict(zip(labels.to_pylist(), (times * counts.to_numpy()).tolist(), strict=True))
        self._merge_labels(rows | found)

    def merge(self, other: Stats) -> None:
        """Add the other's rows, in place."""
        self.rows += other.rows
        self.dropped += other.dropped
        self.weighed += other.weighed
        merge_found(self.found, other.found)
        self._merge_sizes(other.sizes)
        self.shapes |= other.shapes
        self._merge_labels(other.labels)
        if self.moments is None:
            self.moments = other.moments
        elif other.moments is not None and other.moments.columns == self.moments.columns:
            self.moments.merge(other.moments)
        if self.target is None:
            self.target = other.target
        elif other.target is not None and other.target.columns == self.target.columns:
            self.target.merge(other.target)
        if self.table is None:
            self.table = other.table
        elif other.table is not None:
            self.table.merge(other.table)

    def to_json(self) -> str:
        return json.dumps(
            {
                "rows": self.rows,
                "dropped": self.dropped,
                "weighed": self.weighed,
                "found": [[*key, *finding] for key, finding in self.found.items()],
                "sizes": [[*key, *finding] for key, finding in self.sizes.items()],
                "shapes": sorted(self.shapes),
                "labels": None if self.labels is None else sorted(self.labels.items()),
                "moments": None if self.moments is None else self.moments.to_json(),
                "target": None if self.target is None else self.target.to_json(),
                "table": None if self.table is None else self.table.to_json(),
            }
        )

    @classmethod
    def from_json(cls, text: str) -> Stats:
        data = json.loads(text)
        new = cls()
        new.rows, new.dropped, new.weighed = data["rows"], data["dropped"], data["weighed"]
        new.found = {(column, reason): Finding(*rest) for column, reason, *rest in data["found"]}
        new.sizes = {(column, tuple(shape)): Finding(*rest) for column, shape, *rest in data["sizes"]}
        new.shapes = {(tuple(x), tuple(y)) for x, y in data["shapes"]}
        new.labels = None if data["labels"] is None else dict(data["labels"])
        new.moments = None if data["moments"] is None else Moments.from_json(data["moments"])
        new.target = None if data["target"] is None else Moments.from_json(data["target"])
        new.table = None if data["table"] is None else TableStats.from_json(data["table"])
        return new

    def _merge_sizes(self, sizes: Sizes) -> None:
        merge_found(self.sizes, sizes)
        if len(self.sizes) > MAX_SIZES:
            self.sizes = dict(sorted(self.sizes.items(), key=lambda item: -item[1].rows)[:MAX_SIZES])

    def _merge_labels(self, labels: dict[Any, int] | None) -> None:
        if self.labels is not None and labels is not None:
            self.labels = self.labels | {label: rows + self.labels.get(label, 0) for label, rows in labels.items()}
        else:
            self.labels = None
        if self.labels is not None and len(self.labels) > MAX_LABELS:
            self.labels = None


def _values(y: pa.Array) -> Array:
    """Targets as packed -> (N, entries) float64."""
    if not pa.types.is_fixed_size_binary(y.type):
        return np.asarray(y.to_numpy())[:, None]
    width = y.type.byte_width
    return np.frombuffer(y.buffers()[1].slice(y.offset * width, len(y) * width)).reshape(len(y), width // 8)


def complaint(stats: Stats, packing: Packing) -> str | None:
    """What to tell the user of faults that `handle_invalid` does not forgive; None where there are none."""
    for column in dict.fromkeys(column for column, _ in stats.sizes):
        sizes = {shape: found for (name, shape), found in stats.sizes.items() if name == column}
        if len(sizes) > 1:
            return f"{_uneven(column, sizes)} {_alike_remedy(packing, column)}"
    bad = {key: finding for key, finding in stats.found.items() if not _forgiven(*key, packing)}
    return f"{describe(bad, stats)} {_remedy(bad, stats.rows, packing)}" if bad else None


def describe(found: Found, stats: Stats) -> str:
    """Counts by column and reason, and the first example."""
    faults = sorted(found.items(), key=lambda item: -item[1].rows)
    listed = "; ".join(f"column {column!r}: {reason} in {f.rows:,}" for (column, reason), f in faults[:MAX_REASONS])
    more = f"; and {len(faults) - MAX_REASONS} more" if len(faults) > MAX_REASONS else ""
    (column, _), first = min(found.items(), key=lambda item: (item[1].place, item[1].row))
    example = f"partition {first.place}, row {first.row}, column {column!r}: {first.text}"
    verdict = f"{stats.dropped:,} of {stats.rows:,} rows cannot be used" if stats.dropped else "no row is left out"
    return f"{verdict} ({listed}{more}). The first: {example}."


def _uneven(column: str, sizes: dict[Shape, Finding]) -> str:
    """Samples of several shapes: that of the most first, then the odd ones, each with its first row."""
    (usual, most), *odd = sorted(sizes.items(), key=lambda item: (-item[1].rows, item[0]))
    flat = len(usual) == 1
    named = ", ".join(
        f"{f.rows:,} {'has' if f.rows == 1 else 'have'} {shape[0] if flat else shape} "
        f"(first: partition {f.place}, row {f.row})"
        for shape, f in odd[:MAX_NAMED]
    )
    more = f", and there are {len(odd) - MAX_NAMED} other sizes" if len(odd) > MAX_NAMED else ""
    size = f"{usual[0]} element{'s' * (usual != (1,))}" if flat else f"height, width, channels {usual}"
    return f"column {column!r}: {most.rows:,} samples have {size}, but {named}{more}."


def _forgiven(column: str, reason: str, packing: Packing) -> bool:
    policy, features = packing.spec.handle_invalid, packing.features
    if policy == "skip":
        return True
    if reason == "null" and not features.declared:
        return False
    return policy == "keep" and features.keep and column in features.columns and reason in KEEPABLE


def _alike_remedy(packing: Packing, column: str) -> str:
    """What to do where samples have different shapes."""
    if column not in packing.features.columns:
        return "Make the targets equal in length."
    if packing.features.kind != "image":
        return (
            "Make them equal in length, or say with data.shape which length is right: data.handle_invalid = "
            '"skip" then leaves out the others.'
        )
    if packing.features.declared:
        return (
            'Bring all images to data.shape with data.resize = "crop" or "stretch", or leave the others out with '
            'data.handle_invalid = "skip".'
        )
    return (
        "Make the images alike, or say with data.shape which size is right: data.resize = "
        '"crop" or "stretch" then brings all to it, and data.channels alone makes grey and coloured ones alike.'
    )


def _remedy(bad: Found, rows: int, packing: Packing) -> str:
    features = packing.features
    for (column, reason), found in bad.items():
        if found.rows == rows > 1 and reason != "wrong size":
            return f"That is every row: check how column {column!r} was made, or name another one."
    if any(reason == "wrong size" for _, reason in bad):
        return _alike_remedy(packing, features.name)
    if (features.name, "wrong length") in bad:
        return 'Correct data.shape or the data, or leave such rows out with data.handle_invalid = "skip".'
    if packing.spec.label is None:
        return "Mend the data, or take model.tolerant() (--skip-invalid), which predicts nothing for such rows."
    if packing.spec.handle_invalid != "keep":
        return 'Mend the data, or leave such rows out with data.handle_invalid = "skip".'
    if not features.declared and (features.name, "null") in bad:
        return "Say with data.shape how many elements a sample has: a null then becomes as many NaN."
    return 'data.handle_invalid = "keep" forgives only nulls, NaN and infinities among numeric features.'
