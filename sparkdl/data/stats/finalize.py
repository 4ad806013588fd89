"""Merge the Spark tasks' dataset statistics on the driver, validate them, and fit the preprocessing."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NoReturn

import numpy as np
import pyarrow as pa

from sparkdl._base.logs import inform, question
from sparkdl._base.typing import Array, Shape
from sparkdl.columns.encoder import Preparation, TableEncoder
from sparkdl.columns.identifiers import warn_of_identifiers_in_array
from sparkdl.columns.kinds.chat import Chat
from sparkdl.columns.kinds.pretrained import Text
from sparkdl.columns.labels.indices import LabelMap, find_label_typos, merge_spellings
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.labels.strings import find_missing_labels, is_na_missing
from sparkdl.columns.warnings import find_suspicious_columns, warn_of_empty_features
from sparkdl.data.corrections import Corrections, RereadError
from sparkdl.data.info import DataInfo, TargetScale
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import ShardHandle
from sparkdl.data.spec import DataSpec, imply_pixel_scale
from sparkdl.data.stats._class_split import check_validation_classes, choose_moved_rows
from sparkdl.data.stats.dataset import MAX_LABELS, DatasetStats, describe_invalid_rows, format_row_errors
from sparkdl.data.stats.grouped_split import check_grouped_split
from sparkdl.data.stats.invalid_rows import InvalidRowsError
from sparkdl.data.stats.label_checks import check_class_labels
from sparkdl.data.stats.label_stats import LabelSummary
from sparkdl.errors import DataError, TrainingError

log = logging.getLogger(__name__)

SKEW_FACTOR = 1.5  # warn if a shard exceeds its expected size by this factor
SKEW_SIGMAS = 6.0  # and by this many standard deviations
NO_ROWS = "the data have no rows. Check the data path and any row filter or date range applied to the input."


def build_data_info(
    handles: Sequence[ShardHandle],
    packing: RowStorageSpec,
    labels: LabelMap | None,
    preprocess: Preparation | None,
    placement: Placement | None = None,
    *,
    value_counts: Mapping[str, pa.Table] | None = None,
    _can_reread: bool = False,
    _is_deterministic: Callable[[], bool] | None = None,
) -> DataInfo:
    """Merge the statistics of all shards into a DataInfo.

    Args:
        handles: File locations and statistics of each worker's shard, in rank order.
        packing: How the columns were read and stored.
        labels: Classes of an existing model, or None to learn them.
        preprocess: Preprocessing of an existing model, or None to fit it.
        placement: Assignment of rows to ranks. Defaults to equal shares.
        value_counts: Tables of (value, count) by column, from which to build the vocabularies instead of the rows.

    Returns:
        The dataset's shapes, row counts, classes and fitted preprocessing.

    Raises:
        DataError: If rows are invalid, or no training row remains.
    """
    stats = DatasetStats()
    for handle in handles:
        if handle.stats:  # else another handle carries them
            stats.merge(DatasetStats.from_json(handle.stats))
    spec = packing.spec
    is_new = preprocess is None
    label_format = _settle_label_format(stats, packing, not is_new)
    if isinstance(chat := spec.columns.get(spec.features[0]), Chat) and getattr(preprocess, "grows", True):
        chat.check_training_rows(stats.truncated, stats.rows, is_new=preprocess is None)
    for name, kind in spec.columns.items():
        if isinstance(kind, Text) and is_new and spec.label is not None:
            kind.check_cuts(name, stats.truncated, stats.rows)
    stats._log_notices(packing)
    if (text := format_row_errors(stats, packing)) is not None:
        sizes = {shape: each.rows for (name, shape), each in stats.sizes.items() if name == packing.features.name}
        raise InvalidRowsError(text, spec=spec, shape=max(sizes, key=sizes.__getitem__, default=None))
    if _is_deterministic is not None:  # the rows have passed through a shuffle
        stats._receipt.verify(handles, _is_deterministic)
    _check_labels_and_split(stats, packing, labels, _can_reread)
    refused = _summarize_invalid_rows(stats, packing)
    shape, target_shape = next(iter(stats.shapes))
    train = tuple(handle.train.rows for handle in handles)
    valid = tuple(handle.valid.rows for handle in handles)
    _check_split_sizes(sum(train), sum(valid), stats, spec)
    if preprocess is None:  # skew matters little for the single pass of an evaluation
        _warn_of_uneven_shard_sizes(handles, spec, placement or Placement.from_rank_count(len(handles)))
    if preprocess is None and packing.features.kind == "scalars":
        warn_of_identifiers_in_array(packing.features.columns, packing.features.column_dtypes)
    if preprocess is None and spec.standardize:
        assert stats.moments is not None
        preprocess = Preprocess.fit(spec.dtype, spec.resolved_scale, stats.moments, shape)
    if preprocess is None and spec.mean is not None and spec.std is not None:
        mean, std = spec.mean, spec.std
        spec = imply_pixel_scale(spec) if spec.image != "none" else spec
        preprocess = build_channel_normalizer(spec, mean, std, shape)
    if packing.features.kind == "table":
        preprocess = _fit_tabular_encoder(packing, stats, preprocess, value_counts)
        shape = preprocess.shape
    if is_new:
        stats._check_palettes(spec)
    if labels is None:
        spec = get_label_kind(spec).drop_marks(spec, stats.labels or {})
    labels = _fit_label_map(stats, spec, labels) if spec.target == "classes" else None
    return DataInfo(
        spec,
        shape,
        target_shape,
        train,
        valid,
        preprocess or Preprocess(spec.dtype, spec.resolved_scale),
        labels,
        _sum_checksums(handles),
        _compute_target_mean_and_std(spec, stats),
        None if labels is None else _count_rows_per_class(stats, labels),
        refused,
        detected={"columns": {spec.label_name: label_format}} if label_format else {},
        lengths=None if stats.table is None else stats.table.summarize_lengths(),
        _path_columns=packing._path_columns,
        _label_summary=_summarize_labels(stats, spec, labels, sum(valid)),
        _target_sample=None if stats.target_sample is None else stats.target_sample.feature_matrix,
    )


def update_shard_counts(
    info: DataInfo, handles: Sequence[ShardHandle], placement: Placement, *, previous: Sequence[ShardHandle] = ()
) -> DataInfo:
    """Return `info` with the row counts of new shards. Raise TrainingError if the `previous` shards had other rows."""
    train_counts = tuple(handle.train.rows for handle in handles)
    valid_counts = tuple(handle.valid.rows for handle in handles)
    counted = replace(info, train_counts=train_counts, valid_counts=valid_counts)
    if placement.spreads_copies:  # the training rows have new hashes
        is_same = (counted.train_rows, counted.valid_rows) == (info.train_rows, info.valid_rows)
    else:
        is_same = _sum_checksums(handles) == (_sum_checksums(previous) if previous else info.checksum)
    if not is_same:
        raise TrainingError(
            f"The source data has changed since the fit began: it had {info.train_rows:,} training and "
            f"{info.valid_rows:,} validation rows, and rereading gave different content, with {counted.train_rows:,} "
            f"and {counted.valid_rows:,} rows. Restart training on a fixed snapshot of the data."
        )
    _warn_of_uneven_shard_sizes(handles, info.spec, placement)
    return counted


def _check_split_sizes(train_rows: int, valid_rows: int, stats: DatasetStats, spec: DataSpec) -> None:
    """Raise DataError if no training row has positive weight. Warn if a requested validation set is empty."""
    if not train_rows:
        raise DataError(
            f"all {valid_rows:,} rows are validation rows; none are left to train on. Check data.valid_fraction or "
            "data.valid_column."
        )
    if not stats.weighed:
        raise DataError(
            f"all {train_rows:,} rows have weight 0 in column {spec.weight!r}. Correct the weights, or remove "
            "data.weight."
        )
    if not valid_rows and (spec.valid_fraction or spec.valid_column):
        inform(log, "none of the %s rows is a validation row", f"{train_rows:,}")


def _compute_target_mean_and_std(spec: DataSpec, stats: DatasetStats) -> TargetScale | None:
    """Return the means and standard deviations of the regression targets, if they are standardized."""
    if spec.target_mean is not None and spec.target_std is not None:
        return spec.target_mean, spec.target_std
    if stats.target is None:
        return None
    mean, std = stats.target.mean_std()
    return tuple(mean.tolist()), tuple(np.where(std > 0, std, 1.0).tolist())


def _fit_tabular_encoder(
    packing: RowStorageSpec,
    stats: DatasetStats,
    initial_encoder: Preparation | None,
    value_counts: Mapping[str, pa.Table] | None,
) -> TableEncoder:
    """Fit the tabular feature encoder. When fine-tuning, reuse or extend the initial model's encoder."""
    columns = packing.features.table
    if isinstance(initial_encoder, TableEncoder) and not initial_encoder.grows:
        if stats.table is not None:
            warn_of_empty_features(columns, stats.table.missing, stats.table.rows)
        return initial_encoder
    if isinstance(initial_encoder, Preprocess):
        raise DataError(
            "Cannot fine-tune: the initial model was trained on arrays of numbers, but these features are tabular "
            "columns with individual encodings. Use the data settings of that model, or train from scratch."
        )
    assert stats.table is not None
    encoder = TableEncoder.fit(columns, stats.table, initial_encoder, spec=packing.spec, known_counts=value_counts)
    for line in encoder.describe():
        log.info("%s", line)
    for message in find_suspicious_columns(columns, stats.table, (*packing.spec.columns, *packing.spec.text)):
        inform(log, "%s", message)
    return encoder


def _sum_checksums(handles: Sequence[ShardHandle]) -> str:
    """Return the checksums of all training rows and all validation rows, as in `DataInfo.checksum`."""
    train = sum(handle.train.checksum for handle in handles)
    valid = sum(handle.valid.checksum for handle in handles)
    return f"{train % 2**64:016x}-{valid % 2**64:016x}"


def build_channel_normalizer(
    spec: DataSpec, mean: tuple[float, ...], std: tuple[float, ...], shape: Shape
) -> Preprocess:
    """Create the preprocessing for known per-channel means and standard deviations."""
    if len(mean) == len(shape) == 1:  # one value for all entries of a flat array
        mean *= shape[0]
        std *= shape[0]
    means = np.array(mean, np.float64)
    stds = np.array(std, np.float64)
    if shape[-1:] == (len(mean),):
        return Preprocess(spec.dtype, spec.resolved_scale, means, stds)
    if len(shape) != 3 or shape[0] != len(mean):
        raise DataError(
            f"data.mean must have one value per channel, {shape[-1]} for samples of shape {shape}; got {len(mean)}."
        )
    channels_first = (np.broadcast_to(values[:, None, None], shape).copy() for values in (means, stds))
    return Preprocess(spec.dtype, spec.resolved_scale, *channels_first)


def _summarize_invalid_rows(stats: DatasetStats, packing: RowStorageSpec) -> str:
    """Describe the number of invalid rows that `handle_invalid` permits. Raise DataError if no row remains."""
    if not stats.rows:
        raise DataError(NO_ROWS)
    summary = describe_invalid_rows(stats.found, stats) if stats.found else ""
    if summary:
        question(log, 'data.handle_invalid = "%s": %s', packing.spec.handle_invalid, summary)
    if stats.dropped == stats.rows:
        raise DataError(f"After skipping invalid rows, no usable row is left: {summary} Fix these values in the data.")
    return summary.partition(" (")[0]  # the model stores it, and the reasons may quote values


def _fit_label_map(stats: DatasetStats, spec: DataSpec, labels: LabelMap | None) -> LabelMap:
    if stats.labels is None:
        raise DataError(
            f"column {spec.label!r} has more than {MAX_LABELS:,} distinct labels. For a regression "
            'use a loss such as "mse".'
        )
    kind = get_label_kind(spec)
    if labels is None and kind.list_row_labels(spec):
        rows = stats.labels | {label: extent.rows for label, extent in stats._label_stats.extents.items()}
        check_class_labels(spec, rows)
        for typo in find_label_typos(rows if spec.label in spec.text else merge_spellings(rows)):
            inform(log, "column %r: %s", spec.label, typo)
    fitted = kind.fit_classes(spec, stats.labels, labels)
    if labels is None and fitted.type is str and (others := sorted(stats.labels.keys() - fitted.classes)):
        names = fitted.decode(fitted.encode(np.array(others, object)))
        merges = ", ".join(f"{other!r} with {name!r}" for other, name in zip(others, names, strict=True))
        inform(log, 'merged the labels %s. To keep them apart, pass spec={"text": ["%s"]}', merges, spec.label)
    return fitted


def _settle_label_format(stats: DatasetStats, packing: RowStorageSpec, is_stored: bool) -> str:
    """Return the number format of the training labels, or "". Raise RereadError if text labels were misread."""
    found = stats._label_stats
    name = packing.spec.label_name
    if corrections := found.correct_formats(packing._corrections):
        _reread(corrections, f"column {name!r} has thousands separators or decimal commas. Convert it to numbers.")
    chosen = found.choose_formats(packing._corrections.known_label_format)
    for evidence, label_format in zip(found.formats, chosen, strict=True):
        evidence.check(name, label_format, is_stored)
    return chosen[0]


def _check_missing_labels(stats: DatasetStats, packing: RowStorageSpec, known: LabelMap | None) -> tuple[str, ...]:
    """Return the missing-value markers to skip among the class labels. Raise DataError if they would be classes."""
    spec = packing.spec
    if spec.label in spec.text or packing.label is None or packing.label.kind != "string":
        return ()
    if not spec.reading.doubts_classes:
        return ()
    markers = find_missing_labels(stats.labels or (), spec, known.classes if known else ())
    if spec.handle_invalid == "skip":
        return tuple(markers)
    has_gaps = stats.table is not None and any(stats.table.missing.values())
    counts = stats.labels or {}
    may_be_class = (known is None or known.grows) and 2 * counts.get("NA", 0) > sum(counts.values())  # "no relation"
    if markers == ["NA"] and spec.reading.cleans_tables and not may_be_class and is_na_missing(counts, has_gaps):
        inform(log, 'skipping the rows whose label is "NA". If it is a class, list %r in data.text', spec.label)
        return tuple(markers)
    if markers and (known is None or known.grows):
        raise DataError(
            f"column {spec.label!r} must have a class in each row; got the missing-value marker "
            f'{" and ".join(map(repr, markers))}. To drop such rows, pass spec={{"handle_invalid": "skip"}} or --set '
            f'data.handle_invalid=skip. If it is a real class, pass spec={{"text": ["{spec.label}"]}} or --set '
            f"'data.text=[\"{spec.label}\"]'."
        )
    return ()


def _check_labels_and_split(
    stats: DatasetStats, packing: RowStorageSpec, known: LabelMap | None, can_reread: bool
) -> None:
    """Raise DataError for unusable class labels, or RereadError if rows must be skipped or change sides."""
    spec = packing.spec
    corrections = packing._corrections
    if can_reread and (markers := _check_missing_labels(stats, packing, known)):
        _reread(corrections, missing_labels=markers)
    if can_reread and (corrected := stats._copies.correct_split(packing, stats.rows, stats.table)):
        _reread(corrected)
    check_grouped_split(spec, stats.split_extent)
    is_stratified = (
        can_reread and spec.reading.stratifies_split and spec.random_valid_fraction and not corrections.moved
    )
    train_rows = stats._label_stats.tag_rows if spec.tags else stats.labels
    if is_stratified and train_rows and (moved := choose_moved_rows(spec, stats._label_stats.extents, train_rows)):
        log.info("reading the data again, to put rare classes on both sides of the validation split")
        _reread(corrections, moved=tuple(sorted(moved)))


def _reread(corrections: Corrections, message: str = "The rows must be read again.", **changes: Any) -> NoReturn:
    error = RereadError(message)
    error.corrections = replace(corrections, **changes)
    raise error


def _summarize_labels(stats: DatasetStats, spec: DataSpec, labels: LabelMap | None, valid_rows: int) -> LabelSummary:
    """Summarize the labels for the defaults, and warn of classes that a side of the split lacks."""
    found = stats._label_stats
    if not spec.reading.summarizes_labels or not (found.extents or spec.tags):
        return LabelSummary()
    if labels is None or stats.labels is None:
        return LabelSummary(tag_rows=tuple(found.tag_rows[k] for k in range(len(spec.tags))))
    known = set(labels.classes)  # without their other spellings
    extents = {label: extent for label, extent in found.extents.items() if label in known}
    shares = dict(sorted(found.compute_weight_shares().items()))
    return LabelSummary(
        weighted_rows=tuple((stats.weighed * _sum_by_class(shares, labels)).tolist()) if shares else (),
        can_select_epoch=not valid_rows or check_validation_classes(spec, extents, stats.labels),
    )


def _sum_by_class(by_label: Mapping[Any, float], labels: LabelMap) -> Array:
    return np.bincount(labels.encode(np.array(list(by_label))), list(by_label.values()), len(labels.classes))


def _count_rows_per_class(stats: DatasetStats, labels: LabelMap) -> tuple[int, ...]:
    """Return the number of training rows per class, in class order."""
    assert stats.labels is not None
    return tuple(_sum_by_class(stats.labels, labels).astype(int).tolist())


def _warn_of_uneven_shard_sizes(handles: Sequence[ShardHandle], spec: DataSpec, placement: Placement) -> None:
    if placement.spreads_copies:
        return
    rows_per_shard = [handle.train.rows + handle.valid.rows for handle in handles]
    share = sum(rows_per_shard) * placement.largest_partition_fraction
    part, largest = max(enumerate(rows_per_shard), key=lambda item: item[1])
    if largest > SKEW_FACTOR * share and largest > share + SKEW_SIGMAS * math.sqrt(share):
        inform(
            log,
            "shard %d holds %s of %s rows instead of about %s, because many rows %s and go to the same shard. %s",
            part,
            f"{largest:,}",
            f"{sum(rows_per_shard):,}",
            f"{share:,.0f}",
            "have the same key" if spec.key else "are identical",
            "Choose a finer data.key." if spec.key else "Set data.key to a column with unique values.",
        )
