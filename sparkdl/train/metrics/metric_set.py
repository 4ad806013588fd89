"""The metric registry, and the accumulator that combines a fit's loss and metrics."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.codec.schema import ClassRegistry, Schema
from sparkdl._base.text import AVERAGED_METRICS
from sparkdl._base.typing import Array, Label, Shape
from sparkdl.data.threshold import DecisionThreshold
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.nn import (
    AsinhScaled,
    BinaryCrossEntropy,
    InBatchContrastive,
    Loss,
    PerPixel,
    PerStep,
    Standardized,
    TokenMean,
)
from sparkdl.nn.losses.graph import has_choices
from sparkdl.nn.losses.multitask import list_heads
from sparkdl.nn.losses.pixels import PerPosition
from sparkdl.nn.losses.regression import LogLinkLoss, Quantile
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.train.metrics._matching import MatchAccuracy
from sparkdl.train.metrics._perplexity import Perplexity
from sparkdl.train.metrics.base import Metric
from sparkdl.train.metrics.classification import (
    AUC,
    F1,
    Accuracy,
    ConfusionMatrix,
    LogLoss,
    MeanIoU,
    PerClassMetric,
    Precision,
    Recall,
    RecallAtK,
    TopKAccuracy,
    TrueClassRankMetric,
    resolve_average,
)
from sparkdl.train.metrics.entities import EntityF1
from sparkdl.train.metrics.function import FunctionMetric
from sparkdl.train.metrics.histogram import ScoreHistogram
from sparkdl.train.metrics.per_label import bind_to_labels
from sparkdl.train.metrics.regression import (
    R2,
    Coverage,
    Deviance,
    MeanAbsoluteError,
    MeanSquaredError,
    Pinball,
    RootMeanSquaredError,
)

MAX_UNCENTERED_MEAN = 1e3  # in standard deviations; R2's sums of squares keep 10 digits up to here

POINT_METRICS = (MeanSquaredError, RootMeanSquaredError, MeanAbsoluteError, R2, Deviance)
OWN_METRICS: dict[type[Loss], Metric] = {InBatchContrastive: MatchAccuracy(), TokenMean: Perplexity()}  # and no other
METRICS: dict[str, type[Metric]] = {
    "accuracy": Accuracy,
    "auc": AUC,
    "confusion_matrix": ConfusionMatrix,
    "coverage": Coverage,
    "deviance": Deviance,
    "entity_f1": EntityF1,
    "f1": F1,
    "log_loss": LogLoss,
    "mae": MeanAbsoluteError,
    "match_accuracy": MatchAccuracy,
    "mean_iou": MeanIoU,
    "mse": MeanSquaredError,
    "perplexity": Perplexity,
    "pinball": Pinball,
    "precision": Precision,
    "r2": R2,
    "recall": Recall,
    "recall_at_k": RecallAtK,
    "rmse": RootMeanSquaredError,
    "top_k": TopKAccuracy,
}
AVERAGE_NAMES = {
    f"{name}_{average}": (METRICS[name], {"average": average})
    for name in AVERAGED_METRICS
    for average in ("binary", "macro", "micro")
}
# Other metrics need the probability of the true class.
COUNT_UNSEEN = (TrueClassRankMetric, PerClassMetric, ConfusionMatrix, AUC, ScoreHistogram)
_FAMILY = ClassRegistry(METRICS, tag="kind")
_SCHEMA = Schema({Metric: _FAMILY}, tagged=_FAMILY, short_names=AVERAGE_NAMES)


def encode_metric(metric: Metric) -> dict[str, Any]:
    """Convert a built-in metric to a JSON object such as `{"kind": "top_k", "k": 3}`.

    Args:
        metric: An instance of a built-in metric class.

    Returns:
        A dict with the metric's name under "kind", and its constructor arguments.

    Raises:
        ValueError: If the metric's class is not in `METRICS`.
    """
    return dict(_SCHEMA.dump(metric, Metric))


def decode_metric(data: str | Mapping[str, Any]) -> Metric:
    """Build a metric from its name or from the output of `encode_metric`.

    Args:
        data: A name such as "auc", or a dict with the name under "kind" and any constructor arguments.

    Returns:
        The metric object.

    Raises:
        ValueError: If the name is unknown or an argument is invalid.
    """
    metric: Metric = _SCHEMA.convert_argument(Metric, data, "metric")
    return metric


def default_metrics(loss: Loss) -> tuple[Metric, ...]:
    """Choose the default metrics for a loss.

    Args:
        loss: The loss that the model is trained with.

    Returns:
        Accuracy for classification, MSE and MAE for regression, and no metrics if the loss does not compare predictions
            with targets. Quantiles get pinball loss and coverage; Poisson and Tweedie get deviance, RMSE and MAE.
            Masks get the mean IoU and the accuracy of the pixels.
    """
    if not loss.comparable:
        return ()
    if own := tuple(metric for kind, metric in OWN_METRICS.items() if isinstance(loss, kind)):
        return own
    if isinstance(loss, PerPixel):
        return MeanIoU(), Accuracy()
    if isinstance(unwrap_loss(loss), Quantile):
        return Pinball(), Coverage()
    if isinstance(unwrap_loss(loss), LogLinkLoss):
        return Deviance(), RootMeanSquaredError(), MeanAbsoluteError()
    return (Accuracy(),) if _predicts_probabilities(loss) else (MeanSquaredError(), MeanAbsoluteError())


def find_metric_for_loss(loss: Loss) -> Metric | None:
    """Find the metric that applies a loss to the final predictions, after averaging over ensemble members.

    Args:
        loss: The training loss.

    Returns:
        The metric for a quantile, Poisson, Tweedie or binary cross-entropy loss, and None for any other loss.
    """
    pairs = ((Quantile, Pinball()), (LogLinkLoss, Deviance()), (BinaryCrossEntropy, LogLoss()))
    return next((metric for kind, metric in pairs if isinstance(unwrap_loss(loss), kind)), None)


class UnseenClasses(NamedTuple):
    """The classes that occur in the data but not in the model.

    Their indices start at `first`. The last entry of `labels` also stands for all higher indices.
    """

    first: int
    labels: tuple[Label, ...] = ("(unseen)",)


@dataclass(frozen=True)
class MetricSet:
    """Accumulates the loss and several metrics in one float64 vector of running sums.

    The vector holds the loss sum, the sample weight sum and the row count, followed by the sums of each metric.

    Vectors from different batches and workers can be added. Rows labelled with the loss's `ignore_index` contribute
    only to the row count. With a multi-label loss, classification metrics treat each label as a separate row.

    Args:
        loss: The model's loss.
        metrics: Metrics with distinct names.
        out_shape: Shape of the network's output for one row.
        targets: Names of the predicted values. If given, each is also scored alone, as "metric/target".
        rows: The total number of rows that all accumulators will see. If it is 0, metric functions are skipped.
        unseen: The classes that the targets may have, but not the model. Their rows count as errors, and are left out
            of the loss and of other values that need the probability of the true class.
        threshold: The decision threshold that turns probabilities into classes or tags, for metrics such as precision.
        positive: The index of the positive one of two classes.

    Raises:
        ValueError: If two metrics share a name, or a metric is incompatible with the loss.
    """

    loss: Loss
    metrics: tuple[Metric, ...]
    out_shape: Shape
    targets: tuple[str, ...] = field(default=(), kw_only=True)
    rows: int = field(default=0, kw_only=True)
    unseen: UnseenClasses | None = field(default=None, kw_only=True)
    threshold: DecisionThreshold | None = field(default=None, kw_only=True)
    positive: int = field(default=1, kw_only=True)

    def __post_init__(self) -> None:
        object.__setattr__(self, "metrics", tuple(self.metrics))
        if len(set(self.names)) < len(self.names):
            raise InvalidValueError(f"Metrics must differ in name; got {', '.join(self.names)}. Remove the duplicate.")
        if self.metrics and not self.loss.comparable:
            raise InvalidValueError(
                f"{type(self.loss).__name__} supports no metrics: its outputs are not predictions of the targets. "
                "Remove the metrics."
            )
        if list_heads(self.loss):  # `bind_to_labels` has checked each label's metrics
            return
        for metric in self.metrics:
            lacks_tags = isinstance(metric, EntityF1) and not getattr(self.loss, "tags", ())
            pairs = OWN_METRICS.items()
            if lacks_tags or any(isinstance(metric, type(own)) != isinstance(self.loss, kind) for kind, own in pairs):
                raise InvalidValueError(
                    f"{metric.name} cannot measure a model with {type(_unwrap_loss(self.loss)).__name__}. Use a metric "
                    f"such as {' or '.join(m.name for m in default_metrics(self.loss))}."
                )
            fits = _predicts_probabilities(self.loss) if metric.target == "classes" else self.loss.target == "values"
            if not fits and not isinstance(metric, FunctionMetric):
                kind = "probabilities of classes" if metric.target == "classes" else "values"
                raise InvalidValueError(
                    f"{metric.name} compares {kind}, which {type(_unwrap_loss(self.loss)).__name__} does not predict. "
                    f"Use a metric such as {' or '.join(m.name for m in default_metrics(self.loss))}."
                )
            if len(self._quantile_levels) > 1 and isinstance(metric, POINT_METRICS):
                raise InvalidValueError(
                    f"{metric.name} needs one prediction per target; got {len(self._quantile_levels)} quantiles. "
                    "Use the metric pinball or coverage."
                )
            metric.accumulator_size(self._get_prediction_shape(metric))
        for function in self.function_metrics:
            function.check_arguments()
            if function.rows > function.max_rows:
                most = function.max_rows // self._positions_per_row
                raise ConfigError(
                    f"The metric function {function.name} can get at most {most:,} rows of this model; got "
                    f"{self.rows:,}. Evaluate fewer rows, in a fit with a smaller data.valid_fraction or valid set, "
                    "or use a built-in metric or a subclass of Metric."
                )

    def allow_unseen(self, classes: tuple[Label, ...]) -> MetricSet:
        """Return a copy that treats every label index beyond the model's `classes` as one unseen class.

        :meta private:
        """
        return replace(self, unseen=UnseenClasses(len(classes))) if classes else self

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the reported values: "loss", then the name of each metric."""
        return ("loss", *(name for name, _, _ in self.reported_metrics))

    @property
    def accumulator_size(self) -> int:
        """Number of running sums needed to compute the loss and all metrics."""
        return self._accumulator_end_offsets[-1]

    @cached_property
    def function_metrics(self) -> list[FunctionMetric]:
        """The metrics that wrap a user's function, each with a buffer for the predictions of `rows` rows."""
        is_tagged = self.loss.target == "values" and self.loss.from_logits
        options: dict[str, Any] = {"kind": "tags" if is_tagged else self.loss.target}
        options |= {"quantiles": len(self._quantile_levels), "rows": self.rows * self._positions_per_row}
        options |= {"unseen": self.unseen.labels if self.unseen else ()}
        functions = [metric for metric in self.metrics if isinstance(metric, FunctionMetric)]
        return [replace(metric, shape=self._get_prediction_shape(metric), **options) for metric in functions]

    @property
    def _positions_per_row(self) -> int:
        is_per_position = isinstance(self.loss, PerPosition)
        return math.prod(self.loss.infer_prediction_shape(self.out_shape)[:-1]) if is_per_position else 1

    def list_warnings(self, is_weighted: bool) -> Iterator[str]:
        """Yield warnings about the names and the weights of metric functions."""
        for function in self.function_metrics:
            yield from function.list_warnings(is_weighted)

    def create_accumulator(self, *, first_row: int = 0) -> Array:
        """Create a vector in which `update` accumulates the running sums of the loss and metrics.

        Args:
            first_row: The position among `rows` of the first row that this accumulator will see.
        """
        acc = np.zeros(self.accumulator_size)
        if first_row:
            for metric, sums in self._split_sums_by_metric(acc):
                if isinstance(metric, FunctionMetric):
                    sums[0] = first_row * self._positions_per_row
        return acc

    def update(self, acc: Array, z: Array, y: Array, w: Array | None, known: tuple[float, float] | None = None) -> None:
        """Add a batch's contribution to the running sums of the loss and metrics, in place.

        Args:
            acc: Accumulator (size,).
            z: Network outputs (N, *out_shape).
            y: Targets.
            w: Sample weights (N,), or None.
            known: The batch's loss sum and weight sum, if already computed.
        """
        if len(z) == 0:
            return
        seen: Array | slice = slice(None)
        if self.unseen is not None and y.max() >= self.unseen.first:
            seen = y.reshape(len(y), -1).max(axis=1) < self.unseen.first
            y = np.minimum(y, self.unseen.first + len(self.unseen.labels) - 1)
        if known is None:
            known = self.loss(z[seen], y[seen], None if w is None else w[seen])[:2] if len(y[seen]) else (0.0, 0.0)
        loss, weight = known
        acc[0] += loss
        acc[1] += weight
        acc[2] += len(z)
        if not self.metrics:
            return
        weights = np.ones(len(z)) if w is None else w.astype(np.float64, copy=False)
        row_loss = self.loss
        if isinstance(row_loss, PerPosition):
            self._update_entities(acc, z, y, weights)
            z, y, weights = row_loss.select_labeled(z, y, weights)
            row_loss = row_loss.loss
        ignored = getattr(row_loss, "ignore_index", None)
        if ignored is not None:
            kept = y != ignored
            z, y, weights = z[kept], y[kept], weights[kept]
        if self.loss.target == "classes":
            y = y.astype(np.int64, copy=False)
        pred = row_loss.to_predictions(z.astype(np.float64) if self.needs_float64 else z)
        self._update_metrics(acc, z, pred, y, weights)

    def update_from_predictions(self, acc: Array, pred: Array, y: Array, w: Array) -> None:
        """Add stored predictions (N, ...) to the sums of the metrics, in place.

        The loss stays 0, and the row count omits the rows of unseen classes.

        :meta private:
        """
        seen = y.reshape(len(y), -1).max(axis=1) < self.unseen.first if self.unseen else np.ones(len(y), bool)
        acc[1] += w[seen].sum()
        acc[2] += seen.sum()
        if isinstance(self.loss, PerPosition):
            self._update_entities(acc, pred, y, w)
            pred, y, w = type(self.loss)().select_labeled(pred, y, w)  # predictions have their classes last
        self._update_metrics(acc, pred, pred, y, w)

    def _update_entities(self, acc: Array, scores: Array, y: Array, w: Array) -> None:
        """Update the metric that reads whole sequences instead of single positions."""
        for metric, sums in self._split_sums_by_metric(acc):
            if isinstance(metric, EntityF1) and isinstance(self.loss, PerStep):
                tags = (*self.loss.tags, *map(str, self.unseen.labels if self.unseen else ()))
                metric.add_sequences(sums, tags, scores.argmax(axis=2), y, w)

    def _update_metrics(self, acc: Array, z: Array, pred: Array, y: Array, weights: Array) -> None:
        seen = None if self.unseen is None else y.reshape(len(y)) < self.unseen.first
        for (_, _, column), (metric, sums) in zip(self.reported_metrics, self._split_sums_by_metric(acc), strict=True):
            p, true = self._apply_threshold(metric, pred, y)
            if seen is None or seen.all():
                self._update_metric(metric, sums, column, z, p, true, weights)
            elif isinstance(metric, COUNT_UNSEEN) or (isinstance(metric, FunctionMetric) and metric.takes_classes):
                metric.update(sums, z, p, true.reshape(-1).astype(np.int64), weights)
            elif seen.any():
                self._update_metric(metric, sums, column, z[seen], p[seen], true[seen], weights[seen])

    def _apply_threshold(self, metric: Metric, pred: Array, y: Array) -> tuple[Array, Array]:
        """Return a metric's predictions and targets. A label-based metric gets thresholded, one-hot predictions."""
        if self.threshold is not None and (_takes_classes(metric) or getattr(metric, "takes_decisions", False)):
            pred = self.threshold.decide(pred)
        scores_first = self.positive == 0 and math.prod(pred.shape[1:]) <= 2 and not has_choices(self.loss)
        if scores_first and isinstance(metric, PerClassMetric):
            return 1 - pred, np.where(y <= 1, 1 - y, y)  # these metrics score the second of two classes
        return pred, y

    def _update_metric(
        self, metric: Metric, sums: Array, column: int | None, z: Array, pred: Array, y: Array, weights: Array
    ) -> None:
        if has_choices(self.loss) and _takes_classes(metric):
            pred = z[:, -pred.shape[1] :]
        y_pred, y_true = pred, y
        if isinstance(metric, R2) and self.target_mean_for_r2 is not None:
            offset = self.target_mean_for_r2.reshape(pred.shape[1:])
            y_pred, y_true = pred - offset, y.reshape(pred.shape) - offset
        if column is not None:
            y_pred = y_pred[:, [column]]
            y_true = y_true if self._quantile_levels else y_true[:, column]
        if column is None and isinstance(metric, PerClassMetric) and self.averages_tags(metric):
            metric.add_tags(sums, pred, y.reshape(pred.shape), weights)
        elif self.is_multilabel(metric):
            labels = y_true.reshape(-1) if isinstance(metric, LogLoss) else (y_true.reshape(-1) > 0.5).astype(np.int64)
            label_weights = np.repeat(weights, math.prod(y_pred.shape[1:]))
            metric.update(sums, y_pred.reshape(-1, 1), y_pred.reshape(-1, 1), labels, label_weights)
        else:
            metric.update(sums, z, y_pred, y_true, weights)

    @cached_property
    def target_mean_for_r2(self) -> Array | None:
        """The target mean that is subtracted before accumulating R2, or None if centering is unnecessary.

        R2 is shift-invariant, but its variance E[y^2] - E[y]^2 cancels for targets such as timestamps.
        """
        loss: object = self.loss
        while loss is not None and not isinstance(loss, Standardized | AsinhScaled):
            loss = getattr(loss, "loss", None)
        if not isinstance(loss, Standardized | AsinhScaled) or R2() not in self.metrics:
            return None
        mean, std = np.array((loss.mean, loss.std) if isinstance(loss, Standardized) else (loss.center, loss.width))
        return mean if (np.abs(mean) > MAX_UNCENTERED_MEAN * std).any() else None

    @cached_property
    def needs_float64(self) -> bool:
        """Whether a metric takes log(1 - p) of a sigmoid output, which float32 rounds to log(0).

        :meta private:
        """
        return bool(list_heads(self.loss)) or any(
            isinstance(metric, LogLoss | AUC) and self._get_prediction_shape(metric) == (1,) for metric in self.metrics
        )

    @property
    def needs_only_label_ranks(self) -> bool:
        """Whether all metrics need only the true class's position among the sorted predictions, as accuracy does."""
        return all(isinstance(metric, TrueClassRankMetric) for metric in self.metrics)

    def update_from_ranks(self, acc: Array, loss: float, weight: float, ranks: Array, w: Array) -> None:
        """Add a batch to the running sums, given only its loss and the rank of each row's true class.

        Use this when the output layer is sharded across workers, so that no worker has all the logits.

        Args:
            acc: Accumulator to update in place.
            loss: Weighted sum of the batch's losses.
            weight: Sum of the batch's sample weights.
            ranks: 0-based rank (N,) of each row's true class among the predicted classes.
            w: Sample weights (N,).
        """
        acc[:3] += loss, weight, len(ranks)
        for metric, sums in self._split_sums_by_metric(acc):
            assert isinstance(metric, TrueClassRankMetric)
            metric.update_from_ranks(sums, ranks, w)

    def results(self, acc: Array) -> dict[str, Any]:
        """Compute the loss and metrics from an accumulator.

        Args:
            acc: Vector of running sums, as filled by `update`.

        Returns:
            Values by name: floats, or nested lists for a confusion matrix. The dict is empty if the total weight is 0.
        """
        if acc[1] == 0:
            return {}
        values = [metric.result(sums) for metric, sums in self._split_sums_by_metric(acc)]
        return dict(zip(self.names, [float(self.loss.unit * acc[0] / acc[1]), *values], strict=True))

    def is_informative(self, acc: Array) -> bool:
        """Return whether all metrics are meaningful for the rows seen so far, and their sample weight is nonzero.

        Args:
            acc: Vector of running sums, as filled by `update`.
        """
        return bool(acc[1]) and all(metric.is_informative(sums) for metric, sums in self._split_sums_by_metric(acc))

    @cached_property
    def _accumulator_end_offsets(self) -> list[int]:
        """The positions at which the loss's section and each metric's section end in the vector of running sums."""
        sizes = (self._count_sums(metric, column) for _, metric, column in self.reported_metrics)
        return list(itertools.accumulate(sizes, initial=3))

    def _count_sums(self, metric: Metric, column: int | None) -> int:
        shape = self._get_prediction_shape(metric) if column is None else (1,)
        if self.unseen is not None and isinstance(metric, PerClassMetric | ConfusionMatrix):
            classes = max(*shape, self.unseen.first + len(self.unseen.labels))
            return 3 * classes if isinstance(metric, PerClassMetric) else classes**2
        return metric.accumulator_size(shape)

    @cached_property
    def reported_metrics(self) -> list[tuple[str, Metric, int | None]]:
        """A tuple (name, metric, output index) for each reported value. An index of None means all outputs.

        :meta private:
        """
        if heads := list_heads(self.loss):
            return [(name, bound, None) for metric in self.metrics for name, bound in bind_to_labels(metric, heads)]
        entries = list[tuple[str, Metric, int | None]]()
        for metric in self.metrics:
            if not isinstance(metric, FunctionMetric):
                entries.append((metric.name, self._configure_metric_from_loss(metric, None), None))
        for metric in self.metrics:
            if type(metric) in METRICS.values() and not isinstance(metric, RecallAtK):  # others may need whole rows
                for i, name in enumerate(self.targets):
                    entries.append((f"{metric.name}/{name}", self._configure_metric_from_loss(metric, i), i))
        return [*entries, *((f.name, f, None) for f in self.function_metrics if f.rows)]

    @cached_property
    def _quantile_levels(self) -> tuple[float, ...]:
        loss = unwrap_loss(self.loss)
        return loss.levels if isinstance(loss, Quantile) else ()

    def _configure_metric_from_loss(self, metric: Metric, column: int | None) -> Metric:
        """Fill in the metric's quantile levels or Tweedie power from the training loss, or resolve its `average`."""
        if isinstance(metric, PerClassMetric):
            if column is not None and self.averages_tags(metric):  # one tag's own score
                return replace(metric, average="binary")
            return resolve_average(metric, self._get_prediction_shape(metric)[-1])
        if isinstance(metric, Pinball) and self._quantile_levels:
            return Pinball(self._quantile_levels if column is None else self._quantile_levels[column])
        if isinstance(loss := unwrap_loss(self.loss), LogLinkLoss) and metric == Deviance():
            return Deviance(loss.power)
        return metric

    def is_multilabel(self, metric: Metric) -> bool:
        """Return whether the metric treats each output as a separate binary label.

        :meta private:
        """
        return metric.target == "classes" and self.loss.target == "values" and not isinstance(metric, RecallAtK)

    def averages_tags(self, metric: Metric) -> bool:
        """Return whether the metric is a macro or micro average over several independent tags.

        :meta private:
        """
        is_average = isinstance(metric, F1 | Precision | Recall) and metric.average in ("macro", "micro")
        shape = self.loss.infer_prediction_shape(self.out_shape)
        return is_average and self.is_multilabel(metric) and len(shape) == 1 and shape[0] > 1

    def _get_prediction_shape(self, metric: Metric) -> Shape:
        is_pooled = self.is_multilabel(metric) and not self.averages_tags(metric)
        shape = (1,) if is_pooled else self.loss.infer_prediction_shape(self.out_shape)
        return shape[-1:] if isinstance(self.loss, PerPosition) else shape

    def _split_sums_by_metric(self, acc: Array) -> Iterator[tuple[Metric, Array]]:
        bounds = itertools.pairwise(self._accumulator_end_offsets)
        for (_, metric, _), (start, stop) in zip(self.reported_metrics, bounds, strict=True):
            yield metric, acc[start:stop]


def _predicts_probabilities(loss: Loss) -> bool:
    return loss.target == "classes" or loss.from_logits


def _unwrap_loss(loss: Loss) -> Loss:
    """Return the user's loss, without ensemble or standardization wrappers."""
    inner = getattr(loss, "loss", None)
    return _unwrap_loss(inner) if isinstance(inner, Loss) else loss


def _takes_classes(metric: Metric) -> bool:
    return isinstance(metric, Accuracy | PerClassMetric | ConfusionMatrix) or getattr(metric, "takes_classes", False)
