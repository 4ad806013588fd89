"""Output columns, and the base class of the objects that fill them from a model's predictions."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import KW_ONLY, dataclass, replace
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label, Shape
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError

DOUBLE_LIST = pa.list_(pa.field("element", pa.float64(), nullable=False))
LABEL_TYPES = {bool: pa.bool_(), int: pa.int64(), float: pa.float64(), str: pa.string()}


@dataclass(frozen=True)
class OutputColumns:
    """Names and formats of the output columns. A column with an empty name is omitted.

    Attributes:
        prediction: Column for the predicted label or regression value.
        probability: Column for the class probabilities. Classification only.
        raw: Column for the centered logits. Classification only.
        thresholds: One value per class. The class with the largest probability / threshold is predicted.
        indexed: Put the class index instead of the label into the prediction column.
        label: Column for the predicted label in its training type, regardless of `indexed`.
        unseen: Column that lists the features whose value is outside the training vocabulary, instead of a warning.
        plain_types: Keep integer labels and arrays instead of converting them to Spark ML's doubles and vectors.
        index_by_label: Store the probability and logit of label k at position k. Labels must be integers >= 0.
        top_k: Length of the two top-k columns. 0 omits both.
        top_labels: Column for the most probable labels, best first.
        top_probabilities: Column for their probabilities.
        attributions: Column for a map from feature name to attribution. It needs `explainer`.
        explainer: A `FeatureAttributionMethod` that computes the attributions.
        prediction_probability: Column for the probability of the predicted class. Classification only.
        class_probabilities: One column for the probability of each class or tag, in the model's order.
        flag: Column that is true for the rows above an anomaly detector's threshold.
        spans: Column for the entities that a tagger finds in a text.
    """

    prediction: str = "prediction"
    probability: str = "probability"
    raw: str = ""
    thresholds: tuple[float, ...] = ()
    indexed: bool = False
    _: KW_ONLY
    label: str = ""
    unseen: str = ""
    plain_types: bool = False
    index_by_label: bool = False
    top_k: int = 0
    top_labels: str = "top_labels"
    top_probabilities: str = "top_probabilities"
    attributions: str = ""
    explainer: Any = None
    prediction_probability: str = ""
    class_probabilities: tuple[str, ...] = ()
    flag: str = "is_anomaly"
    spans: str = "spans"

    @property
    def baseline(self) -> str:
        """Name of the output column for the baseline prediction, to which the feature attributions are relative."""
        return self.attributions and f"{self.attributions}_baseline"

    def avoid_flag_clash(self, inputs: Iterable[str]) -> OutputColumns:
        """Prefix the flag's default name if an input column has it, as a label often does."""
        is_taken = self.flag == OutputColumns.flag and self.flag in map(str.lower, inputs)
        return replace(self, flag=f"{self.prediction}_{self.flag}") if is_taken else self

    def get_column_name(self, key: str) -> str:
        """Return the column name of one of a scorer's outputs.

        `key` is the name of an attribute of this object, optionally with a label as its suffix, or an index into
        `class_probabilities`.
        """
        if key.isdecimal():
            return self.class_probabilities[int(key)]
        attribute = key if hasattr(self, key) else key.partition("_")[0]
        name = str(getattr(self, attribute) or "")
        return name and name + key.removeprefix(attribute)


@dataclass(frozen=True)
class Decoder(ABC):
    """Base class for the objects that turn one model's predictions into output columns.

    Args:
        shape: Shape of one row's prediction.
        classes: The labels, if each row belongs to one class.
        targets: The name of each predicted value, such as a tag or a quantile level, if the values have names.

    Attributes:
        predicts_probabilities: Whether the predictions are probabilities, which allows top-k output.
    """

    predicts_probabilities: ClassVar[bool] = False
    reads_rows: ClassVar[bool] = False  # whether the scorer must call `for_rows`; not in the extension API
    generates: ClassVar[bool] = False  # whether `generate` replaces the forward pass; not in the extension API

    shape: Shape
    _: KW_ONLY
    classes: tuple[Label, ...] = ()
    targets: tuple[Label, ...] = ()

    @property
    def labels(self) -> tuple[Label, ...]:
        """A label for each predicted value: its class, its target name, or its index if it has neither."""
        return self.classes or self.targets or tuple(range(math.prod(self.shape)))

    @abstractmethod
    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        """Declare the output columns.

        Args:
            outputs: The requested columns and formats.

        Returns:
            The Arrow type of "prediction", and of "probability", "raw", "label" and "flag" if the task has them.
        """

    @abstractmethod
    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        """Compute the output columns of N valid rows.

        Args:
            z: Network outputs (N, ...).
            y: The predictions (N, *shape) that the loss derives from `z`.
            outputs: The requested columns and formats.

        Returns:
            An array of N rows for each declared column that `outputs` names.
        """

    def decode_labels(self, y: Array, outputs: OutputColumns) -> Array:
        """Compute the result of `TrainedModel.predict_labels`.

        Args:
            y: Predictions (N, *shape), with NaN in invalid rows.
            outputs: The requested formats.

        Returns:
            The labels (N,), with None in invalid rows.

        Raises:
            DataError: By default, because real-valued predictions have no labels.
        """
        raise DataError("predict_labels requires a classifier; this model predicts values. Call predict instead.")

    def for_rows(self, rows: pa.RecordBatch) -> Decoder:
        """Return the decoder for the predictions of these input rows.

        :meta private:
        """
        return self

    def complete_predictions(self, y: Array) -> Array:
        """Extend the predictions y to the steps of each input sequence that exceed the network's input length.

        :meta private:
        """
        return y

    def with_predictor(self, predict: Callable[[pa.RecordBatch], Array]) -> Decoder:
        """Return a decoder that may call `predict` to score further rows, such as the windows of a long list.

        :meta private:
        """
        return self

    def generate(self, net: Any, x: Array) -> Array:
        """Generate the raw outputs for the inputs x autoregressively, with several passes through a `Network`.

        :meta private:
        """
        raise NotImplementedError

    def trim_inputs(self, x: Array) -> Array:
        """Return the network inputs x without the trailing columns that `generate` does not need.

        :meta private:
        """
        return x

    def limit_rows(self, count: int) -> int:
        """Return how many of the rows passed to `for_rows` may be scored at once, at most `count`.

        :meta private:
        """
        return count

    def convert_predictions(self, z: Array, y: Array) -> Array:
        """Compute the result of `TrainedModel.predict` from the network outputs z and the loss's predictions y."""
        return y


@dataclass(frozen=True)
class ValueDecoder(Decoder):
    """Outputs the predictions as they are: one number, or a vector."""

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        return {"prediction": choose_value_type(self.shape)}

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        return {"prediction": y}


def choose_value_type(shape: Shape) -> pa.DataType:
    """Return the Arrow type of a prediction of real numbers."""
    return pa.float64() if shape in ((), (1,)) else DOUBLE_LIST


def to_list_column(vectors: Array) -> pa.Array:
    """Convert vectors (N, D) to a column of lists."""
    return pa.ListArray.from_arrays(np.arange(len(vectors) + 1, dtype=np.int32) * vectors.shape[1], vectors.ravel())


def name_targets(spec: DataSpec, shape: Shape) -> tuple[Label, ...]:
    """Return the tags, or the label columns if each has one of several predicted values. Otherwise return ()."""
    has_one_each = shape == (len(spec.label_columns),) != (1,)
    return spec.tags or (spec.label_columns if has_one_each else ())
