"""Mergeable, order-independent dataset statistics, and the error messages for invalid rows."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.limits import MAX_CLASSES
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array, Shape
from sparkdl.columns.kinds.base import EncodedCategories
from sparkdl.columns.labels.base import to_matrix
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.labels.strings import NOT_A_NUMBER
from sparkdl.columns.matrices import to_numeric_array
from sparkdl.columns.stats import TableStats
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.columns.vision.masks import Swatch, have_conflicts
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.hashing import hash_for_validation_split
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.copies import CopyEvidence
from sparkdl.data.stats.invalid_rows import (
    NOTICES,
    OUTSIDE_DOMAIN,
    UNSCALED,
    Found,
    InvalidRowCollector,
    InvalidRowSummary,
    Sizes,
    merge_invalid_row_counts,
)
from sparkdl.data.stats.label_stats import LabelStats
from sparkdl.data.stats.moments import Moments
from sparkdl.data.stats.quantiles import RowSample
from sparkdl.data.stats.receipt import RowReceipt
from sparkdl.errors import DataError
from sparkdl.read.io.warnings import get_reader_logger

log = get_reader_logger(__name__)

MAX_LABELS = MAX_CLASSES
KEEPABLE = {"null", "null element", "NaN", "infinite"}
MAX_SAMPLED_TARGETS = 16
TARGET_SAMPLE_ROWS = 1024
MAX_ENTRIES = 100  # wider targets are not standardized
MAX_REASONS = 5  # problems shown in a message
MAX_SIZES = 1000  # distinct sample shapes that are counted
MAX_NAMED = 3  # shapes shown in a message


class StatisticsInputBatch(NamedTuple):
    """A batch from which dataset statistics are collected: features x, targets y, sample weights w and row hashes h.

    For tabular data, x stores categories only as hashes, and `categories` holds their original values if available.
    """

    x: Array
    y: pa.Array
    w: Array | None
    h: Array
    categories: Mapping[str, EncodedCategories] | None = None


class DatasetStats:
    """Row counts, label counts and feature statistics, collected while the data is converted to shard files.

    Attributes:
        rows: Number of rows read.
        dropped: Number of invalid rows.
        weighed: Number of training rows with positive weight.
        found: Problems by column and reason.
        sizes: Row counts by sample shape, if no shape was declared.
        truncated: Number of rows whose list was cut, by the message that describes the cut.
        shapes: The (feature shape, target shape) pairs seen.
        labels: Number of positive-weight training rows per label, or None beyond MAX_LABELS labels.
        moments: Moments of array features.
        table: Statistics of tabular features.
        target: Moments of regression targets.
        target_sample: A sample of regression targets.
        split_extent: Lowest and highest hash of a group key, scaled to [0, 1]. These hashes decide the validation
            split.
    """

    def __init__(self) -> None:
        self.rows = self.dropped = self.weighed = 0
        self.found: Found = {}
        self.sizes: Sizes = {}
        self.truncated = Counter[str]()
        self._swatches: set[Swatch] = set()
        self.shapes: set[tuple[Shape, Shape]] = set()
        self.labels: dict[Any, int] | None = {}
        self.moments: Moments | None = None
        self.table: TableStats | None = None
        self.target: Moments | None = None
        self.target_sample: RowSample | None = None
        self.split_extent = (1.0, 0.0)
        self._label_stats = LabelStats()
        self._receipt = RowReceipt()
        self._copies = CopyEvidence()

    def add_invalid_rows(self, findings: InvalidRowCollector) -> None:
        """Add one batch's row count and its invalid rows to the statistics."""
        self.rows += len(findings.bad)
        self.dropped += int(findings.bad.sum())
        merge_invalid_row_counts(self.found, findings.found)
        self._merge_sample_shape_counts(findings.sizes)
        self.truncated.update(findings.truncated)
        if not have_conflicts(self._swatches):  # one is enough, which bounds the set
            self._swatches |= findings.swatches

    def _log_notices(self, packing: RowStorageSpec) -> None:
        """Warn about values that were truncated or changed in valid rows, and remove those entries from `found`."""
        spec = packing.spec
        for message, rows in self.truncated.items():
            inform(log, "In %s of %s rows, %s", f"{rows:,}", f"{self.rows:,}", message)
        for column, notice in sorted(key for key in self.found if key[1] in NOTICES):
            found = self.found.pop((column, notice))
            if notice != UNSCALED or spec.reading.preserves_images:
                inform(log, "column %r: %d row(s) %s. First example: %s", column, found.rows, notice, found.text)

    def _check_palettes(self, spec: DataSpec) -> None:
        """Raise DataError if the palettes of the masks differ, and the spec does not say what a class is."""
        if spec.palette is None and spec.reading.preserves_images and have_conflicts(self._swatches):
            raise DataError(
                f"column {spec.label!r}: the palettes of the masks differ. If one color is one class, set "
                'data.palette = "colors". Otherwise set it to "indices".'
            )

    def update_from_batch(
        self, packing: RowStorageSpec, rows: StatisticsInputBatch, train_mask: Array, sign: int = 1
    ) -> None:
        """Add a batch of rows to the statistics, or subtract the batch if `sign` is -1.

        `train_mask` (N,) is True for training rows. Validation rows contribute only their distinct labels.
        """
        spec, (x, y, w, h, categories) = packing.spec, rows
        counted = train_mask if w is None else train_mask & (w > 0)
        shares = w[counted] if w is not None and spec.reading.weighs_statistics else None
        self.weighed += sign * int(np.count_nonzero(counted))
        if spec.key and spec.random_valid_fraction:
            positions = hash_for_validation_split(h) / 2.0**64
            self._update_group_key_hash_range(float(positions.min()), float(positions.max()))
        if spec.target == "classes":
            labels, owners = get_label_kind(spec).list_classes(spec, _restore_labels(packing, y))
            if len(labels):
                self._update_label_counts(labels, counted if owners is None else counted[owners], sign)
            if owners is None and w is not None:
                self._label_stats.add_weights(labels.filter(pa.array(counted)), w[counted], sign)
        elif spec.tags:
            self._label_stats.add_tags(to_matrix(y, np.uint8)[counted], sign)
        elif spec.standardize_target and spec.target_mean is None:
            values = to_matrix(y)
            if values.shape[1] <= MAX_ENTRIES:
                self.target = self.target or Moments(values.shape[1])
                self.target.add(values[counted], shares, sign)
        if packing.features.kind == "table":
            self._add_tabular_stats(packing, StatisticsInputBatch(x[:, 0], y, shares, h, categories), counted, sign)
        if spec.standardize:
            weights = None if w is None else w[train_mask]
            train_features = to_numeric_array(packing.features, x[train_mask])
            self.moments = self.moments or Moments(train_features.shape[1])
            self.moments.add(train_features, weights, sign)

    def add_to_samples(self, packing: RowStorageSpec, rows: StatisticsInputBatch) -> None:
        """Offer training rows to the samples. `rows.h` are their priorities, which must differ between copies."""
        spec = packing.spec
        counted = np.ones(len(rows.h), bool) if rows.w is None else rows.w > 0
        if spec.target != "classes" and spec.standardize_target and spec.target_mean is None:
            values = to_matrix(rows.y)
            if values.shape[1] <= MAX_SAMPLED_TARGETS:
                self._add_to_target_sample(rows.h[counted], values[counted])
        if columns := packing.features.table:
            w = rows.w[counted] if rows.w is not None and spec.reading.weighs_statistics else None
            self.table = self.table or TableStats.create_empty(columns)
            self.table.add_to_samples(columns, rows.x[counted].view(build_record_dtype(columns)), rows.h[counted], w)

    def _add_to_target_sample(self, h: Array, values: Array) -> None:
        if self.target_sample is None:
            self.target_sample = RowSample(values.shape[1], rows=TARGET_SAMPLE_ROWS)
        if values.shape[1] == self.target_sample.feature_matrix.shape[1]:  # differing shapes are reported later
            self.target_sample.add(h, values)

    def _add_class_extents(self, packing: RowStorageSpec, rows: StatisticsInputBatch) -> None:
        """Count newly read rows by class or tag, whichever side of the validation split they end up on."""
        kept = np.ones(len(rows.h), bool) if rows.w is None else rows.w > 0
        if packing.spec.target == "classes" and get_label_kind(packing.spec).list_row_labels(packing.spec):
            self._label_stats.add_rows(_restore_labels(packing, rows.y).filter(pa.array(kept)), rows.h[kept])
        elif packing.spec.tags and packing.spec.random_valid_fraction:
            row, tag = np.nonzero(to_matrix(rows.y, np.uint8)[kept])
            self._label_stats.add_rows(pa.array(tag), rows.h[kept][row])

    def _update_group_key_hash_range(self, low: float, high: float) -> None:
        self.split_extent = min(self.split_extent[0], low), max(self.split_extent[1], high)

    def _add_tabular_stats(
        self, packing: RowStorageSpec, rows: StatisticsInputBatch, train_mask: Array, sign: int
    ) -> None:
        """Add the rows of `train_mask`. `rows.w` holds the weights of only those rows."""
        columns = packing.features.table
        x, _, w, _, categories = rows
        if not train_mask.all():
            x = x[train_mask]
            categories = categories and {name: coded.select_rows(train_mask) for name, coded in categories.items()}
        self.table = self.table or TableStats.create_empty(columns)
        self.table.add(columns, x.view(build_record_dtype(columns)), categories, None, sign, w=w)

    def _update_label_counts(self, y: pa.Array, train_mask: Array, sign: int) -> None:
        """Record the distinct labels in y (N,). Only rows where `train_mask` is True add to the class counts."""
        rows = dict.fromkeys(y.unique().to_pylist(), 0)
        labels, counts = y.filter(pa.array(train_mask)).value_counts().flatten()
        counted_rows = dict(zip(labels.to_pylist(), (sign * counts.to_numpy()).tolist(), strict=True))
        self._merge_label_counts(rows | counted_rows)

    def merge(self, other: DatasetStats) -> None:
        """Add the statistics of `other`, in place."""
        self.rows += other.rows
        self.dropped += other.dropped
        self.weighed += other.weighed
        merge_invalid_row_counts(self.found, other.found)
        self._merge_sample_shape_counts(other.sizes)
        self.truncated.update(other.truncated)
        self._update_group_key_hash_range(*other.split_extent)
        self.shapes |= other.shapes
        self._swatches |= other._swatches
        self._merge_label_counts(other.labels)
        self._label_stats.merge(other._label_stats)
        self._receipt.merge(other._receipt)
        self._copies.merge(other._copies)
        if self.moments is None:
            self.moments = other.moments
        elif other.moments is not None and other.moments.columns == self.moments.columns:
            self.moments.merge(other.moments)
        if self.target is None:
            self.target = other.target
        elif other.target is not None and other.target.columns == self.target.columns:
            self.target.merge(other.target)
        if other.target_sample is not None:
            self._add_to_target_sample(other.target_sample.row_hashes, other.target_sample.feature_matrix)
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
                "split_extent": self.split_extent,
                "found": [[*key, *finding] for key, finding in self.found.items()],
                "sizes": [[*key, *finding] for key, finding in self.sizes.items()],
                "truncated": self.truncated,
                "swatches": sorted(self._swatches),
                "shapes": sorted(self.shapes),
                "labels": None if self.labels is None else sorted(self.labels.items()),
                "label_stats": self._label_stats.to_json(),
                "copies": self._copies.to_json(),
                "receipt": vars(self._receipt),
                "moments": None if self.moments is None else self.moments.to_json(),
                "target": None if self.target is None else self.target.to_json(),
                "target_sample": None if self.target_sample is None else self.target_sample.to_json(),
                "table": None if self.table is None else self.table.to_json(),
            }
        )

    @classmethod
    def from_json(cls, text: str) -> DatasetStats:
        data = json.loads(text)
        new = cls()
        new.rows, new.dropped, new.weighed = data["rows"], data["dropped"], data["weighed"]
        new._copies = CopyEvidence(data["copies"]["grouped"], RowSample.from_json(data["copies"]["sample"]))
        new._update_group_key_hash_range(*data["split_extent"])
        new.found = {(column, reason): InvalidRowSummary(*rest) for column, reason, *rest in data["found"]}
        new.sizes = {(column, tuple(shape)): InvalidRowSummary(*rest) for column, shape, *rest in data["sizes"]}
        new.truncated.update(data.get("truncated", {}))
        new._swatches = {Swatch(*swatch) for swatch in data.get("swatches", ())}
        new.shapes = {(tuple(x), tuple(y)) for x, y in data["shapes"]}
        new.labels = None if data["labels"] is None else dict(data["labels"])
        new._label_stats = LabelStats.from_json(data["label_stats"])
        new._receipt = RowReceipt(**data.get("receipt", {}))
        new.moments = None if data["moments"] is None else Moments.from_json(data["moments"])
        new.target = None if data["target"] is None else Moments.from_json(data["target"])
        new.target_sample = None if data["target_sample"] is None else RowSample.from_json(data["target_sample"])
        new.table = None if data["table"] is None else TableStats.from_json(data["table"])
        return new

    def _merge_sample_shape_counts(self, shape_counts: Sizes) -> None:
        merge_invalid_row_counts(self.sizes, shape_counts)
        if len(self.sizes) > MAX_SIZES:
            self.sizes = dict(sorted(self.sizes.items(), key=lambda item: -item[1].rows)[:MAX_SIZES])

    def _merge_label_counts(self, labels: dict[Any, int] | None) -> None:
        if self.labels is None or labels is None:
            self.labels = None
            return
        merged = self.labels | {label: rows + self.labels.get(label, 0) for label, rows in labels.items()}
        self.labels = merged if len(merged) <= MAX_LABELS else None


def _restore_labels(packing: RowStorageSpec, y: pa.Array) -> pa.Array:
    assert packing.label is not None
    return y.cast(pa.bool_()) if packing.label.kind == "bool" else y


def format_row_errors(stats: DatasetStats, packing: RowStorageSpec) -> str | None:
    """Build the error message for invalid rows that `handle_invalid` does not allow, or return None."""
    for column in dict.fromkeys(column for column, _ in stats.sizes):
        sizes = {shape: example for (name, shape), example in stats.sizes.items() if name == column}
        if len(sizes) > 1:
            return f"{_describe_shape_mismatch(column, sizes)} {_suggest_shape_mismatch_fix(packing, column)}"
    bad = {key: finding for key, finding in stats.found.items() if not _is_invalid_value_allowed(*key, packing)}
    return f"{describe_invalid_rows(bad, stats)} {_suggest_invalid_row_fix(bad, stats.rows, packing)}" if bad else None


def describe_invalid_rows(invalid_rows: Found, stats: DatasetStats) -> str:
    """Summarize invalid rows: counts by column and reason, and the first example."""
    problems = sorted(invalid_rows.items(), key=lambda item: (-item[1].rows, item[1].place, item[1].row))
    listed = "; ".join(f"column {column!r}: {reason} in {f.rows:,}" for (column, reason), f in problems[:MAX_REASONS])
    more = f"; and {len(problems) - MAX_REASONS} more" if len(problems) > MAX_REASONS else ""
    (column, _), first = min(invalid_rows.items(), key=lambda item: (item[1].place, item[1].row))
    example = f"partition {first.place}, row {first.row}, column {column!r}: {first.text}"
    summary = f"{stats.dropped:,} of {stats.rows:,} rows cannot be used" if stats.dropped else "all rows are kept"
    return f"{summary} ({listed}{more}). First example: {example}."


def _describe_shape_mismatch(column: str, shape_counts: dict[Shape, InvalidRowSummary]) -> str:
    """Describe a column whose samples differ in shape, starting with the most common shape."""
    (usual, most), *odd = sorted(shape_counts.items(), key=lambda item: (-item[1].rows, item[0]))
    flat = len(usual) == 1
    named = ", ".join(
        f"{f.rows:,} {'has' if f.rows == 1 else 'have'} {shape[0] if flat else shape} "
        f"(first: partition {f.place}, row {f.row})"
        for shape, f in odd[:MAX_NAMED]
    )
    more = f", and there are {len(odd) - MAX_NAMED} other sizes" if len(odd) > MAX_NAMED else ""
    size = f"{usual[0]} element{'s' * (usual != (1,))}" if flat else f"height, width, channels {usual}"
    return f"column {column!r}: {most.rows:,} samples have {size}, but {named}{more}."


def _is_invalid_value_allowed(column: str, reason: str, packing: RowStorageSpec) -> bool:
    policy, features = packing.spec.handle_invalid, packing.features
    if policy == "skip":
        return True
    if reason == "null" and not features.has_declared_shape:
        return False
    return policy == "keep" and features.keep and column in features.columns and reason in KEEPABLE


def _suggest_shape_mismatch_fix(packing: RowStorageSpec, column: str) -> str:
    """Return advice for a column whose samples differ in shape."""
    if column not in packing.features.columns:
        return get_label_kind(packing.spec).shape_advice
    if packing.features.kind != "image":
        return 'Make them equal in length, or set data.shape and drop the others with data.handle_invalid = "skip".'
    if packing.features.has_declared_shape:
        return (
            'Resize images to data.shape with data.resize = "crop" or "stretch", or drop the others with '
            'data.handle_invalid = "skip".'
        )
    return (
        'Set data.shape, and data.resize = "crop" or "stretch". If only the number of channels differs, set '
        "data.channels."
    )


def _suggest_invalid_row_fix(problems: Found, total_rows: int, packing: RowStorageSpec) -> str:
    features = packing.features
    spec = packing.spec
    words = sum(f.rows for (column, why), f in problems.items() if column == spec.label and why.endswith(NOT_A_NUMBER))
    if words and spec.label_unit:
        return f'Write all labels in the unit {spec.label_unit!r}, or drop such rows with data.handle_invalid = "skip".'
    if 2 * words > total_rows:
        return (
            "A regression target must be numeric: write plain numbers such as 1250.5, or use one unit. For "
            "classification, use the loss softmax_cross_entropy."
        )
    if any(reason.startswith(OUTSIDE_DOMAIN) for _, reason in problems):
        return (
            'Fix the labels, or drop such rows with data.handle_invalid = "skip". For classes use the loss '
            '"softmax_cross_entropy", and for regression a loss such as "mse".'
        )
    if spec.tags and (spec.label, "null") in problems:
        return 'Write [] for a row without tags, or drop such rows with data.handle_invalid = "skip".'
    if (features.name, "wrong length") in problems and features.kind == "list" and len(features.shape or ()) == 2:
        return (
            'Correct data.shape or the data, or drop such rows with data.handle_invalid = "skip". For sequences of '
            "varying length, train with data.pad = true."
        )
    for (column, reason), finding in problems.items():
        if finding.rows == total_rows > 1 and reason != "wrong size":
            return f"Every row is affected: check the source of column {column!r}, or use another column."
    if any(reason == "wrong size" for _, reason in problems):
        return _suggest_shape_mismatch_fix(packing, features.name)
    if (features.name, "wrong length") in problems:
        return 'Correct data.shape or the data, or drop such rows with data.handle_invalid = "skip".'
    if packing.label is None:
        return "Fix the data, or use model.with_invalid_rows_allowed() (--skip-invalid) to predict null for such rows."
    if spec.handle_invalid != "keep" or any(column in packing.label.columns for column, _ in problems):
        return 'Fix the data, or drop such rows with data.handle_invalid = "skip".'
    if not features.has_declared_shape and (features.name, "null") in problems:
        return "Set data.shape, so that a null sample can be filled with NaN."
    return 'data.handle_invalid = "keep" allows only nulls, NaN and infinities among numeric features.'
