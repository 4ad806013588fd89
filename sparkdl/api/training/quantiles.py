"""Evaluation on the validation rows after training, with which a task calibrates its predictions."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from sparkdl.api.model import TrainedModel
from sparkdl.backends import Backend, Shards
from sparkdl.strategies.tree_aggregate import choose_tree_depth, evaluate_shard
from sparkdl.train import INTERRUPTED, FitSpec, Metric, MetricSet, PartialResult

__all__ = ["calibrate_quantiles"]


def calibrate_quantiles(trained: TrainedModel, task: FitSpec, shards: Shards, backend: Backend) -> TrainedModel:
    """Return the model as `Task.calibrate` corrects it. Quantile regression and forecasting do."""
    if not task.info.valid_rows or trained.stop_reason == INTERRUPTED:
        return trained

    def measure(metric: Metric) -> Any:
        return _evaluate_on_validation_rows(trained, (metric,), task, shards, backend).get(metric.name)

    loss = trained._task.calibrate(trained.model.loss, task.info.valid_rows, measure)
    return trained if loss is trained.model.loss else replace(trained, model=replace(trained.model, loss=loss))


def _evaluate_on_validation_rows(
    trained: TrainedModel, metrics: Sequence[Metric], task: FitSpec, shards: Shards, backend: Backend
) -> dict[str, Any]:
    """Compute a model's loss and metrics on the validation rows of a fit. Return {} if there are none."""
    metric_set = MetricSet(trained.model.loss, tuple(metrics), trained.model.out_shape)
    evaluation = replace(task, fit_id=uuid.uuid4().hex, model=trained.model, metrics=metric_set, teacher=None)
    depth = choose_tree_depth(len(shards.handles), 8 * metric_set.accumulator_size, backend.max_result_bytes)
    with backend.share(evaluation) as shared, backend.share(trained.params) as params:
        evaluate = partial(evaluate_shard, shared, params)
        total = backend.tree_aggregate(shards, evaluate, PartialResult.add_in_place, depth)
    return metric_set.results(total.finalize_sums().metrics)
