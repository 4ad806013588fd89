"""From what the tasks have found in the rows to what is known of the data of a fit, or to what is wrong with them."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from sparkdl._typing import Shape
from sparkdl.data.info import DataInfo, TargetScale
from sparkdl.data.labels import LabelMap, slips
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.schema import Packing
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import Handle
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.dataset import MAX_LABELS, Stats, complaint, describe
from sparkdl.data.tabular.encoder import Preparation, TableEncoder
from sparkdl.data.tabular.warnings import doubts
from sparkdl.errors import DataError

__all__ = ["conclude"]

log = logging.getLogger(__name__)

MOST_CLASSES = 100  # numbers that pass for classes without a word
SKEW = 1.5  # times its share that a shard may hold without a warning
CHANCE = 6.0  # standard deviations by which hashing alone may fill a shard unevenly


def conclude(
    handles: Sequence[Handle],
    packing: Packing,
    labels: LabelMap | None,
    preprocess: Preparation | None,
    placement: Placement | None = None,
) -> DataInfo:
    """Judge what the tasks have found: the data of a fit, or a DataError.

    handles: of all shards, in order. placement: who reads them, where not every rank does. labels,
    preprocess: those of a model that is to be evaluated or trained further.
    """
    stats = Stats()
    for handle in handles:
        stats.merge(Stats.from_json(handle.stats))
    spec = packing.spec
    refused = _check_rows(stats, packing)
    shape, target_shape = next(iter(stats.shapes))
    train, valid = (tuple(piece.rows for piece in pieces) for pieces in zip(*(h[1:3] for h in handles), strict=True))
    if not sum(train):
        raise DataError(f"all {sum(valid):,} rows are validation rows; none are left to train on. Check the split.")
    if not stats.weighed:
        raise DataError(
            f"all {sum(train):,} rows have weight 0 in column {spec.weight!r}, so that none of them counts. Check how "
            "the column was made, or leave out data.weight."
        )
    if not sum(valid) and (spec.valid_fraction or spec.valid_column):
        log.warning("none of the %s rows is a validation row", f"{sum(train):,}")
    if preprocess is None:  # an evaluation is one pass, and has no key
        placement = placement or Placement.of(len(handles))
        _warn_of_skew([t + v for t, v in zip(train, valid, strict=True)], spec, placement.largest_share)
    if preprocess is None and spec.standardize:
        assert stats.moments is not None
        preprocess = Preprocess.fit(spec.dtype, spec.scale, stats.moments, shape)
    if preprocess is None and spec.mean is not None and spec.std is not None:
        preprocess = _normalised(spec, spec.mean, spec.std, shape)
    if packing.features.kind == "table":
        preprocess = _encoder(packing, stats, preprocess)
        shape = preprocess.shape
    labels = _labels(stats, spec, labels) if spec.target == "classes" else None
    return DataInfo(
        spec,
        shape,
        target_shape,
        train,
        valid,
        preprocess or Preprocess(spec.dtype, spec.scale),
        labels,
        "-".join(f"{sum(checksums) % 2**64:016x}" for checksums in _checksums(handles)),
        _spread(spec, stats),
        None if labels is None else _class_counts(stats, labels),
        refused,
    )


def _spread(spec: DataSpec, stats: Stats) -> TargetScale | None:
    """Means and deviations of the values to predict."""
    if spec.target_mean is not None and spec.target_std is not None:
        return spec.target_mean, spec.target_std
    if stats.target is None:
        return None
    mean, std = stats.target.mean_std()
    return tuple(mean.tolist()), tuple(np.where(std > 0, std, 1.0).tolist())


def _encoder(packing: Packing, stats: Stats, known: Any) -> TableEncoder:
    """What the training rows teach about the columns, on top of what is known."""
    columns = packing.features.table
    if isinstance(known, TableEncoder) and not known.grows:
        return known
    if isinstance(known, Preprocess):
        raise DataError(
            "the weights to start from were trained on arrays of numbers, but the features are columns of a table, "
            "each prepared by itself. Take the settings that the weights were trained with, or start without them."
        )
    assert stats.table is not None
    encoder = TableEncoder.fit(columns, stats.table, known)
    for line in encoder.describe():
        log.info("%s", line)
    for doubt in doubts(columns, stats.table, (*packing.spec.columns, *packing.spec.text)):
        log.warning("%s", doubt)
    return encoder


def _checksums(handles: Sequence[Handle]) -> tuple[list[int], list[int]]:
    """Of the training and of the validation rows of each shard."""
    return [handle.train.checksum for handle in handles], [handle.valid.checksum for handle in handles]


def _normalised(spec: DataSpec, mean: tuple[float, ...], std: tuple[float, ...], shape: Shape) -> Preprocess:
    """Means and deviations of channels, which are known beforehand."""
    if shape[-1:] != (len(mean),):
        raise DataError(
            f"data.mean has {len(mean)} entries, not one for each channel of samples {shape}, the last axis. Give "
            f"{shape[-1]}."
        )
    return Preprocess(spec.dtype, spec.scale, np.array(mean, np.float64), np.array(std, np.float64))


def _check_rows(stats: Stats, packing: Packing) -> str:
    """What is wrong with rows that were forgiven, in words. Errors: DataError where any were not, or none is left."""
    text = complaint(stats, packing)
    if text is not None:
        raise DataError(text)
    if not stats.rows:
        raise DataError("the data have no rows. Check the path, the filter and the dates.")
    found = describe(stats.found, stats) if stats.found else ""
    if found:
        log.warning('data.handle_invalid = "%s": %s', packing.spec.handle_invalid, found)
    if stats.dropped == stats.rows:
        raise DataError(f"no usable row is left: {found}")
    return found


def _labels(stats: Stats, spec: DataSpec, labels: LabelMap | None) -> LabelMap:
    if stats.labels is None:
        raise DataError(
            f"column {spec.label!r} has more than {MAX_LABELS:,} distinct labels. For a regression "
            'take a loss of values, such as "mse".'
        )
    if labels is None:
        _doubt_classes(spec, list(stats.labels))
        for slip in slips(stats.labels):
            log.warning("column %r: %s", spec.label, slip)
        return LabelMap.fit(stats.labels)
    return labels.taking(stats.labels)


def _doubt_classes(spec: DataSpec, labels: Sequence[Any]) -> None:
    """Refuse, or doubt, classes that look like values to predict. Errors: DataError."""
    if len(labels) <= MOST_CLASSES or not isinstance(labels[0], int | float):
        return
    remedy = 'To predict values choose a loss for them, such as "mse".'
    if any(isinstance(label, float) and not label.is_integer() for label in labels):
        raise DataError(
            f"column {spec.label!r} has {len(labels):,} different values, with fractions, and each would be a class. "
            f"{remedy} For classes turn them into text."
        )
    log.warning("column %r has %s different numbers, each a class. %s", spec.label, f"{len(labels):,}", remedy)


def _class_counts(stats: Stats, labels: LabelMap) -> tuple[int, ...]:
    """Rows by class, in the order of the classes."""
    assert stats.labels is not None
    found, rows = np.array(list(stats.labels)), np.array(list(stats.labels.values()))
    return tuple(np.bincount(labels.encode(found), rows, len(labels.classes)).astype(int).tolist())


def _warn_of_skew(rows: Sequence[int], spec: DataSpec, largest_share: float) -> None:
    share = sum(rows) * largest_share
    part, most = max(enumerate(rows), key=lambda item: item[1])
    if most > SKEW * share and most > share + CHANCE * math.sqrt(share):
        log.warning(
            "shard %d holds %s of %s rows, its share is %s: many rows %s, and such rows stay together. %s",
            part,
            f"{most:,}",
            f"{sum(rows):,}",
            f"{share:,.0f}",
            "have the same key" if spec.key else "are identical",
            "Choose a finer data.key." if spec.key else "Name in data.key a column that tells them apart.",
        )
