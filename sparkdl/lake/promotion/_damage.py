"""The size of a candidate's loss against production, on one scale for all metrics.

A significance test cannot find every large loss: one that comes from a few rows or one partition widens its own
interval, so that its probability stays the same however large it grows. The limits here do not grow with the loss.
`bench/lake/gate.py` measures their error rates.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass, replace

from sparkdl.lake.promotion.scores import MetricComparison
from sparkdl.train.callbacks.monitor import get_metric_direction

TOLERANCE = 0.2  # share by which the error may grow on all rows, beyond sampling noise
BASELINE_TOLERANCE = 0.05  # the same for a first version, against a constant prediction
PARTITION_TOLERANCE = 1.0  # the same on one partition
PARTITION_NOISE = 2.0  # factor on the noise of one partition, since the worst of several is taken
RELATIVE_NOISE = 3.0  # of an unbounded error, divided by the root of the row count
SCORE_NOISE = 1.5  # of a score between 0 and 1, in standard errors
MIN_HITS = 3  # a score, or a log loss, summed over the rows, below which a difference is chance
ROUNDING = 1e-9  # share of the baseline's error below which a difference is rounding
EXCUSE = 4.0  # a gain on the new partitions excuses this multiple of it as a loss elsewhere


def is_bounded(metric: str) -> bool:
    """Return whether a metric is a score from 0 to 1, such as accuracy."""
    return get_metric_direction(metric) > 0 and not metric.startswith("r2")


@dataclass(frozen=True)
class Damage:
    """Measures losses as growth of the error, which is a metric's distance from its best value.

    Attributes:
        metric: Name of the metric.
        total: Its values on all rows.
        baseline: Its value for a constant prediction, if known.
        standard_error: Of the difference on all rows. Only bounded scores need it.
        margin: A loss that is always allowed.
    """

    metric: str
    total: MetricComparison
    baseline: float | None
    standard_error: float
    margin: float

    def is_large(self, tolerance: float = TOLERANCE, noise_factor: float = 1.0) -> bool:
        """Return whether the loss on all rows exceeds both the tolerance and what noise explains."""
        new, old = self._to_errors(self.total)
        return new - old - self.margin > self._compute_limit(old, self.total.rows, tolerance, noise_factor)

    def is_large_elsewhere(self, partitions: Sequence[MetricComparison]) -> bool:
        """Return whether the candidate is far worse than production, apart from the partition where it gains most."""
        others = sorted(partitions, key=lambda part: part.rows * operator.sub(*self._to_errors(part)))[1:]
        if not (rows := sum(part.rows for part in others)):
            return False
        new = sum(part.rows * part.challenger for part in others) / rows
        old = sum(part.rows * (part.champion or 0.0) for part in others) / rows
        return replace(self, total=MetricComparison(rows, new, old)).is_large(noise_factor=PARTITION_NOISE)

    def is_confirmed(self, partitions: Sequence[MetricComparison], *, needs_gain: bool = False) -> bool:
        """Return whether the candidate matches production (beats it if `needs_gain`) on the last two `partitions`."""
        limit = -TOLERANCE if needs_gain else TOLERANCE
        errors = map(self._to_errors, partitions[-2:])
        return len(partitions) > 1 and all(new - old - self.margin <= limit * abs(old) for new, old in errors)

    def is_ruined(self, partition: MetricComparison) -> bool:
        """Return whether the loss on one partition is far larger still, and the others do not make up for it."""
        total_new, total_old = self._to_errors(self.total)
        return total_new - total_old > self.margin and self.is_far_worse(partition)

    def is_far_worse(self, partition: MetricComparison) -> bool:
        """Return whether the loss on one partition exceeds the tolerance and the noise of a single partition."""
        _, total_old = self._to_errors(self.total)
        new, old = self._to_errors(partition)
        # A few rows can have a tiny error by chance.
        limit = self._compute_limit(max(old, total_old), partition.rows, PARTITION_TOLERANCE, PARTITION_NOISE)
        return new - old - self.margin > limit

    def is_excused(self, part: MetricComparison, fresh: Sequence[MetricComparison], *, needs_proof: bool) -> bool:
        """Return whether the gain on the `fresh` partitions is in proportion to the loss on `part`, as after a change.

        A model that moves towards a new relation gains as much RMSE on it as it loses on the old one, apart from noise
        in the labels, so roots of errors are compared. With `needs_proof`, the gain must also exceed sampling noise.
        """
        rows = sum(p.rows for p in fresh)
        if not rows:
            return False
        fresh_new = sum(p.rows * self._to_errors(p)[0] for p in fresh) / rows
        fresh_old = sum(p.rows * self._to_errors(p)[1] for p in fresh) / rows
        if not fresh_old - fresh_new > (self._compute_limit(fresh_new, rows, 0.0, 1.0) if needs_proof else 0.0):
            return False
        new, old = self._to_errors(part)
        return EXCUSE * (_root(fresh_old) - _root(fresh_new)) >= _root(new - self.margin) - _root(old)

    def _compute_limit(self, error: float, rows: int, tolerance: float, noise_factor: float) -> float:
        """Return by how much an error may grow on this many rows."""
        if error < 0:  # a custom metric, whose best value is unknown
            return math.inf
        if is_bounded(self.metric):
            size = min(error, 1 - error)  # a score near 0, such as an NDCG, can vanish while its error barely grows
            noise = SCORE_NOISE * self.standard_error * math.sqrt(self.total.rows / rows)
        else:
            size = error
            noise = RELATIVE_NOISE * error / math.sqrt(rows)
        if is_bounded(self.metric) or self.metric == "log_loss":
            noise = max(noise, MIN_HITS / rows)
        rounding = 0.0 if self.baseline is None else ROUNDING * self._to_error(self.baseline)
        return tolerance * size + noise_factor * noise + rounding

    def _to_errors(self, part: MetricComparison) -> tuple[float, float]:
        assert part.champion is not None
        return self._to_error(part.challenger), self._to_error(part.champion)

    def _to_error(self, value: float) -> float:
        return 1 - value if get_metric_direction(self.metric) > 0 else value


def _root(value: float) -> float:
    return math.copysign(math.sqrt(abs(value)), value)
