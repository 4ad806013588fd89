"""One small network in the place of a large one or of many."""

from __future__ import annotations

import functools
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import Master, backend_of, spooled
from sparkdl.api.training.fit import train_task
from sparkdl.api.training.presets import TabularRecipe
from sparkdl.api.training.resume import Start
from sparkdl.api.training.settings import Build, FitSettings, named
from sparkdl.backends import Backend, Shards
from sparkdl.data import DataInfo, DataSpec
from sparkdl.nn import Layer, plain_loss
from sparkdl.strategies import Auto, Strategy, placement_for
from sparkdl.strategies.tree_aggregate import evaluate_shard, tree_depth
from sparkdl.train import MetricSet, Part, Task, Training
from sparkdl.train.step.distillation import Teacher

__all__ = ["Distilled", "distill"]


@dataclass(frozen=True)
class Distilled:
    """The small model, and figures of the large one and of it on the validation rows. Prints as a comparison."""

    model: TrainedModel
    teacher: Mapping[str, Any]
    student: Mapping[str, Any]
    parameters: tuple[int, int]  # of both

    def __repr__(self) -> str:
        lines = [f"{'':12}  {'teacher':>12}  {'student':>12}"]
        figures = [name for name, value in self.teacher.items() if isinstance(value, float) and name in self.student]
        lines += [f"{name:12}  {self.teacher[name]:12.4f}  {self.student[name]:12.4f}" for name in figures]
        return "\n".join([*lines, f"{'parameters':12}  {self.parameters[0]:12,}  {self.parameters[1]:12,}"])


def distill(
    teacher: TrainedModel,
    data: Any,
    net: Layer | Build | str | TabularRecipe,
    *,
    temperature: float = 2.0,
    soft: float = 0.9,
    valid: Any = None,
    training: Training | None = None,
    strategy: Strategy | str | Mapping[str, Any] | None = None,
    workers: int = 0,
    master: Master = "threads",
    **settings: Any,
) -> Distilled:
    """Train a network on the predictions of a model, and on the labels (Hinton et al. 2015).

    data: labelled rows, as the teacher has learnt from; the same ones validate. temperature: above 1 for softer
    targets. soft: the teacher's share of the loss. All else is as for `fit`.

    Errors: those of `fit`.
    """
    info, loss = teacher.data, teacher.model.loss
    training = replace(training or Training(), dtype=info.spec.dtype)
    settings = {"loss": plain_loss(loss)} | settings
    wanted = FitSettings(net, training=training, **settings)
    where = backend_of(data, workers, master)
    strategy, workers = (named("strategy", strategy) or Auto()).plan(workers, where.slots())
    known: dict[str, Any] = {"labels": info.labels, "preprocess": info.preprocess}
    placement = placement_for(strategy, training)
    given: dict[str, Any] = {"valid": valid, "workers": workers, "master": master, "placement": placement}
    with spooled(data, _spec(info, valid is not None), **known, **given) as (backend, shards):
        task, callbacks = wanted.task(shards.info, len(placement(len(shards.handles)).readers))
        task = replace(task, teacher=Teacher(teacher.model, teacher.params, temperature, soft))
        task, run, _ = Start({}).begin(task, backend, None)
        model = train_task(task, run, strategy, shards, backend, callbacks)
        figures = [_figures(task, found, shards, backend) for found in (teacher, model)]
    sizes = teacher.model.layout.size, model.model.layout.size
    return Distilled(model, figures[0], figures[1], sizes)


def _spec(info: DataInfo, held_out: bool) -> DataSpec:
    """The rows as the teacher takes them, with the same ones to validate."""
    old = info.spec
    spec = replace(info.evaluation_spec, key=old.key, text=old.text, standardize_target=old.standardize_target)
    return spec if held_out else replace(spec, valid_fraction=old.valid_fraction, valid_column=old.valid_column)


def _figures(task: Task, model: TrainedModel, shards: Shards, backend: Backend) -> dict[str, Any]:
    """Loss and metrics of a model on the validation rows; none without such rows."""
    metrics = MetricSet(model.model.loss, task.metrics.metrics, model.model.out_shape)
    judged = replace(task, fit_id=uuid.uuid4().hex, model=model.model, metrics=metrics, teacher=None)
    depth = tree_depth(len(shards.handles), 8 * metrics.size, backend.max_result_bytes)
    with backend.share(judged) as shared, backend.share(model.params) as params:
        part = backend.tree_aggregate(shards, functools.partial(evaluate_shard, shared, params), Part.plus, depth)
    return metrics.results(part.total().metrics)
