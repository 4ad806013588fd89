"""Comparison of models on one test set, with a paired interval for each difference."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from sparkdl._base.text import format_names, format_table
from sparkdl._base.typing import Array, Label
from sparkdl.api.inference.open_columns import bind_columns
from sparkdl.api.inspection.evaluate import MAX_UNSEEN_CLASSES, drop_null_rows
from sparkdl.api.inspection.uncertainty import INTERVAL, MIN_ROWS, draw_differences
from sparkdl.api.model import TrainedModel, load
from sparkdl.api.sources import check_scored_rows
from sparkdl.columns.labels.indices import drop_spellings
from sparkdl.dashboard.card import render_comparison
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.source.frames import convert_frame
from sparkdl.read.source.opening import open_source
from sparkdl.train import MetricSet
from sparkdl.train.callbacks.monitor import HIGHER_IS_BETTER, LOWER_IS_BETTER, get_metric_direction
from sparkdl.train.metrics import F1, Accuracy, ConfusionMatrix, Precision, Recall
from sparkdl.train.metrics.function import FunctionMetric

if TYPE_CHECKING:
    from sparkdl.api.inference.inputs import Dataset

__all__ = ["Comparison"]

CLASS_METRICS = (Precision(), Recall(), F1())

ModelOrFolder = TrainedModel | str | os.PathLike[str]
Models = Mapping[str, ModelOrFolder] | Sequence[ModelOrFolder]


@dataclass(frozen=True, repr=False)
class Comparison:
    """The metrics of several models on the same rows. Returned by `compare`; it prints, and renders in a notebook.

    Attributes:
        rows: Number of rows that all models were scored on.
        metrics: Values by model and metric. "f1" scores the positive class, or averages over three or more classes.
        differences: An entry for each model after the first and each metric. "difference" is the model's value minus
            the first model's, and "low" and "high" bound its 95 % interval. "finding" is "better" or "worse"
            ("different" for a metric without a direction), "within the noise" if the interval includes 0, or "too few
            rows" below 10 rows.
        per_class: The "precision", "recall", "f1" and "support" by model and class. The support is the weighted number
            of rows, or of a tagger's words. Without classes, each model's entry is empty.
        notes: Sentences about omitted metrics and about classes that a model lacks.
    """

    rows: int
    metrics: Mapping[str, Mapping[str, float]]
    differences: Mapping[str, Mapping[str, Mapping[str, Any]]]
    per_class: Mapping[str, Mapping[Label, Mapping[str, float]]]
    notes: tuple[str, ...]

    def __repr__(self) -> str:
        tables = (f"{title}\n{format_table(rows)}" for title, rows in self.format_tables().items())
        return "\n\n".join([*tables, *self.notes])

    def _repr_html_(self) -> str:
        return render_comparison(self.format_tables(), self.notes)

    def format_tables(self) -> dict[str, list[list[str]]]:
        """Return the header and the rows of each table, by title."""
        first = next(iter(self.metrics))
        rows = [[name, *(f"{own[name]:.4g}" for own in self.metrics.values())] for name in self.metrics[first]]
        tables = {f"Metrics on {self.rows:,} test rows": [["metric", *self.metrics], *rows]}
        for model, differences in self.differences.items():
            cells = ("{difference:+.3g}", "{low:+.3g} to {high:+.3g}", "{finding}")
            rows = [[name, *(cell.format_map(each) for cell in cells)] for name, each in differences.items()]
            tables[f"{model} minus {first}"] = [["metric", "difference", "95 % interval", f"{model} is"], *rows]
        if classes := self.per_class[first]:
            columns = [(model, metric.name) for model in self.metrics for metric in CLASS_METRICS]
            rows = [["class", "support", *(f"{model} {name}" for model, name in columns)]]
            for label, scores in classes.items():
                values = (f"{self.per_class[model][label][name]:.3f}" for model, name in columns)
                rows.append([str(label), f"{scores['support']:,.8g}", *values])
            tables["Metrics per class"] = rows
        return tables


def compare(models: Models, data: Dataset, *, label: str | None = None) -> Comparison:
    """Evaluate models on the same labelled rows, and estimate the uncertainty of their differences from the first.

    The metrics are the task's primary one and those that all models have, and for classes also accuracy and F1. Classes
    are matched by name. A model gives probability 0 to a class that it lacks. If all models lack it, only the log loss
    omits its rows. Perplexities are per token of the first model, so the tokenizers may differ.

    The intervals come from a paired bootstrap over 100 random groups of rows. They assume independent rows, and do
    not include the variation between training runs.

    Args:
        models: Two or more models or saved folders, as a list or a dict by name. They must have the same task, which
            must have a label column or be text generation.
        data: A frame, an RDD or a path with the features of all models. Local files are read into memory.
        label: The label column. Defaults to the models' own label column, ignoring models from `from_pretrained`.

    Returns:
        Each model's metrics, also per class, and their differences with 95 % intervals.

    Raises:
        ConfigError: If there are fewer than two models, or their task, labels or classes cannot be compared.
        DataError: If the data is invalid, or no row has a label that a model knows.

    Example:
        >>> import pandas as pd
        >>> import sparkdl
        >>> rows = pd.DataFrame({"x": range(-50, 50), "noise": [0, 1] * 50, "side": ["left"] * 50 + ["right"] * 50})
        >>> models = {name: sparkdl.fit(rows[[name, "side"]], "mlp", label="side") for name in ("noise", "x")}
        >>> sparkdl.compare(models, rows).differences["x"]["accuracy"]["finding"]
        'better'
    """
    from sparkdl.api.inspection.paired_sums import MultiModelEvaluator  # it imports PySpark

    named = load_comparable_models(models, label)
    for name, model in named.items():
        named[name], data = bind_columns(model, data)
    first, *others = loaded = list(named.values())
    functions = [metric for metric in first.metrics if isinstance(metric, FunctionMetric)]
    shared = [m for m in first.metrics if m not in functions and all(m in model.metrics for model in others)]
    # F1 comes last, where `_score_classes` reads its sums.
    last = (Accuracy(), F1()) if first.classes else ()
    wanted = dict.fromkeys(m for m in (*shared, first.bound_task.primary_metric) if m not in (*last, ConfusionMatrix()))
    evaluator = MultiModelEvaluator.from_models(loaded, (*wanted, *last), first.data.evaluation_spec, "compare")
    # Rows that look equal to the first model may differ in the features of another.
    evaluator = replace(evaluator, separates_copies=True)
    examples = _read_examples(loaded, data)
    ((buckets, _, unknown, unseen),) = evaluator.evaluate_tables([examples])
    if not buckets[0, :, 1].any():
        raise DataError(f"compare needs known labels; got none, and {unknown:,} others. Spell them as in training.")
    if 1 < len(unseen) <= MAX_UNSEEN_CLASSES:  # each of them lowers a macro average
        evaluator = evaluator.with_unseen(tuple(sorted(unseen)))
        buckets = evaluator.evaluate_tables([examples])[0].buckets
    totals = dict(zip(named, buckets.sum(axis=1), strict=True))
    metric_set = evaluator.metric_sets[0]
    metrics = {name: _compute_metrics(metric_set, total) for name, total in totals.items()}
    differences = {name: dict(_subtract(metric_set, buckets[[i, 0]])) for i, name in enumerate(named) if i}
    classes = evaluator.targets.classes
    per_class = {name: dict(_score_classes(classes, metric_set, total)) for name, total in totals.items()}
    notes = [f"{unknown:,} rows count as errors, because no model knows their label."] if unknown else []
    notes += [f"{metric.name} is left out, because it is a function. Call evaluate." for metric in functions]
    for name, model in named.items():
        if lacked := [str(each) for each in drop_spellings((*model.classes, *classes)) if each not in model.classes]:
            notes.append(f"{name} lacks the classes {format_names(lacked)}, so any rows of those count as its errors.")
    return Comparison(int(buckets[0, :, 2].sum()), metrics, differences, per_class, tuple(notes))


def load_comparable_models(models: Models, label: str | None) -> dict[str, TrainedModel]:
    """Load the models of `compare` by name, all with the same label column. Raise ConfigError if not comparable."""
    if isinstance(models, list | tuple):
        models = {f"model {i}" if isinstance(m, TrainedModel) else str(m): m for i, m in enumerate(models, 1)}
    if not isinstance(models, Mapping) or len(models) < 2:
        raise ConfigError(f"compare takes a list or a dict of two or more models; got {models!r}. Call evaluate.")
    named = {str(name): m if isinstance(m, TrainedModel) else load(m) for name, m in models.items()}
    first = next(iter(named.values()))
    for model in named.values():
        _check_comparable(first, model)
    labels = {m.data.spec.label for m in named.values() if m.data.train_rows} or {first.data.spec.label}
    if label is None and len(labels) > 1:
        raise ConfigError(f"Compared models must share a label; got {sorted(map(str, labels))}. Pass one as label.")
    column: Any = label or labels.pop()
    return {name: m if m.data.spec.label == column else m._with_label(column) for name, m in named.items()}


def _check_comparable(first: TrainedModel, model: TrainedModel) -> None:
    task = model.bound_task
    # The remaining metrics depend on each model's own encoding of the rows, or on neighboring rows.
    if not (task.needs_label_column or task.primary_metric.name == "perplexity"):
        raise ConfigError(f"compare needs a label column or answers; got the task {task.name!r}. Call evaluate.")
    goals = [(m.bound_task.name, m.targets, m.bound_task.describe_view(m.data)) for m in (first, model)]
    own, other = drop_spellings(first.classes), drop_spellings(model.classes)
    if goals[0] != goals[1] or (other and len(drop_spellings(own + other)) == len(own + other)):
        got = " and ".join(
            f"{m.bound_task.name} {list(m.classes or m.targets)[:5] or ''}".strip() for m in (first, model)
        )
        raise ConfigError(f"Compared models must share the task, and the targets or a class; got {got}. Call evaluate.")


def _read_examples(models: Sequence[TrainedModel], data: Any) -> Any:
    """Return the test examples with the input columns of all models, as a Spark DataFrame or an Arrow table."""
    first = models[0]
    examples = first.bound_task.make_examples(convert_frame(data, first.data.spec), first.data.evaluation_spec)
    rows = open_source(examples).read_for([model.data for model in models])
    for model in models:
        check_scored_rows(open_source(rows), model.data)
    return functools.reduce(drop_null_rows, (model.scorer for model in models), rows)


def _compute_metrics(metric_set: MetricSet, sums: Array) -> dict[str, float]:
    """Return the scalar metrics. The loss is left out, because each model may define it differently."""
    return {name: value for name, value in metric_set.results(sums).items() if name != "loss" and not np.ndim(value)}


def _subtract(metric_set: MetricSet, buckets: Array) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield (metric name, entry of `Comparison.differences`) for a model compared with the reference model.

    `buckets` (2, B, size) holds the metric sums of the model and of the reference on B random groups of rows.
    """

    def compute_vector(_: int, sums: Array) -> Array | None:
        return np.array([*_compute_metrics(metric_set, sums).values()]) if sums[1] else None

    own, reference = (_compute_metrics(metric_set, sums) for sums in buckets.sum(axis=1))
    intervals = np.quantile(draw_differences(buckets, [], compute_vector), INTERVAL, axis=0)
    for name, (low, high) in zip(own, intervals.T.tolist(), strict=True):
        finding = "different" if low > 0 or high < 0 else "within the noise"
        if buckets[0, :, 2].sum() < MIN_ROWS:
            finding = "too few rows"
        elif finding == "different" and name.startswith(HIGHER_IS_BETTER + LOWER_IS_BETTER):
            finding = "better" if get_metric_direction(name) * low > 0 else "worse"
        yield name, {"difference": own[name] - reference[name], "low": low, "high": high, "finding": finding}


def _score_classes(
    classes: Sequence[Label], metric_set: MetricSet, sums: Array
) -> Iterator[tuple[Label, dict[str, float]]]:
    """Yield each class with its precision, recall, F1 and support. `sums` must end with the accumulator of `F1`."""
    width = len(classes) + len(metric_set.unseen.labels if metric_set.unseen else ())
    counts = sums[len(sums) - 3 * width :].reshape(3, width).T[: len(classes)].tolist()
    for label, (hits, predicted, actual) in zip(classes, counts, strict=True):
        yield label, {m.name: m.score(hits, predicted, actual) for m in CLASS_METRICS} | {"support": actual}
