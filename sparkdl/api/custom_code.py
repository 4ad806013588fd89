"""Finding the user-defined classes in a model. A saved model stores their names, but not their code."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any

from sparkdl.nn import Layer, Loss, Model
from sparkdl.nn.losses.function import FunctionLoss
from sparkdl.tasks import Task
from sparkdl.train import Metric
from sparkdl.train.metrics.metric_set import METRICS


def list_model_classes(model: Model, task: Task) -> set[type]:
    """List the classes of the task, the network and the loss, and those of their parts at any depth."""
    return {type(task), *_walk_classes((model.net, model.loss))}


def has_custom_code(model: Model, task: Task, metrics: tuple[Metric, ...]) -> bool:
    """Return whether a layer, the loss, the task or a metric is user-defined."""
    if any(type(metric) not in METRICS.values() for metric in task.select_stored_metrics(metrics)):
        return True
    classes = list_model_classes(model, task)
    return FunctionLoss in classes or any(not cls.__module__.startswith("sparkdl.") for cls in classes)


def _walk_classes(value: Any) -> Iterator[type]:
    if is_dataclass(type(value)):
        yield type(value)
        value = [getattr(value, field.name, None) for field in fields(value)]
    elif isinstance(value, Layer | Loss):
        yield type(value)
    if isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _walk_classes(item)
