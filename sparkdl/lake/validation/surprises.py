"""Finding new partitions whose labels no longer relate to a model's predictions, such as after a wrong join."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array
from sparkdl.api import TrainedModel
from sparkdl.lake.formatting import format_number
from sparkdl.lake.partitions.rows import split_by_partition
from sparkdl.tasks.base import rank_values

MIN_ROWS = 20
KEPT_CORRELATION = 0.25  # a partition with more than this share of the usual correlation is never a surprise
EMERGING_FACTOR = 3.0  # by which the share of a class has grown, so that the model may not have learned it yet
DAILY_VARIATION = 0.1  # of the correlation between sound partitions, beyond its sampling error
SCALE_LIMITS = (1 / 50, 8.0)  # of the labels, relative to the usual ones; real collapses are deeper than real surges


class _Scored(NamedTuple):
    """Predictions (N, K) and targets (N, K) of one partition. Classes are one-hot."""

    predictions: Array
    targets: Array


def find_surprises(model: TrainedModel, new: pa.Table, usual: pa.Table) -> dict[str, str]:
    """Return the reason for each partition of `new` that contradicts how the model behaves on `usual`.

    The model must not have been trained on either table. A higher loss alone is no surprise, because drift causes it.
    """
    reference = [scored for rows in split_by_partition(usual).values() if (scored := _score(model, rows))]
    reference_rows = sum(len(scored.targets) - 1 for scored in reference)
    if reference_rows < MIN_ROWS:
        return {}
    typical = _correlate(reference)
    lowest = typical - DAILY_VARIATION - 2 / math.sqrt(reference_rows)
    reasons = {}
    for value, rows in split_by_partition(new).items():
        scored = _score(model, rows)
        if scored is None or len(scored.targets) < MIN_ROWS or not np.ptp(scored.targets, axis=0).any():
            continue
        if model._task.is_classification:
            scored = _drop_emerging_classes(scored, reference)
        found = _correlate([scored])
        if lowest > 0 and found < min(KEPT_CORRELATION * lowest, lowest - 3 / math.sqrt(len(scored.targets))):
            reasons[value] = f"its labels correlate with the predictions by {found:.2f}, instead of {typical:.2f}"
        elif not model._task.is_classification and (factor := _measure_rescaling(scored, reference)) is not None:
            reasons[value] = f"its labels are {format_number(factor, 2)} times as large as usual"
    return reasons


def _score(model: TrainedModel, table: pa.Table) -> _Scored | None:
    """Predict the rows that have a known label. Return None if there are none, or labels and outputs do not pair up."""
    scorer = model._scorer
    encoded = scorer.convert_labelled_batch_to_arrays(table.combine_chunks().to_batches()[0])
    if encoded is None:
        return None
    y, is_known = scorer._task.encode_targets(encoded.rows.y, scorer.data)
    if not is_known.any():
        return None
    y = y[is_known]
    predictions = scorer.model.loss.to_predictions(scorer.forward(encoded.rows.x[is_known])).reshape(len(y), -1)
    if model.data.classes and y.ndim == 1 and predictions.shape[1] > 1:
        y = y[:, None] == np.arange(predictions.shape[1])
    targets = y.reshape(len(y), -1).astype(np.float64)
    if targets.shape[1] not in (1, predictions.shape[1]):
        return None
    return _Scored(predictions, np.broadcast_to(targets, predictions.shape))


def _drop_emerging_classes(new: _Scored, reference: Sequence[_Scored]) -> _Scored:
    """Leave out the classes that were rare until now, and their rows, if the others suffice to test the partition."""
    usual_shares = np.concatenate([scored.targets for scored in reference]).mean(axis=0)
    is_established = new.targets.mean(axis=0) <= EMERGING_FACTOR * usual_shares
    is_kept = ~new.targets[:, ~is_established].any(axis=1)
    kept = _Scored(*(values[is_kept][:, is_established] for values in new))
    if len(kept.targets) < MIN_ROWS or not np.ptp(kept.targets, axis=0).any():
        return new
    return kept


def _correlate(partitions: Sequence[_Scored]) -> float:
    """Compute the rank correlation of predictions and targets within partitions, or 0 if either is constant."""
    p, y = (np.concatenate([_center_ranks(part) for part in side]) for side in zip(*partitions, strict=True))
    norm = math.sqrt(np.square(p).sum() * np.square(y).sum())
    return float((p * y).sum() / norm) if norm else 0.0


def _center_ranks(values: Array) -> Array:
    return np.column_stack([rank_values(column) for column in values.T]) / len(values) - 0.5


def _measure_rescaling(new: _Scored, reference: Sequence[_Scored]) -> float | None:
    """Return the factor by which the labels have changed scale, if it is extreme and the model did not predict it."""
    size, predicted = (np.quantile(np.abs(values), 0.75) for values in (new.targets, new.predictions))
    usual = np.quantile(np.abs(np.concatenate([scored.targets for scored in reference])), 0.75)
    low, high = SCALE_LIMITS
    is_extreme = size > high * max(usual, predicted) or 0 < size < low * min(usual, predicted)
    return float(size / usual) if usual and is_extreme else None
