"""The metric sums of a candidate and the production model, and the checks that the two can be compared."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from sparkdl._base.typing import Array
from sparkdl.api.inspection.paired_sums import GroupedMetricSums, MultiModelEvaluator
from sparkdl.api.model import TrainedModel
from sparkdl.errors import ConfigError
from sparkdl.lake.partitions.invalid_rows import attribute_invalid_rows
from sparkdl.tasks import Task
from sparkdl.train import Metric


class MetricComparison(NamedTuple):
    """One metric's value for the candidate model and for the production model, if any, on the same rows."""

    rows: int
    challenger: float
    champion: float | None = None


def compute_metric_sums_for_models(
    models: Sequence[TrainedModel],
    metric: Metric,
    tables: Sequence[Any],
    slices: Sequence[str] = (),
    *,
    baseline: Array | None = None,
    _contrasts: bool = False,
) -> tuple[list[GroupedMetricSums], Callable[[int, Array], float | None]]:
    """Evaluate models on labeled DataFrames, in one Spark job, or on Arrow tables.

    The first model defines the label, weight and key columns. A model gives probability 0 to classes it does not know.
    `baseline` holds constant outputs (1, ...) of the first model, which are scored as a further model after the others.
    With `_contrasts`, anomaly detectors also score a copy of the rows with shuffled columns, labeled as anomalies.

    Returns:
        The sums for each dataset, and a function from (model index, sums (size,)) to the metric value.

    Raises:
        ConfigError: If the metric does not suit the models.
        DataError: If the rows do not match the models' columns.
    """
    evaluator = replace(_create_evaluator(models, metric), slices=tuple(slices), contrasts=_contrasts)
    if baseline is not None:
        metric_sets = (*evaluator.metric_sets, evaluator.metric_sets[0])
        evaluator = replace(evaluator, baseline=baseline, metric_sets=metric_sets)
    tables = [evaluator.task.make_examples(table, evaluator.specs[0]) for table in tables]
    with attribute_invalid_rows(evaluator.specs[0]):
        totals = evaluator.evaluate_tables(tables)

    def compute_metric(model_index: int, sums: Array) -> float | None:
        metric_set = evaluator.metric_sets[model_index]
        return float(metric_set.results(sums)[metric.name]) if metric_set.is_informative(sums) else None

    return totals, compute_metric


def check_same_goal(model: TrainedModel, task: Task) -> None:
    """Raise ConfigError unless a new model of `task` predicts for the same rows or histories as `model`."""
    old = model.bound_task.describe_goal()
    if old != task.describe_goal():
        raise ConfigError(
            f"The production version was trained on {old}, which cannot be compared with {task.describe_goal()}. Use a "
            "different registry.name for the new model."
        )


def check_models_comparable(model: TrainedModel, label: str | tuple[str, ...] | None, metric: Metric | None) -> None:
    """Raise ConfigError if a new model with this label column and metric cannot be compared with `model`."""
    stored = (model.bound_task.describe_input(model.data).spec or model.data.spec).label
    if stored != label:
        raise ConfigError(
            f"The production version predicts {stored!r}, but data.label is {label!r}. Use a different "
            "registry.name for the new model."
        )
    if metric is not None:
        _create_evaluator([model], model.bound_task.adapt_metric(metric))


def _create_evaluator(models: Sequence[TrainedModel], metric: Metric) -> MultiModelEvaluator:
    primary = models[0].data.spec
    if others := {m.data.spec.label for m in models} - {primary.label}:
        raise ConfigError(
            f"models that predict {primary.label!r} and {others.pop()!r} cannot be compared. Use the same "
            "data.label for both, or a new registry.name."
        )
    evaluator = MultiModelEvaluator.from_models(models, (metric,), primary, "evaluation.metric")
    if len({each.accumulator_size for each in evaluator.metric_sets}) > 1:
        raise ConfigError(
            "The new model and the production model predict targets of different shapes, which cannot be compared. "
            "Use a different registry.name for the new model."
        )
    return evaluator
