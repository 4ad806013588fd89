"""Finding new partitions that contradict the others, such as after a wrong join or a change of unit."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.lake.validation._columns import (
    FEW_ROWS,
    MIN_ROWS,
    MOST,
    describe_factor,
    describe_odd_numbers,
    has_unseen_categories,
    is_negated,
    measure_rescaling,
    read_present_values,
)
from sparkdl.lake.validation.statistics import ColumnNamesByType
from sparkdl.tasks.base import rank_values

KEPT_CORRELATION = 0.25  # a partition with more than this share of the usual correlation is never a surprise
EMERGING_FACTOR = 3.0  # by which the share of a class has grown, so that the model may not have learned it yet
DAILY_VARIATION = 0.1  # of the correlation between sound partitions, beyond its sampling error
LABEL_FACTOR = 1.6  # by which the scale of the labels must differ from that of the most similar partition
GROSS_FACTOR = 10.0  # the same for a partition of under MIN_ROWS rows
NEGATION = "its labels have the opposite sign"
CLEAR_FACTOR = 2.5  # a change of scale that a model's errors do not explain
CONTRADICTION = "its labels do not match the predictions"
MIN_PARTITIONS = 5  # for a comparison of new partitions with each other


class _Scored(NamedTuple):
    """Predictions (N, K) and targets (N, K) of one partition. Classes are one-hot."""

    predictions: Array
    targets: Array


class _Sample(NamedTuple):
    """A sample of one partition: its row count, each column's non-missing values, and the model's scores."""

    rows: int
    columns: Mapping[str, Array]
    scored: _Scored | None


@dataclass(frozen=True)
class SurpriseFinder:
    """Finds anomalous partitions in samples. Without a `model`, it does not test how labels relate to features.

    `ranges` is `checks.ranges`, within which a feature's values are never anomalous.
    """

    spec: DataSpec
    kinds: ColumnNamesByType
    ranges: Mapping[str, tuple[float, float]]
    model: TrainedModel | None

    def find(
        self, new: Mapping[str, pa.Table], learned: Sequence[pa.Table], held_out: Sequence[pa.Table]
    ) -> dict[str, str]:
        """Return the reason for each `new` partition that is unlike all `learned` ones, or else all other new ones.

        Partitions are ordered oldest first. `held_out` has rows of the learned ones that the model was not trained on.
        A higher loss alone is not an anomaly, because ordinary drift also causes it.
        """
        samples = {value: self._summarize(rows) for value, rows in new.items() if len(rows) >= MIN_ROWS}
        usual = [self._summarize(rows) for rows in learned if len(rows) >= MIN_ROWS]
        unseen = [scored for rows in held_out if self.model and (scored := _score(self.model, rows))]
        is_first = not usual
        reasons = dict(self._iter_gross_errors(new, learned))
        if is_first and len(samples) < MIN_PARTITIONS:
            return reasons
        for value, sample in samples.items():
            others = [other for other in samples.values() if other is not sample] if is_first else usual
            if reason := next(self._iter_reasons(sample, others, unseen), None):
                reasons[value] = reason
            else:  # a gradual change is measured from the partition before
                usual.append(sample)
        return reasons

    def _iter_gross_errors(self, new: Mapping[str, pa.Table], learned: Sequence[pa.Table]) -> Iterator[tuple[str, str]]:
        """Yield each partition that is too small for the other tests and has grossly wrong labels, with the reason."""
        for name in (name for name in self.spec.label_columns if name in self.kinds.numbers):
            tables = (*new.values(), *learned)
            labels = [read_present_values(rows[name], self.spec.missing, True).to_numpy() for rows in tables]
            usual = labels[len(new) :]
            for (value, rows), own in zip(new.items(), labels, strict=False):
                others = [y for y in (usual if learned else labels) if y is not own and np.count_nonzero(y) >= FEW_ROWS]
                is_tested = len(rows) < MIN_ROWS and len(others) >= MIN_PARTITIONS - 1
                pairs = [(y, None) for y in others]
                if is_tested and (factor := measure_rescaling((own, None), pairs, GROSS_FACTOR, FEW_ROWS)):
                    yield value, f"its labels {describe_factor(factor)}"
                elif is_tested and is_negated(own, others, FEW_ROWS):
                    yield value, NEGATION
                elif len(rows) < MIN_ROWS:
                    usual.append(own)

    def _summarize(self, rows: pa.Table) -> _Sample:
        columns = {}
        for name in (name for names in self.kinds for name in names if name in rows.column_names):
            values = read_present_values(rows[name], self.spec.missing, name in self.kinds.numbers)
            columns[name] = (values.is_valid() if name in self.kinds.others else values).to_numpy()
        return _Sample(len(rows), columns, _score(self.model, rows) if self.model else None)

    def _iter_reasons(self, new: _Sample, usual: Sequence[_Sample], unseen: Sequence[_Scored]) -> Iterator[str]:
        """Yield a description of each anomaly in a partition. The registry stores them, so they quote no values."""
        for name in (name for name in new.columns if name not in self.spec.label_columns):
            values = new.columns[name]
            others = [sample.columns[name] for sample in usual]
            expected = new.rows * min(len(sample.columns[name]) / sample.rows for sample in usual)
            low, high = self.ranges.get(name, (math.inf, -math.inf))
            is_unexpected = name in self.kinds.numbers and len(values) and not low <= np.median(values) <= high
            if expected >= MIN_ROWS and len(values) <= (1 - MOST) * expected:
                yield f"{name} is missing in {1 - len(values) / new.rows:.0%} of its rows"
            elif name in self.kinds.categories and has_unseen_categories(values, others):
                yield f"nearly all of its values of {name} are unseen"
            elif is_unexpected and (text := describe_odd_numbers(values, others)):
                yield f"{name} seems to have another unit: its values {text}"
        yield from self._iter_label_reasons(new, usual, unseen)

    def _iter_label_reasons(self, new: _Sample, usual: Sequence[_Sample], unseen: Sequence[_Scored]) -> Iterator[str]:
        reference = [sample.scored for sample in usual if sample.scored]
        if self.model and new.scored and reference:
            scored = (
                _drop_emerging_classes(new.scored, reference) if self.model.bound_task.is_classification else new.scored
            )
            if reason := _describe_lost_correlation(scored, reference, unseen):
                yield reason
            elif self.model.bound_task.is_classification and _has_swapped_classes(new.scored, reference):
                yield f"{CONTRADICTION}: the classes seem to be swapped"
        for name in (name for name in self.spec.label_columns if name in self.kinds.numbers):
            values, *others = (sample.columns[name] for sample in (new, *usual))
            if new.scored and reference:
                pairs = [(each.targets, each.predictions) for each in (new.scored, *reference)]
                factor = measure_rescaling(pairs[0], pairs[1:], LABEL_FACTOR)
                # Predictions shrink for unseen categories, so a small factor must show in the labels themselves.
                is_small = factor and 1 / CLEAR_FACTOR < factor < CLEAR_FACTOR
                if is_small and not measure_rescaling(
                    (values, None), [(np.concatenate(others), None)], LABEL_FACTOR**0.5
                ):
                    factor = None
            else:
                factor = measure_rescaling((values, None), [(y, None) for y in others], LABEL_FACTOR)
            if factor:
                yield f"its labels {describe_factor(factor)}"
            elif not new.scored and (text := describe_odd_numbers(values, others)):
                yield f"its labels {text}"
            elif is_negated(values, others) and not (new.scored and new.scored.predictions.sum() * values.sum() > 0):
                yield NEGATION


def _describe_lost_correlation(new: _Scored, learned: Sequence[_Scored], unseen: Sequence[_Scored]) -> str | None:
    """Return a reason if the labels contradict the predictions, or have lost their relation to them."""
    count = len(new.targets)
    if count < MIN_ROWS or not np.ptp(new.targets, axis=0).any():
        return None
    found = _correlate([new])
    if found > min(_correlate([scored]) for scored in learned) - DAILY_VARIATION:
        return None
    typical = _correlate(learned)
    noise = max(2 / math.sqrt(count), 1.5 * DAILY_VARIATION)
    standard_error = math.sqrt(1 / count + 1 / sum(len(scored.targets) for scored in learned))  # of their difference
    is_reversed = found < min(-noise, -typical / 2, typical - 4 * standard_error) and typical > 0
    is_lost = False
    # Overfitting inflates the correlation of the learned rows, so only held-out ones can show that it was lost.
    if (unseen_rows := sum(len(scored.targets) - 1 for scored in unseen)) >= MIN_ROWS:
        lowest = _correlate(unseen) - DAILY_VARIATION - 2 / math.sqrt(unseen_rows)
        is_lost = lowest > 0 and found < min(KEPT_CORRELATION * lowest, lowest - 3 / math.sqrt(count))
    reason = f"{CONTRADICTION}: they correlate by {found:.2f}, instead of {typical:.2f}"
    return reason if is_reversed or is_lost else None


def _has_swapped_classes(new: _Scored, learned: Sequence[_Scored]) -> bool:
    """Return whether a partition's two classes are swapped. With imbalanced classes, a correlation needs more rows."""
    if new.targets.shape[1] > 2 or _correlate([new]) >= 0:
        return False
    # The slope of the labels on the predictions, around one half, is 1 if they are calibrated, and -1 after a swap.
    margins = [[2 * values[:, -1] - 1 for values in scored] for scored in (new, *learned)]
    slope, *usual = (float(p @ y / max(p @ p, 1e-9)) for p, y in margins)
    return slope < min(-0.5, min(usual) - 0.5, -2 / max(float(np.linalg.norm(margins[0][0])), 1e-9))


def _score(model: TrainedModel, table: pa.Table) -> _Scored | None:
    """Predict the rows that have a known label. Return None if there are none, or labels and outputs do not pair up."""
    scorer = model.scorer
    try:
        encoded = scorer.convert_labelled_batch_to_arrays(table.combine_chunks().to_batches()[0])
    except DataError:  # training reports these rows, or starts from scratch for them
        return None
    if encoded is None:
        return None
    y, is_known = scorer.bound_task.encode_targets(encoded.rows.y, scorer.data)
    if not is_known.any():
        return None
    y = y[is_known]
    predictions = scorer.model.loss.to_predictions(scorer.forward(encoded.rows.x[is_known])).reshape(len(y), -1)
    if model.data.classes and y.ndim == 1 and predictions.shape[1] > 1:
        y = y[:, None] == np.arange(predictions.shape[1])
    targets = y.reshape(len(y), -1).astype(np.float64)
    if targets.shape[1] not in (1, predictions.shape[1]) or np.isnan(targets).any():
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
    return np.asarray(np.column_stack([rank_values(column) for column in values.T]) / len(values) - 0.5)
