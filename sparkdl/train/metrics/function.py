"""A metric that wraps a plain `function(y_true, y_pred)`.

Such a function cannot be computed from running sums. Its accumulator instead has entries for every row, which one
worker fills and the others leave at zero. Adding the workers' accumulators therefore gathers all rows. These entries
are allocated only in evaluations.
"""

from __future__ import annotations

import inspect
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from sparkdl._base.text import AVERAGED_METRICS
from sparkdl._base.typing import Array, Label, Shape
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.train.history import NOT_PLOTTED
from sparkdl.train.metrics.base import Metric

MAX_VALUES = 6_000_000  # of one function's accumulator
RESERVED_NAMES = {"loss", "seconds", *NOT_PLOTTED, *AVERAGED_METRICS}
NEEDS_PROBABILITIES = re.compile("roc_auc|log_loss|average_precision|brier|_curve|argmax")  # among the called names
PREDICTED_NAME = re.compile("pred|hat$")  # of a parameter, like the next two
OUTPUT_NAME = re.compile("output|logit|prob|score|^input")
TRUE_NAME = re.compile("true|target|label|actual|gold|^y$")


@dataclass(frozen=True)
class FunctionMetric(Metric):
    """Calls `function(y_true, y_pred)` once, on all rows of an evaluation. `fit` describes the arguments.

    Attributes:
        function: The user's function.
        key: The metric's name.
        classes: The class labels in index order, if the data has any.
        kind: Whether the model predicts "values", one of several "classes", or independent "tags".
        shape: The shape of one prediction.
        quantiles: The number of predicted quantiles, which share one true value.
        rows: The number of rows, pixels or steps to reserve.
        unseen: The labels that follow `classes` in the targets, but are never predicted.
    """

    target = "values"

    function: Callable[..., Any]
    key: str
    classes: tuple[Label, ...] = ()
    kind: str = "values"
    shape: Shape = ()
    quantiles: int = 0
    rows: int = 0
    unseen: tuple[Label, ...] = ()

    @property
    def name(self) -> str:
        return self.key

    @property
    def is_from_sklearn(self) -> bool:
        """Whether the function is one of scikit-learn's, whose names and arguments follow its conventions."""
        return str(getattr(_unwrap(self.function), "__module__", "")).startswith("sklearn.")

    @property
    def _parameters(self) -> Mapping[str, inspect.Parameter]:
        try:
            return inspect.signature(self.function).parameters
        except ValueError:  # a compiled function
            return {}

    @property
    def _takes_predictions_first(self) -> bool:
        """Whether the names of the parameters show PyTorch's order, as in `f(pred, target)`."""
        first, second, *_ = (*map(str.lower, self._parameters), "", "")
        is_output = OUTPUT_NAME.search(first) and not TRUE_NAME.search(first) and TRUE_NAME.search(second)
        return bool(PREDICTED_NAME.search(first) or is_output) and not PREDICTED_NAME.search(second)

    @property
    def _prediction_parameter(self) -> str:
        return (*self._parameters, "", "")[0 if self._takes_predictions_first else 1]

    @property
    def takes_classes(self) -> bool:
        """Whether the function compares the true class with the predicted one."""
        return self.kind == "classes" and not self._takes_probabilities

    @property
    def takes_decisions(self) -> bool:
        """Whether the function gets predicted classes or tags instead of their probabilities."""
        return self.kind != "values" and not self._takes_probabilities

    @property
    def _takes_probabilities(self) -> bool:
        is_log_loss = self.is_from_sklearn and "log_loss" in _unwrap(self.function).__name__  # older ones take y_pred
        return is_log_loss or bool(re.search("prob|score", self._prediction_parameter))

    @property
    def _widths(self) -> tuple[int, int]:
        """The number of target values and the number of predicted values that are stored per row."""
        width = math.prod(self.shape)
        if self.kind == "classes":
            return 1, max(2, width) if self._takes_probabilities else 1
        return 1 if self.quantiles else width, width

    @property
    def max_rows(self) -> int:
        """The most rows, pixels or steps that the function can be given."""
        return MAX_VALUES // (1 + sum(self._widths))

    def accumulator_size(self, out_shape: Shape) -> int:
        return 1 + self.rows * (1 + sum(self._widths))  # the next row to fill, and each row's weight and values

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        if self.kind == "classes":
            pred = np.hstack([1 - pred, pred]) if pred.shape[1] == 1 else pred
            pred = pred if self._takes_probabilities else np.where(np.isnan(pred[:, 0]), np.nan, pred.argmax(axis=1))
        true, predicted = self._widths
        values = np.column_stack([w, y.reshape(len(y), true), pred.reshape(len(y), predicted)])
        acc[1:].reshape(self.rows, -1)[int(acc[0]) :][: len(y)] = values
        acc[0] += len(y)

    def result(self, acc: Array) -> float | list[Any]:
        rows = acc[1:].reshape(self.rows, -1)
        rows = rows[rows[:, 0] > 0]
        if not len(rows) or not np.isfinite(rows).all():
            return math.nan
        try:
            return self._call(rows)
        except ConfigError:
            is_unseen = rows[:, 1] >= len(self.classes)
            if not (self.unseen and is_unseen.any()):
                raise
        rows[is_unseen, 1] = 0  # a function for two classes, such as f1_score, takes any other label as negative
        return self._call(rows)

    def _call(self, rows: Array) -> float | list[Any]:
        """Call the user's function on `rows` (N, width), each of which holds a weight, a target and a prediction."""
        w = rows[:, 0]
        y, pred, options = self._build_arguments(*np.split(rows[:, 1:], self._widths[:1], axis=1))
        weights = self._parameters.get("sample_weight")
        if weights is not None and (weights.default is weights.empty or (w != 1).any()):
            options["sample_weight"] = w
        try:
            result = self.function(*((pred, y) if self._takes_predictions_first else (y, pred)), **options)
        except Exception as e:
            raise ConfigError(
                f"The metric {self.name} failed on y_true {y.shape} of {y.dtype} and y_pred {pred.shape} of "
                f"{pred.dtype}: {type(e).__name__}: {e} Set a function's options with functools.partial."
            ) from e
        values = np.asarray(result)
        if values.dtype.kind not in "biuf":
            raise ConfigError(f"The metric {self.name} must return numbers; got a {type(result).__name__}.")
        if values.shape[:1] == w.shape:
            return float(np.average(values.reshape(len(w), -1).mean(axis=1), weights=w))
        numbers: float | list[Any] = values.astype(np.float64).tolist()
        return numbers

    def _build_arguments(self, y: Array, pred: Array) -> tuple[Array, Array, dict[str, Any]]:
        """Convert the kept values (N, width) to the function's two arguments and its keywords."""
        if self.kind != "classes":
            y, pred = (part[:, 0] if part.shape[1] == 1 else part.reshape(-1, *self.shape) for part in (y, pred))
            if self.kind == "tags":
                y = (y > 0.5).astype(np.int64)
                pred = pred if self._takes_probabilities else (pred > 0.5).astype(np.int64)
            return y, pred, {}
        classes = np.array(self.classes or range(max(2, *self.shape)))
        y = np.array([*classes.tolist(), *self.unseen])[y[:, 0].astype(np.int64)]
        if not self._takes_probabilities:
            return y, classes[pred[:, 0].astype(np.int64)], {}
        labels = sorted(classes.tolist())
        pred = pred[:, np.argsort(classes)] / pred.sum(axis=1, keepdims=True)  # the sums had float32's precision
        defaults = {name: parameter.default for name, parameter in self._parameters.items()}
        if len(labels) == 2:
            pred = pred[:, 0 if defaults.get("pos_label") == labels[0] else 1]
        return y, pred, {"labels": labels} if defaults.get("labels", ()) is None else {}

    def check_arguments(self) -> None:
        """Raise ConfigError if the function would receive predicted labels, but appears to expect probabilities."""
        if self.kind == "values" or self.is_from_sklearn or self._takes_probabilities:
            return
        name = self._prediction_parameter
        called = getattr(getattr(_unwrap(self.function), "__code__", None), "co_names", ())
        if "bincount" in called or "unique" in called:  # whose argmax is the most frequent label
            called = [each for each in called if each != "argmax"]
        if "label" not in name and ("logit" in name or NEEDS_PROBABILITIES.search(" ".join(called))):
            raise ConfigError(
                f"The metric {self.name} is written for scores, but its parameter {name!r} would get predicted labels. "
                "Name that parameter y_proba for probabilities, or predicted_labels for labels."
            )

    def list_warnings(self, is_weighted: bool) -> Iterator[str]:
        """Yield warnings if the function is reported under another name, or does not get the weights."""
        if _get_name(self.function) not in (self.name, "lambda") and not self.is_from_sklearn:
            yield f"a metric function is reported as {self.name}, because its name is taken. Rename the function"
        if is_weighted and "sample_weight" not in self._parameters:
            yield (
                f"the metric {self.name} ignores data.weight, unless it returns one value per row. To get the weights, "
                "give it a parameter sample_weight"
            )


def wrap_function(value: Any) -> Any:
    """Convert a function to a metric, and return any other value unchanged."""
    if not callable(value) or isinstance(value, Metric | type):
        return value
    metric = FunctionMetric(value, _get_name(value))
    if {"estimator", "pred_decision"} & metric._parameters.keys() or metric._parameters.keys() == {"eval_pred"}:
        raise InvalidTypeError(
            f"A metric function must take (y_true, y_pred), with labels, probabilities or values; got {metric.name}"
            f"({', '.join(metric._parameters)}). Pass a function such as sklearn.metrics.f1_score."
        )
    return metric


def list_metrics(value: Any) -> list[Any]:
    """Convert one metric, several or None to a list, in which the functions are wrapped."""
    listed = (value,) if isinstance(value, str | Mapping | Metric) or callable(value) else value or ()
    return list(map(wrap_function, listed))


def bind_functions(metrics: Sequence[Metric], classes: tuple[Label, ...]) -> tuple[Metric, ...]:
    """Return the metrics with `classes` set on each `FunctionMetric`. Duplicate names get a suffix such as "_2"."""
    taken = RESERVED_NAMES | {metric.name for metric in metrics if not isinstance(metric, FunctionMetric)}
    bound = []
    for metric in metrics:
        if isinstance(metric, FunctionMetric):
            names = (metric.name, *(f"{metric.name}_{number}" for number in range(2, len(metrics) + 2)))
            metric = replace(metric, key=next(name for name in names if name not in taken), classes=classes)
        taken.add(metric.name)
        bound.append(metric)
    return tuple(bound)


def _get_name(function: Any) -> str:
    named = function if hasattr(function, "__name__") else _unwrap(function)
    return str(getattr(named, "__name__", type(named).__name__)).strip("<>")


def _unwrap(function: Any) -> Any:
    return _unwrap(function.func) if isinstance(function, partial) else function
