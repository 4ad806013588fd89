"""Multitask learning: one network predicts several labels, each a class or a number."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label, Shape
from sparkdl.columns.labels.mixed import count_outputs, find_classes, list_output_widths
from sparkdl.data import DataInfo
from sparkdl.data.spec import MULTITASK
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.nn import MSE, BinaryCrossEntropy, Layer, Loss, Model, SoftmaxCrossEntropy, Standardized
from sparkdl.nn.losses.basic import Head
from sparkdl.nn.losses.multitask import MultiTask, list_heads
from sparkdl.nn.losses.standardized import has_affine_output, replace_innermost_loss, unwrap_loss
from sparkdl.tasks.base import Task
from sparkdl.tasks.classification import ABSENT_CLASS_LOGIT, expand_binary_probabilities
from sparkdl.tasks.decoders import DOUBLE_LIST, LABEL_TYPES, Decoder, OutputColumns
from sparkdl.tasks.lifecycle import Network
from sparkdl.train.metrics import AUC, Accuracy, LogLoss, MeanAbsoluteError, MeanSquaredError, Metric
from sparkdl.train.metrics.loss_ratio import LossRatio

PRIOR_WEIGHT = 1e-9  # of each class in the baseline, which keeps the loss of an absent class finite


class SeveralLabels(Task):
    """Predicts a number or class probabilities for each label column. Two classes share one output."""

    name = MULTITASK
    default_loss = MultiTask()
    primary_metric = LossRatio()

    def accepts_loss(self, loss: Loss) -> bool:
        return isinstance(unwrap_loss(loss), MultiTask)

    def count_outputs(self, loss: Loss, data: DataInfo) -> int:
        return sum(list_output_widths(data.spec))

    def count_classes(self, data: DataInfo) -> int:
        return max(map(len, _list_classes(data)))

    def adapt_loss(self, loss: Loss, net: Layer, data: DataInfo) -> tuple[Loss, DataInfo]:
        given = cast(MultiTask, unwrap_loss(loss))
        names = data.spec.label_columns
        if not {len(given.losses), len(given.weights)} <= {0, len(names)}:
            raise InvalidValueError(f"MultiTask needs one loss and weight for each of {list(names)}; got {given}.")
        widths = list_output_widths(data.spec)
        # The binary loss of an initial model no longer suits a label that has gained a class.
        grown = [old == 1 < new for old, new in zip(given.widths or widths, widths, strict=False)]
        kept = [None if is_grown else own for own, is_grown in zip(given.losses, grown, strict=False)]
        losses = list(map(_choose_loss, names, _list_classes(data), kept or itertools.repeat(None)))
        units = [1.0] * len(names)
        for i, classes in enumerate(_list_classes(data)):
            if data.target_scale is not None and not classes:
                scaled = Standardized(losses[i], *(part[i : i + 1] for part in data.target_scale))
                if has_affine_output(net):
                    losses[i] = scaled
                else:  # the outputs keep the label's unit
                    units[i] = scaled.unit
        inner = replace(given, losses=losses, names=names, widths=widths, units=units)
        return replace_innermost_loss(loss, inner), data

    def choose_metrics(self, loss: Loss) -> tuple[Metric, ...]:
        return (self.primary_metric,)

    def list_evaluation_metrics(self, metrics: tuple[Metric, ...], data: DataInfo) -> tuple[Metric, ...]:
        sizes = {*map(len, _list_classes(data))}
        suits = {Accuracy(): any(sizes), LogLoss(): any(sizes), AUC(): 2 in sizes}
        suits |= dict.fromkeys((MeanSquaredError(), MeanAbsoluteError()), 0 in sizes)
        return (*metrics, *filter(suits.get, suits)) if metrics == (self.primary_metric,) else metrics

    def select_stored_metrics(self, metrics: tuple[Metric, ...]) -> tuple[Metric, ...]:
        return tuple(metric for metric in metrics if metric != self.primary_metric)

    def restore_metrics(self, stored: tuple[Metric, ...], loss: Loss) -> tuple[Metric, ...]:
        return (*stored, self.primary_metric)

    def create_decoder(self, loss: Loss, data: DataInfo, shape: Shape) -> Decoder:
        labels = tuple(zip(list_heads(loss), _list_classes(data), strict=True))
        targets = tuple(name for head, classes in labels for name in _name_outputs(head.name, classes))
        return _LabelsDecoder(shape, targets=targets, heads=labels)

    def build_extractor(self, net: Network, data: DataInfo) -> tuple[Model, Array, DataInfo]:
        model, params, data = super().build_extractor(net, data)
        spec = replace(data.spec, task=None, label=None, label_tasks={}, label_classes={})
        return model, params, replace(data, spec=spec)

    def predict_baseline(self, loss: Loss, data: DataInfo, y: Array, w: Array) -> Array:
        parts: list[Array | list[float]] = []
        for head in list_heads(loss):
            rows = head.find_known(y)
            if head.classes:
                sizes = np.bincount(y[rows, head.column].astype(np.int64), w[rows], head.classes) + PRIOR_WEIGHT
                parts.append(sizes[-head.width :] / sizes.sum())
            else:
                parts.append([np.average(y[rows, head.column], weights=w[rows]) if rows.any() else 0.0])
        return np.concatenate(parts)

    def encode_targets(self, y: Array, data: DataInfo) -> tuple[Array, Array]:
        return y, np.ones(len(y), bool)

    def drop_undefined_metrics(self, results: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in results.items() if value == value}  # NaN if no row has the label

    def describe_view(self, data: DataInfo) -> object:
        return [*map(bool, _list_classes(data))]

    def merge_targets(self, datasets: Sequence[DataInfo]) -> DataInfo:
        """Return the first `DataInfo` with the label classes of the last one, on which the models are then compared.

        A class that the last model lacks would give it an enormous loss, which would hide the other labels.
        """
        first = datasets[0]
        return replace(first, spec=replace(first.spec, label_classes=datasets[-1].spec.label_classes))

    def align_outputs(self, z: Array, own: DataInfo, merged: DataInfo) -> Array:
        parts = np.split(z, np.cumsum(list_output_widths(own.spec))[:-1], axis=-1)
        return np.concatenate([*map(_select_classes, parts, _list_classes(own), _list_classes(merged))], axis=-1)

    def align_loss(self, loss: Loss, merged: DataInfo) -> Loss:
        widths = list_output_widths(merged.spec)
        losses = [
            head.loss if head.width == width else _choose_loss(head.name, classes, None)
            for head, width, classes in zip(list_heads(loss), widths, _list_classes(merged), strict=True)
        ]
        return replace_innermost_loss(loss, replace(cast(MultiTask, unwrap_loss(loss)), losses=losses, widths=widths))

    def build_averaging_layers(self, loss: Loss) -> tuple[Layer, ...]:
        raise ConfigError(f"Ensembles of the task {self.name!r} need equal member counts. Use such models.")

    def emit_onnx_outputs(self, writer: Any, net: Network, data: DataInfo, x: Any) -> Mapping[str, Any]:
        raise ConfigError(
            f"ONNX export does not support the task {self.name!r}, with the labels {data.spec.label_name}. Use "
            "model.save or MLflow, or train one model per label."
        )


@dataclass(frozen=True)
class _LabelsDecoder(Decoder):
    """Outputs the vector of all predicted values, plus a prediction column per label and its class probabilities."""

    heads: tuple[tuple[Head, tuple[Label, ...]], ...] = field(kw_only=True)

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        types = {"prediction": DOUBLE_LIST}
        for head, classes in self.heads:
            types[f"prediction_{head.name}"] = LABEL_TYPES[type(classes[0]) if classes else float]
            types |= {f"probability_{name}": pa.float64() for name in self.targets[head.outputs] if classes}
        return types

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        columns = {f"prediction_{head.name}": _decide(y[:, head.outputs], classes) for head, classes in self.heads}
        return {"prediction": y, **columns, **{f"probability_{name}": y[:, i] for i, name in enumerate(self.targets)}}

    def decode_labels(self, y: Array, outputs: OutputColumns) -> Array:
        labels = np.column_stack([_decide(y[:, head.outputs], classes).astype(object) for head, classes in self.heads])
        labels[np.isnan(y).any(axis=1)] = None
        return labels


def _decide(p: Array, classes: tuple[Label, ...]) -> Array:
    """Convert one label's predictions (N, width) to its most probable classes, or to its regression values (N,)."""
    return np.asarray(np.array(classes)[expand_binary_probabilities(p).argmax(axis=1)] if classes else p[:, 0])


def _select_classes(z: Array, own: tuple[Label, ...], wanted: tuple[Label, ...]) -> Array:
    """Convert one label's logits (..., width) of the classes `own` to those of the classes `wanted`."""
    if own == wanted:
        return z
    logits = z if len(own) > 2 else np.concatenate([0 * z, z], axis=-1)
    index = find_classes(own, wanted)
    selected = np.where(index < 0, ABSENT_CLASS_LOGIT, logits[..., index]).astype(z.dtype)
    return selected if len(wanted) > 2 else np.diff(selected)


def _choose_loss(name: str, classes: tuple[Label, ...], given: Loss | None) -> Loss:
    """Return the loss for one label: the user's `given` one without any stored target scaling, or else the default."""
    default = MSE() if not classes else SoftmaxCrossEntropy() if len(classes) > 2 else BinaryCrossEntropy()
    loss = unwrap_loss(given or default)
    if (loss.target, loss.from_logits, loss.of_errors) != (default.target, default.from_logits, default.of_errors):
        raise InvalidValueError(
            f"The label {name!r} needs a loss like {type(default).__name__}; got {type(loss).__name__}. Replace it."
        )
    return loss.with_resolved_class_weights(classes)


def _list_classes(data: DataInfo) -> list[tuple[Label, ...]]:
    """Return the classes of each label, which are () for a number."""
    return [data.spec.label_classes.get(name, ()) for name in data.spec.label_columns]


def _name_outputs(label: str, classes: tuple[Label, ...]) -> list[str]:
    """Name a label's outputs. The one output of two classes is the probability of the second."""
    return [label] if classes in ((), (0, 1)) else [f"{label}_{each}" for each in classes[-count_outputs(classes) :]]


SEVERAL_LABELS = SeveralLabels()
