"""Permutation feature importance."""

from __future__ import annotations

import functools
import math
import os
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from sparkdl._base.limits import MAX_REPEATS, check_limit, check_memory
from sparkdl._base.plotting import create_subplots, escape_label
from sparkdl._base.text import format_table
from sparkdl._base.typing import Array
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.attributions import map_features_to_input_slices, map_inputs_to_features, refresh_statistics
from sparkdl.api.inspection.evaluate import Batches, _sum_over_examples
from sparkdl.config.load import convert_argument_to_config
from sparkdl.errors import ConfigError, DataError
from sparkdl.nn.table_scoring import MAX_ROWS
from sparkdl.storage.figures import save_figure
from sparkdl.train import Metric, MetricSet
from sparkdl.train.callbacks.monitor import get_metric_direction
from sparkdl.train.metrics.metric_set import find_metric_for_loss

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Importance"]

MetricArgument = Metric | str | Mapping[str, Any] | None


@dataclass(frozen=True)
class Importance:
    """Permutation feature importance. Returned by `TrainedModel.importance`.

    Attributes:
        metric: Name of the metric.
        score: Value of the metric without shuffling.
        columns: For each feature, how much the metric worsened in each shuffle. The most important feature is first.
    """

    metric: str
    score: float
    columns: Mapping[str, Sequence[float]]

    def __repr__(self) -> str:
        rows = [(name, f"{mean:.4g}", f"± {std:.2g}") for name, mean, std in self.list_feature_importances()]
        table = format_table(rows, align="<><")
        score = f"{self.metric} {self.score:.4g}"
        return f"{score}; permutation importance (mean ± standard deviation)\n{table}"

    def list_feature_importances(self) -> list[tuple[str, float, float]]:
        """Return (feature, mean importance, standard deviation) for each feature."""
        return [(name, statistics.fmean(changes), statistics.pstdev(changes)) for name, changes in self.columns.items()]

    def to_json(self) -> dict[str, Any]:
        """Return the metric, its unshuffled score and the feature importances as a JSON-serializable dict."""
        return asdict(self)

    def plot(
        self, path: str | os.PathLike[str] | None = None, max_features: int = 30, *, overwrite: bool = False
    ) -> Figure:
        """Plot the importances as a bar chart with standard deviations.

        Args:
            path: Optional image file to write (.png, .svg or .pdf).
            max_features: Maximum number of features to show.
            overwrite: Replace the file even if sparkdl did not write it.

        Returns:
            The matplotlib figure.

        Raises:
            ConfigError: If sparkdl did not write the existing file, and `overwrite` is false.
            ImportError: If matplotlib is not installed.
        """
        names, means, stds = zip(*self.list_feature_importances()[:max_features], strict=True)
        fig, ax = create_subplots(figsize=(6.4, 1.2 + 0.25 * len(names)))
        ax.barh(range(len(names)), means, xerr=stds, tick_label=list(map(escape_label, names)), ecolor="tab:gray")
        ax.invert_yaxis()
        ax.set_xlabel(f"permutation importance ({escape_label(self.metric)})")
        return save_figure(fig, path, overwrite=overwrite)


def permutation_importance(
    scorer: Scorer, data: Any, metric: MetricArgument, repeats: int, rows: int, seed: int, workers: int
) -> Importance:
    """Compute permutation importance on about `rows` rows. See `TrainedModel.importance`.

    Values are shuffled within batches of up to 1,024 rows, which are in hash order and therefore unrelated.
    """
    task = scorer.bound_task
    task.require_importance()
    examples = task.make_examples(data, scorer.data.evaluation_spec)
    return _measure_importance(scorer, examples, metric, repeats, rows, seed, workers)


def _measure_importance(
    scorer: Scorer, examples: Any, metric: MetricArgument, repeats: int, rows: int, seed: int, workers: int
) -> Importance:
    if repeats < 1 or rows < 1:
        raise ConfigError(f"importance requires repeats >= 1 and rows >= 1; got repeats={repeats}, rows={rows}.")
    check_limit("repeats", repeats, MAX_REPEATS)
    columns = map_features_to_input_slices(scorer.data, "importance")
    model = scorer.model
    metric = metric or find_metric_for_loss(model.loss) or scorer.bound_task.primary_metric
    adapted = scorer.bound_task.adapt_metric(convert_argument_to_config(Metric, metric, "metric"))
    metrics = MetricSet(model.loss, (adapted,), model.out_shape, threshold=scorer.data.threshold)
    metrics = replace(metrics, positive=scorer.data.positive).allow_unseen(scorer.data.classes)
    (metric,) = metrics.metrics
    sign = get_metric_direction(metric.name)
    size = (1 + len(columns) * repeats) * metrics.accumulator_size
    check_memory(8 * size, f"The importance of {len(columns):,} features with repeats = {repeats:,}", "Lower repeats.")
    owners = map_inputs_to_features(scorer.data, columns)
    positions = {name: np.flatnonzero(owners == i) for i, name in enumerate(columns)}
    reducer = functools.partial(_sum_metrics_with_shuffled_features, metrics, positions, repeats, rows, seed)
    sums, *_ = _sum_over_examples(scorer, examples, reducer, size, workers, separates_copies=True)
    sums = sums.reshape(-1, metrics.accumulator_size)
    if not sums[0].any():
        raise DataError("importance requires rows with a positive weight; all rows have weight 0.")
    score, *shuffled_scores = (metrics.results(acc)[metric.name] for acc in sums)
    changes = (sign * (score - np.reshape(shuffled_scores, (len(columns), repeats)))).tolist()
    by_feature = dict(zip(columns, changes, strict=True))
    return Importance(metric.name, score, dict(sorted(by_feature.items(), key=lambda item: -math.fsum(item[1]))))


def _sum_metrics_with_shuffled_features(
    metrics: MetricSet,
    columns: Mapping[str, Array],
    repeats: int,
    rows: int,
    seed: int,
    scorer: Scorer,
    shard: int,
    batches: Batches,
) -> Array:
    """Compute one data shard's metric sums for permutation importance, as one flat array.

    The sums for the unchanged rows come first, followed by those for each shuffle of each feature.
    """
    acc = np.zeros((1 + len(columns) * repeats, metrics.accumulator_size))
    shuffles = [pair for pair in columns.items() for _ in range(repeats)]
    predict = functools.partial(scorer.model.predict_raw, scorer.params, prepare=True)
    seen = 0
    quota = math.ceil(rows / len(scorer.data.train_counts))
    for x, y, w in batches:
        x = x[: quota - seen]
        y = y[: quota - seen]
        w = None if w is None else w[: quota - seen]
        z = predict(x)
        metrics.update(acc[0], z, y, w)
        rng = np.random.default_rng((seed, shard, seen))
        step = max(1, min(MAX_ROWS, scorer.max_rows_per_chunk // 4) // len(x))  # shuffles that are scored together
        encoded = list(getattr(scorer.data.preprocess, "iter_slices", tuple)())
        for start in range(0, len(shuffles), step):
            group = shuffles[start : start + step]
            shuffled = np.tile(x, (len(group), 1, 1))
            for copy, (name, at) in zip(shuffled, group, strict=True):
                copy[:, at] = x[rng.permutation(len(x))[:, None], at]
                refresh_statistics(scorer.data, copy)
                for feature, own in encoded:
                    feature.shuffle_derived(copy[:, own], name, rng)
            outputs = np.repeat(z[None], len(group), axis=0)
            is_changed = (shuffled != x).any(axis=2) | scorer.model.net.has_varying_outputs  # which pads to a batch
            outputs[is_changed] = predict(shuffled[is_changed])
            for i, output in enumerate(outputs, 1 + start):
                metrics.update(acc[i], output, y, w)
        seen += len(x)
        if seen >= quota:
            break
    return acc.reshape(-1)
