"""Evaluation on the rows of a fit after training, with which a task calibrates its predictions."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.backends import Backend, Shards
from sparkdl.backends.base import BroadcastRef
from sparkdl.data import ShardHandle, ShardReader
from sparkdl.nn.transforms.transfer import refreeze
from sparkdl.strategies.tree_aggregate import choose_tree_depth, evaluate_shard
from sparkdl.train import FitSpec, Metric, MetricSet, PartialResult
from sparkdl.train.interrupt import INTERRUPTED
from sparkdl.train.step.gradient import drop_cached_shard_workers


def calibrate_quantiles(trained: TrainedModel, fit_spec: FitSpec, shards: Shards, backend: Backend) -> TrainedModel:
    """Return the model as `Task.calibrate` corrects it. Quantiles, forecasts and anomaly flags need it."""
    own = trained.bound_task
    split = own.calibration_split
    rows = fit_spec.info.valid_rows if split == "valid" else fit_spec.info.train_rows
    if not rows or trained.stop_reason == INTERRUPTED:
        return trained

    def measure(metric: Metric) -> Any:
        return _evaluate_on_split(trained, (metric,), fit_spec, shards, backend, split).get(metric.name)

    loss = own.calibrate(trained.model.loss, rows, measure)
    if loss is trained.model.loss:
        return trained
    metrics = tuple(trained.metrics)
    if metrics == own.restore_metrics(metrics, trained.model.loss):  # which may depend on the loss
        metrics = own.restore_metrics(metrics, loss)
    return replace(trained, model=replace(trained.model, loss=loss), metrics=metrics)


def evaluate_on_validation_rows(
    trained: TrainedModel, metrics: Sequence[Metric], fit_spec: FitSpec, shards: Shards, backend: Backend
) -> dict[str, Any]:
    """Compute a model's loss and metrics on the validation rows of a fit. Return {} if there are none."""
    return _evaluate_on_split(trained, metrics, fit_spec, shards, backend, "valid") if fit_spec.info.valid_rows else {}


def _evaluate_on_split(
    trained: TrainedModel, metrics: Sequence[Metric], fit_spec: FitSpec, shards: Shards, backend: Backend, split: str
) -> dict[str, Any]:
    metric_set = MetricSet(trained.model.loss, tuple(metrics), trained.model.out_shape)
    model, weights = refreeze(trained.model, trained.params, fit_spec.model.layout.constants)
    evaluation = replace(fit_spec, fit_id=uuid.uuid4().hex, model=model, metrics=metric_set, teacher=None)
    metric_set = evaluation.evaluation_metrics if split == "valid" else metric_set
    depth = choose_tree_depth(len(shards.handles), 8 * metric_set.accumulator_size, backend.max_result_bytes)
    with backend.share(evaluation) as shared, backend.share(weights) as params:
        evaluate = partial(evaluate_shard if split == "valid" else _evaluate_training_rows, shared, params)
        try:
            total = backend.tree_aggregate(shards, evaluate, PartialResult.add_in_place, depth)
        finally:
            drop_cached_shard_workers(evaluation)
    return metric_set.results(total.finalize_sums().metrics)


def _evaluate_training_rows(
    shared: BroadcastRef[FitSpec], params: BroadcastRef[Array], handle: ShardHandle
) -> PartialResult:
    task = shared.value
    sums = task.metrics.create_accumulator()
    with closing(ShardReader(handle, task.info)) as reader:
        for x, y, w in reader.iter_training_batches(task.model.choose_inference_batch_size(params.value.dtype)):
            task.metrics.update(sums, task.model.predict_raw(params.value, x), y, w)
    return PartialResult(np.zeros(0, params.value.dtype), sums)
