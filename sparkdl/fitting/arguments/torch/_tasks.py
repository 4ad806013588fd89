"""Inference of the task of an imported PyTorch loss, so that a classifier gets probabilities and class metrics."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from sparkdl._base.inputs import LABEL_PADDING
from sparkdl._base.logs import inform
from sparkdl.api.importing.column_types import Column, scales_arrays
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import GraphLoss, Loss, OperatorGraph
from sparkdl.nn.losses.graph_probing import prefers_true_class, takes_binary_logits
from sparkdl.tasks.registry import (
    MULTILABEL,
    REGRESSION,
    choose_task,
    declares_values,
    rules_out_classes,
    takes_classes,
    takes_logits,
)

log = logging.getLogger(__name__)

RAW_OUTPUTS = (
    "the loss takes %s, but the model will predict its raw outputs. For probabilities and labels, pass a metric of "
    'classes, as in metrics=["accuracy"]'
)


def needs_probabilities(spec: DataSpec, labels: Sequence[Column], metrics: Sequence[Any]) -> bool:
    """Return whether a fit needs class probabilities: it has string labels, tags or a classification metric."""
    has_names = any(label.element == "string" for label in labels)
    has_tags = bool(spec.tags) or spec.task_name == MULTILABEL.name
    return has_names or has_tags or any(metric.target == "classes" for metric in metrics)


def keep_function_task(
    function: Any, loss: Loss, spec: DataSpec, labels: Sequence[Column], imported: Any, is_declared: bool
) -> Loss:
    """Return `loss`, the imported form of the user's `function`, marked as a classification loss if it is one.

    PyTorch's standard losses already imply their task, and are returned unchanged unless the labels are masks. See
    `_keep_task` for the arguments.
    """
    from sparkdl.interop.torch.losses import to_standard_loss

    ignored = getattr(function, "ignore_index", None)
    if labels[0].is_mask and spec.unlabelled is None and ignored != LABEL_PADDING:
        spec = replace(spec, unlabelled=ignored)
    is_plain = not labels[0].is_mask and (to_standard_loss(function) is not None or len(imported.graph.outputs) > 1)
    return loss if is_plain else _keep_task(loss, spec, labels, imported, is_declared)


def describe_step_loss(
    loss: GraphLoss, spec: DataSpec, labels: Sequence[Column], imported: Any, step: Any, settings: Any
) -> Loss:
    """Return the loss imported from a Lightning `training_step`, marked as a classification loss if it is one.

    Raises:
        ConfigError: If the step does not allow what the `FitSettings` or the spec ask for.
    """
    shape = imported.graph.outputs[0].shape
    is_alike = math.prod(shape) == math.prod(loss.target_shape) and not loss.pads_targets
    selects_class = any(each.operator == "gather" for each in cast(OperatorGraph, loss.graph).steps)
    if selects_class and step.predictor == "predict_step" and math.prod(shape) == 1:
        raise ConfigError("Its loss takes classes, but predict_step returns one number. Return a score per class.")
    if spec.label is None and (scales_arrays(spec) or spec.image != "none"):
        if is_alike and step.predictor == "forward" and spec.image == "none":
            raise ConfigError("Its reconstructions would be in scaled units. Scale the features inside the module.")
        is_alike = False
    if step.changes_labels:  # metrics would compare the predictions with the labels before the hook
        if settings.metrics or needs_probabilities(spec, labels, ()) or labels[0].is_mask:
            raise ConfigError(
                "Its batch transfer hook changes the labels, which metrics need. Change the column instead."
            )
        return replace(loss, is_sum=step.is_sum, comparable=False)
    described: Loss = replace(
        loss, is_sum=step.is_sum, comparable=is_alike and (step.reads_labels or spec.label is None)
    )
    is_regression = is_alike and settings.loss is REGRESSION.default_loss
    is_needed = needs_probabilities(spec, labels, settings.metrics)
    if labels[0].is_mask or (step.reads_labels and not is_regression):
        described = _keep_task(described, spec, labels, imported, is_needed or spec.declares_classification or None)
    if (is_needed and not takes_logits(described)) or (settings.metrics and not described.comparable):
        raise ConfigError(f"Its predictions, of shape {shape} per row, do not suit the labels or metrics.")
    return described


def _keep_task(loss: Loss, spec: DataSpec, labels: Sequence[Column], imported: Any, is_declared: bool | None) -> Loss:
    """Return `loss` set up to predict probabilities if its targets are classes, binary labels or masks.

    Args:
        loss: The imported form of the user's loss function, or the loss that a module computes itself.
        spec: The feature and label columns of the fit.
        labels: The label columns.
        imported: The `ImportedModule`.
        is_declared: Whether the user has asked for probabilities. If None, this is inferred from the loss. If False, a
            loss for binary labels only causes a warning, because the user's program may apply its own sigmoid to the
            predictions.

    Raises:
        ConfigError: If the labels are masks, and the loss does not take masks.
    """
    if not isinstance(loss, GraphLoss) or imported.graph.has_varying_outputs:
        return loss
    activation = imported.final_activation
    shape = imported.graph.outputs[0].shape
    size = math.prod(shape)
    count = math.prod(loss.target_shape)
    if labels[0].is_mask:
        return choose_task(spec, None).adopt_mask_loss(loss, spec, gives_probabilities=activation is not None)
    if declares_values(spec):
        return loss
    is_unknown = imported.own_loss is not None or not takes_classes(loss)
    if is_unknown and count == 1 < size and len(shape) == 1 and prefers_true_class(loss, size):
        if imported.own_loss is None and is_declared is False:
            inform(log, RAW_OUTPUTS, "classes")
            return loss
        loss = replace(loss, target="classes", link="softmax", from_logits=True, comparable=True)
    if takes_classes(loss):
        return replace(loss, link="identity") if activation == "softmax" else loss
    if size != count:
        return loss
    has_bits = all(label.element != "float" for label in labels)
    has_entropy = any(step.operator == "binary_cross_entropy" for step in cast(OperatorGraph, loss.graph).steps)
    takes_probabilities = activation == "sigmoid" and (is_declared or has_bits or has_entropy or takes_logits(loss))
    if not (takes_probabilities or takes_binary_logits(loss)):
        return loss
    if is_declared is False and not takes_logits(loss):
        inform(log, RAW_OUTPUTS, "labels of 0 and 1")
        return loss
    has_classes = is_declared and size == 1 and not rules_out_classes(spec)
    link: Any = "identity" if activation == "sigmoid" else "sigmoid"
    return replace(loss, target="classes" if has_classes else "values", link=link, from_logits=True, comparable=True)
