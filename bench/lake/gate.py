"""Simulate how often the promotion gate rejects a candidate, by its true loss and by the amount of held-out data.

python -m bench.lake.gate                      the adaptive policy, with the mean squared error
python -m bench.lake.gate --metric auc         or accuracy, log_loss or r2; a tenth of the labels are positive
python -m bench.lake.gate --policy holdout

Both versions see the labels' signal with an error of their own, which is 15 % of production's mean squared error. A
worse candidate has more of it, on all partitions or on the oldest one. With heavy tails, each row's errors have a log-
normal scale, and 1 % of the rows cause a third of the squared error. In a sudden change, the labels of the last two
partitions move by three times the RMSE, and the candidate follows. Each cell is the percentage of rejections with light
and with heavy tails. For classifiers, the factors describe the squared error of the log-odds and not the metric.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass

import numpy as np

from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.api.inspection import uncertainty
from sparkdl.api.inspection.paired_sums import GroupedMetricSums
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.lake.adaptive.trainer import SAFETY_CONFIDENCE
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.promotion.gate import NoEvidenceError, apply_holdout_rules, apply_safety_rules, collect_evidence
from sparkdl.train import MetricSet
from sparkdl.train.metrics.metric_set import METRICS

__all__ = ["Candidate", "main", "measure_rejections"]

BUCKETS = 20  # a fifth of a real run's, for speed
OWN_ERROR = 0.15
TAIL = 0.75  # standard deviation of the logarithm of a row's scale
SIGNAL = 3.0  # standard deviation of what the models can predict
THRESHOLD = 4.0  # of the positive class
SIZES = ((2, 5), (4, 15), (8, 15), (8, 100))  # partitions, and held-out rows in each


@dataclass(frozen=True)
class Candidate:
    """A candidate with `factor` times production's expected error on all rows, or one that follows a `change`."""

    factor: float = 1.0
    is_concentrated: bool = False
    change: float = 0.0


CANDIDATES = {
    "Equally good": Candidate(),
    "Follows a sudden change": Candidate(change=3.0),
    "1.5 times the error": Candidate(1.5),
    "2 times": Candidate(2.0),
    "2 times, all from one partition": Candidate(2.0, is_concentrated=True),
    "4 times": Candidate(4.0),
    "4 times, all from one partition": Candidate(4.0, is_concentrated=True),
    "16 times, all from one partition": Candidate(16.0, is_concentrated=True),
}


def draw_rows(
    candidate: Candidate, size: tuple[int, int], tail: float, rng: np.random.Generator
) -> tuple[Array, Array]:
    """Draw the predictions (2, N) of the candidate and of production, and the labels (N,), ordered by partition."""
    partitions = size[0]
    signal, noise, new, old, scale = rng.normal(size=(5, *size))
    signal *= SIGNAL
    scale = np.exp(tail * scale - tail**2)
    weights = partitions * np.eye(partitions, 1) if candidate.is_concentrated else 1.0
    new = signal + scale * new * np.sqrt(OWN_ERROR + (candidate.factor - 1) * weights) + candidate.change
    old = signal + scale * old * np.sqrt(OWN_ERROR)
    labels = signal + scale * noise * np.sqrt(1 - OWN_ERROR)
    labels[-2:] += candidate.change
    return np.stack([new.ravel(), old.ravel()]), labels.ravel()


def sum_metric(metrics: MetricSet, outputs: Array, labels: Array, groups: int) -> Array:
    """Sum the metric of both models over equal runs of rows, to an array (2, groups, size)."""
    sums = np.zeros((2, groups, metrics.accumulator_size))
    for group, rows in enumerate(np.array_split(np.arange(len(labels)), groups)):
        for model in range(2):
            metrics.update(sums[model, group], outputs[model, rows, None], labels[rows], None, known=(0.0, len(rows)))
    return sums


def measure_rejections(
    candidate: Candidate,
    size: tuple[int, int],
    trials: int,
    *,
    tail: float = 0.0,
    metric: str = "mse",
    policy: str = "adaptive",
) -> float:
    """Return the share of simulated runs in which a policy's default rules reject the candidate."""
    rng = np.random.default_rng(0)
    is_classifier = METRICS[metric].target == "classes"
    measure = METRICS[metric]()
    metrics = MetricSet(nn.BinaryCrossEntropy() if is_classifier else nn.MSE(), (measure,), (1,))

    def compute_metric(_: int, sums: Array) -> float | None:
        return float(measure.result(sums[3:])) if sums[1] and measure.is_informative(sums[3:]) else None

    rejections = 0
    for _ in range(trials):
        outputs, labels = draw_rows(candidate, size, tail, rng)
        if is_classifier:
            outputs = 1.7 * (outputs - THRESHOLD)  # the logistic curve that is closest to the normal one
            labels = (labels > THRESHOLD).astype(np.float64)
        order = rng.permutation(len(labels))
        buckets = sum_metric(metrics, outputs[:, order], labels[order, None], BUCKETS)
        by_partition = sum_metric(metrics, outputs, labels[:, None], size[0])
        slices = {(PARTITION, str(i)): by_partition[:, i] for i in range(size[0])}
        try:
            evidence = collect_evidence(metric, [GroupedMetricSums(buckets, slices)], compute_metric, 2, 0.0)
        except NoEvidenceError:
            rejections += 1
            continue
        if policy == "holdout":
            verdict = apply_holdout_rules(evidence, PromotionRulesConfig())
        else:
            rules = PromotionRulesConfig(confidence=SAFETY_CONFIDENCE)
            verdict = apply_safety_rules(
                evidence, rules, fresh=[str(i) for i in range(size[0])][-2 if candidate.change else -1 :]
            )
        rejections += bool(verdict.reasons)
    return rejections / trials


def main() -> None:
    """Print the rejection rates as a Markdown table."""
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--metric", choices=["mse", "r2", "log_loss", "accuracy", "auc"], default="mse")
    options.add_argument("--policy", choices=["adaptive", "holdout"], default="adaptive")
    options.add_argument("--trials", type=int, default=200)
    options.add_argument("--draws", type=int, default=100, help="of the bootstrap; a real run has 1,000")
    args = options.parse_args()
    uncertainty.DRAWS = args.draws
    print("| Candidate |", *(f"{partitions} x {rows} rows |" for partitions, rows in SIZES))
    print("|---" * (1 + len(SIZES)) + "|")
    for name, candidate in CANDIDATES.items():
        cells = []
        for size in SIZES:
            rates = (
                measure_rejections(candidate, size, args.trials, tail=tail, metric=args.metric, policy=args.policy)
                for tail in (0.0, TAIL)
            )
            cells.append(" / ".join(f"{100 * rate:.0f}" for rate in rates))
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
