"""Multi-label classification: each row has any number of tags, or several 0/1 columns."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label, Shape
from sparkdl.data import DataInfo
from sparkdl.data.threshold import DecisionThreshold
from sparkdl.errors import ConfigError
from sparkdl.nn import BinaryCrossEntropy, Layer, Loss, Model
from sparkdl.tasks.base import Task
from sparkdl.tasks.classification import ClassDecoder, recover_sigmoid_logits
from sparkdl.tasks.decoders import DOUBLE_LIST, LABEL_TYPES, Decoder, OutputColumns, choose_value_type, name_targets
from sparkdl.train.metrics import F1, Accuracy, LogLoss, Metric

THRESHOLD = 0.5


class MultiLabel(Task):
    """Predicts an independent probability for each tag or label column. One label column gives the classes 0 and 1."""

    name = "multilabel"
    default_loss = BinaryCrossEntropy()
    primary_metric = LogLoss()
    is_classification = True
    has_tags = True

    def accepts_loss(self, loss: Loss) -> bool:
        return loss.target == "values" and loss.from_logits

    def create_decoder(self, loss: Loss, data: DataInfo, shape: Shape) -> Decoder:
        targets = name_targets(data.spec, shape)
        if shape in ((), (1,)) and not targets:
            return ClassDecoder(shape, classes=(0, 1), has_numeric_target=True, threshold=data.threshold)
        return _SigmoidDecoder(shape, targets=targets, lists_tags=bool(data.spec.tags), threshold=data.threshold)

    def takes_threshold(self, model: Model, data: DataInfo) -> bool:
        return type(self) is MultiLabel and len(model.loss.infer_prediction_shape(model.out_shape)) <= 1

    def describe_prediction(self, loss: Loss, data: DataInfo) -> str:
        outputs = f"any of {len(data.spec.tags):,} tags" if data.spec.tags else "probabilities"
        return f"{super().describe_prediction(loss, data)} as {outputs}"

    def collects_tags(self, loss: Loss | None) -> bool:
        return True

    def count_classes(self, data: DataInfo) -> int:
        return len(data.spec.tags) if data.spec.reading.summarizes_labels else 0

    def choose_metrics_for_data(self, data: DataInfo) -> tuple[Metric, ...]:
        # Most tags are absent from most rows, so predicting none has a high accuracy. Programs may still read it.
        return (F1("binary"), Accuracy()) if data.spec.tags and data.spec.reading.summarizes_labels else ()

    def compute_initial_bias(self, data: DataInfo) -> Array | None:
        # Starting from each tag's log-odds keeps the first updates from only pushing all outputs down.
        rows = np.array(data._label_summary.tag_rows)
        return np.asarray(np.log((rows + 1) / (data.train_rows - rows + 1))) if len(rows) else None

    def build_averaging_layers(self, loss: Loss) -> tuple[Layer, ...]:
        raise ConfigError(
            f"Ensembles with different member counts cannot be combined under {type(loss).__name__}. "
            "Use models with equal member counts."
        )


@dataclass(frozen=True)
class _SigmoidDecoder(Decoder):
    """Outputs the probabilities, and as the prediction a list of tags if `lists_tags` is set, or else 0s and 1s."""

    predicts_probabilities = True

    lists_tags: bool = field(kw_only=True)
    threshold: DecisionThreshold | None = field(default=None, kw_only=True)

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        prediction = pa.list_(LABEL_TYPES[type(self.targets[0])]) if self.lists_tags else choose_value_type(self.shape)
        return {"prediction": prediction, "probability": DOUBLE_LIST, "raw": DOUBLE_LIST}

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        p = self._decide(y)
        columns = {"prediction": list_tags(p, self.targets) if self.lists_tags else p > THRESHOLD, "probability": y}
        if outputs.raw:
            columns["raw"] = recover_sigmoid_logits(z, y)
        return columns

    def decode_labels(self, y: Array, outputs: OutputColumns) -> Array:
        return list_tags(self._decide(y), self.targets) if self.targets else super().decode_labels(y, outputs)

    def _decide(self, y: Array) -> Array:
        return y if self.threshold is None else self.threshold.decide(y)


def list_tags(y: Array, tags: tuple[Label, ...]) -> Array:
    """Return an object array (N,) with the list of each row's predicted tags, or None if the row has NaN."""
    names = np.array(tags, object)
    return np.fromiter((None if np.isnan(p).any() else names[p > THRESHOLD].tolist() for p in y), object, len(y))
