"""Classification: each row belongs to one class."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label, Shape
from sparkdl.columns.kinds.base import MAX_EXACT_INTEGER
from sparkdl.columns.labels.indices import LabelMap, drop_spellings
from sparkdl.data import DataInfo
from sparkdl.data.threshold import DecisionThreshold
from sparkdl.nn import Focal, Layer, Log, Loss, Model, Reduce, Softmax, SoftmaxCrossEntropy
from sparkdl.nn.losses.graph import has_choices
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.tasks.analysis import ErrorAnalysis, analyze_confusion
from sparkdl.tasks.base import Task
from sparkdl.tasks.decoders import DOUBLE_LIST, LABEL_TYPES, Decoder, OutputColumns
from sparkdl.train.metrics import LogLoss

MIN_PRIOR_SHARE = 1e-5  # keeps the logit of a class without rows finite
ABSENT_CLASS_LOGIT = -1e9  # has probability 0 after softmax but, unlike -inf, is valid JSON


class Classification(Task):
    """Predicts one probability per class. The labels are numbers, strings or booleans.

    A custom task with class labels subclasses this one, sets its own `name`, and overrides what differs.
    """

    name = "classification"
    default_loss = SoftmaxCrossEntropy()
    primary_metric = LogLoss()
    is_classification = True

    def count_outputs(self, loss: Loss, data: DataInfo) -> int:
        return len(data.classes)

    def adapt_loss(self, loss: Loss, net: Layer, data: DataInfo) -> tuple[Loss, DataInfo]:
        sizes: Any = data._label_summary.weighted_rows or data.class_counts
        return loss.with_resolved_class_weights(data.classes, sizes), replace(data, target_scale=None)

    def create_decoder(self, loss: Loss, data: DataInfo, shape: Shape) -> Decoder:
        return ClassDecoder(shape, classes=data.classes, has_choices=has_choices(loss), threshold=data.threshold)

    def takes_threshold(self, model: Model, data: DataInfo) -> bool:
        shape = model.loss.infer_prediction_shape(model.out_shape)
        probe = replace(data, threshold=DecisionThreshold(0.5, 0))  # a subclass may bring a decoder that ignores it
        decoder = self.create_decoder(model.loss, probe, shape)
        is_applied = type(decoder) is ClassDecoder and decoder.threshold is not None and not decoder.has_choices
        return is_applied and len(shape) <= 1

    def predict_baseline(self, loss: Loss, data: DataInfo, y: Array, w: Array) -> Array:
        return np.asarray(np.bincount(y, w, len(data.classes)) / w.sum())

    def describe_prediction(self, loss: Loss, data: DataInfo) -> str:
        return f"{super().describe_prediction(loss, data)} as one of {len(data.classes):,} classes"

    def collects_tags(self, loss: Loss | None) -> bool:
        return loss is None  # the label column then decides between this task and multi-label classification

    def compute_prior_outputs(self, loss: Loss, out_shape: Shape, data: DataInfo) -> Array | None:
        inner = unwrap_loss(loss)
        sizes = data._label_summary.weighted_rows or data.class_counts
        if not sizes or not isinstance(inner, SoftmaxCrossEntropy | Focal):
            return None
        weights = SoftmaxCrossEntropy(class_weights=inner.class_weights).build_class_weights(len(sizes))
        shares = weights * np.array(sizes)
        logits = np.log(shares + MIN_PRIOR_SHARE * shares.sum())
        return np.asarray(logits - logits.mean())

    def check_output_shape(self, loss: Loss, out_shape: Shape, data: DataInfo) -> None:
        loss.check_shapes(out_shape, len(data.classes), None)

    def describe_declared_targets(self, classes: Sequence[Label], rows: int, is_synthetic: bool) -> dict[str, Any]:
        return {"target_shape": (), "labels": LabelMap(tuple(classes)), "class_counts": (rows,) * len(classes)}

    def encode_targets(self, y: Array, data: DataInfo) -> tuple[Array, Array]:
        assert data.labels is not None
        index = data.labels.encode(y, unknown=len(data.classes))
        return index, index < len(data.classes)

    def merge_targets(self, datasets: Sequence[DataInfo]) -> DataInfo:
        first = super().merge_targets(datasets)
        classes = tuple(dict.fromkeys(label for data in datasets for label in data.classes))
        is_exact = first.spec.label in first.spec.text or all(len(data.classes) == len(classes) for data in datasets)
        return replace(first, labels=LabelMap(classes if is_exact else drop_spellings(classes)))

    def align_outputs(self, z: Array, own: DataInfo, merged: DataInfo) -> Array:
        if own.classes == merged.classes or z.shape[-1] == 1:
            return z
        wide = np.full((*z.shape[:-1], len(merged.classes)), ABSENT_CLASS_LOGIT, z.dtype)
        for source, target in enumerate(LabelMap(merged.classes).encode(np.array(own.classes))):
            wide[..., target] = np.logaddexp(wide[..., target], z[..., source])  # several spellings are one class
        return wide

    def build_averaging_layers(self, loss: Loss) -> tuple[Layer, ...]:
        # softmax(log p) = p, so the logarithm of the mean probabilities can serve as logits.
        return (Softmax(), Reduce("mean", (0,)), Log()) if loss.from_logits else (Reduce("mean", (0,)),)

    def build_label_distance(self, y: Array) -> Callable[[Array], Array]:
        return lambda neighbors: y != y[neighbors]

    def analyze_errors(self, predicted: Array, y: Array, data: DataInfo) -> ErrorAnalysis:
        p = expand_binary_probabilities(predicted)
        p = p if data.threshold is None else np.hstack([p, data.threshold.decide(p)])
        return analyze_confusion(p, self.encode_targets(y, data)[0], data.classes)


@dataclass(frozen=True)
class ClassDecoder(Decoder):
    """Outputs the most probable class, the probabilities and Spark ML's raw predictions.

    Args:
        shape: Shape of one row's prediction.
        classes: The labels in the order of the probabilities.
        has_numeric_target: Whether a single sigmoid output was trained on numbers. The prediction is then a double.
        has_choices: Whether the outputs end with a one-hot encoding of the class that the network itself predicts. That
            class is used unless thresholds are set.
        threshold: The model's decision threshold, which applies unless the outputs have their own thresholds.
    """

    predicts_probabilities = True

    has_numeric_target: bool = field(default=False, kw_only=True)
    has_choices: bool = field(default=False, kw_only=True)
    threshold: DecisionThreshold | None = field(default=None, kw_only=True)

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        label = LABEL_TYPES[type(self.classes[0])]
        fits_double = label == pa.int64() and all(abs(int(each)) <= MAX_EXACT_INTEGER for each in self.classes)
        is_double = outputs.indexed or self.has_numeric_target or (fits_double and not outputs.plain_types)
        prediction = pa.float64() if is_double else label
        return {"prediction": prediction, "probability": DOUBLE_LIST, "raw": DOUBLE_LIST, "label": label}

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        probability = expand_binary_probabilities(y)
        scores = z[:, y.shape[1] :] if self.has_choices and not outputs.thresholds else probability
        index = self._choose(scores, outputs)
        label = LabelMap(self.classes).decode(index)
        columns = {"prediction": index if outputs.indexed else label, "label": label}
        if outputs.probability:
            columns["probability"] = self._arrange(probability, outputs, 0.0)
        if outputs.raw:
            columns["raw"] = self._arrange(self._compute_raw_predictions(z, y), outputs, ABSENT_CLASS_LOGIT)
        return columns

    def _choose(self, p: Array, outputs: OutputColumns) -> Array:
        scores = p if self.threshold is None or outputs.thresholds else self.threshold.decide(p)
        return choose_classes(scores, outputs.thresholds)

    @cached_property
    def _class_array(self) -> Array:
        return np.array(self.classes)

    def decode_labels(self, y: Array, outputs: OutputColumns) -> Array:
        y = expand_binary_probabilities(y)
        labels: Array = self._class_array[self._choose(y, outputs)]
        if (invalid := np.isnan(y).any(axis=1)).any():
            labels = labels.astype(object)
            labels[invalid] = None
        return labels

    def _compute_raw_predictions(self, z: Array, y: Array) -> Array:
        """Center the logits, because Spark's evaluators and OneVsRest rank rows by a single entry."""
        if self.has_numeric_target or self.shape == (1,):
            z = recover_sigmoid_logits(z, y)
            return np.column_stack([-z, z])
        if z.shape != y.shape:  # an ensemble has logits per member
            z = np.log(np.maximum(y, np.finfo(y.dtype).tiny))
        return np.asarray(z - z.mean(axis=1, keepdims=True))

    def _arrange(self, values: Array, outputs: OutputColumns, fill: float) -> Array:
        """With `index_by_label`, move the column of label k to position k, and put `fill` in the other columns."""
        if not outputs.index_by_label:
            return values
        positions = np.array(self.classes, np.int64)
        wide = np.full((len(values), positions.max() + 1), fill, values.dtype)
        wide[:, positions] = values
        return wide


def expand_binary_probabilities(y: Array) -> Array:
    """Turn a single probability p per row into (1 - p, p). Return wider arrays unchanged."""
    return np.column_stack([1 - y, y]) if y.shape[1:] in ((), (1,)) else y


def recover_sigmoid_logits(z: Array, y: Array) -> Array:
    """Return the logits of probabilities `y`. They are the network outputs `z`, unless those are per member."""
    if z.shape == y.shape:
        return z
    tiny = np.finfo(y.dtype).tiny
    return np.asarray(np.log(np.maximum(y, tiny)) - np.log(np.maximum(1 - y, tiny)))


def choose_classes(y: Array, thresholds: Sequence[float]) -> Array:
    """Return each row's predicted class index: the largest probability, divided by its class threshold if set."""
    if thresholds:
        divisors = np.array(thresholds)
        with np.errstate(divide="ignore", invalid="ignore"):
            y = np.where(divisors == 0, np.inf, y / divisors)
    return np.asarray(y.argmax(axis=-1))
