"""The contract between a task and the code that trains, scores, tunes, retrains and reports."""

from __future__ import annotations

import math
from abc import ABC
from collections.abc import Callable, Sequence, Sized
from dataclasses import replace
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label, Shape
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import GraphLoss, Layer, Loss, Quantile, Reduce
from sparkdl.nn.losses.basic import ElementwiseLoss
from sparkdl.nn.losses.standardized import (
    count_required_outputs,
    has_affine_output,
    supports_standardized_targets,
    unwrap_loss,
)
from sparkdl.tasks._scaling import scale_targets
from sparkdl.tasks.analysis import ErrorAnalysis, analyze_residuals
from sparkdl.tasks.decoders import Decoder, ValueDecoder, name_targets
from sparkdl.tasks.lifecycle import TaskLifecycle
from sparkdl.train import Metric
from sparkdl.train.metrics.metric_set import default_metrics

MAX_PRIOR_OUTPUT = 8.0  # a logit, or a number of standard deviations
BISECTIONS = 16


class Task(TaskLifecycle, ABC):
    """Base class for tasks, which decide what a label means.

    A subclass sets `name`, `default_loss` and `primary_metric`, and is passed to `register_task`. The methods have
    defaults for real-valued targets; for class labels, subclass `Classification`.

    A custom task has no state: whatever it learns from the data belongs in the `DataSpec` or the loss, which are
    saved with the model.

    Attributes:
        name: The value of `DataSpec.task` that selects the task. Saved models store it.
        default_loss: The loss of a fit that names none.
        primary_metric: The metric for the promotion gate and feature importance. With the default loss, the "tabular"
            network also stops early on it.
        is_classification: Whether the task belongs to `NeuralNetworkClassifier` instead of `NeuralNetworkRegressor`.
        needs_label: Whether the data has a label column. If not, `make_targets` supplies the targets of the loss.
    """

    name: ClassVar[str]
    default_loss: ClassVar[Loss]
    primary_metric: ClassVar[Metric]
    is_classification: ClassVar[bool] = False
    needs_label: ClassVar[bool] = True
    evaluates_label: ClassVar[bool] = False  # whether a task that needs no label accepts one for its metrics
    copies_features: ClassVar[bool] = False  # whether `make_targets` returns the feature columns
    calibration_split: ClassVar[str] = "valid"  # the rows that `calibrate` measures

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"

    def accepts_loss(self, loss: Loss) -> bool:
        """Check whether a loss can train this task.

        Args:
            loss: The user's loss.

        Returns:
            By default, whether the loss takes the same kind of target as `default_loss`.
        """
        return loss.target == self.default_loss.target

    def adapt_spec(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        """Check the label columns and choose the validation split, before any row is read.

        Args:
            spec: The user's specification.
            has_validation_set: Whether the user passed separate validation data.

        Returns:
            The specification to read with. By default it is unchanged, so rows are held out at random by `key`.

        Raises:
            ConfigError: If the specification does not suit the task.
        """
        return spec

    def make_examples(self, data: Any, spec: DataSpec) -> Any:
        """Turn labelled rows into examples, for training, validation, evaluation and the promotion gate.

        Args:
            data: A Spark or pandas DataFrame, a pyarrow Table or a path.
            spec: The columns that the examples must have.

        Returns:
            The examples, on Spark if and only if `data` is. By default each row is one example.
        """
        return data

    def make_targets(self, rows: pa.RecordBatch, spec: DataSpec) -> pa.RecordBatch:
        """Compute the targets of a task that needs no label. It runs on the workers, as the examples are read.

        Args:
            rows: N examples, possibly none, with the columns that `spec` names.
            spec: The result of `adapt_spec`.

        Returns:
            T numeric columns, which the loss receives as an array (N, T). A null makes its row invalid, and errors
                name its column. By default there is one column of zeros, for a loss that ignores its targets.
        """
        return pa.record_batch({"target": np.zeros(rows.num_rows)})

    def build_network(self, data: DataInfo) -> Layer | None:
        """Build the network that replaces the default model, "tabular".

        Args:
            data: Description of the training data.

        Returns:
            The network, or by default None to keep the tabular network and its hyperparameters.
        """
        return None

    def count_outputs(self, loss: Loss, data: DataInfo) -> int:
        """Count the outputs that a network builder is asked for.

        Args:
            loss: The training loss.
            data: Description of the training data.

        Returns:
            By default, the number of target values in one row.
        """
        return count_required_outputs(loss, data.target_shape)

    def adapt_loss(self, loss: Loss, net: Layer, data: DataInfo) -> tuple[Loss, DataInfo]:
        """Fit the encoding of the targets, which the loss applies and inverts.

        Args:
            loss: The user's loss or the default.
            net: The network to train.
            data: Description of the training data, with the statistics of the targets.

        Returns:
            The loss to train with, and the description to save. By default, targets are standardized where the loss
                and the output layer allow it.

        Raises:
            ValueError: If an option of the loss does not suit the data.
        """
        if data.target_scale is not None and supports_standardized_targets(loss) and has_affine_output(net):
            return scale_targets(loss, data)
        return loss, replace(data, target_scale=None)

    def choose_metrics(self, loss: Loss) -> tuple[Metric, ...]:
        """Choose the metrics of a fit that names none.

        Args:
            loss: The training loss.

        Returns:
            The metrics to report beside the loss.
        """
        return default_metrics(loss)

    def calibrate(self, loss: Loss, valid_rows: int, measure: Callable[[Metric], Any]) -> Loss:
        """Correct the predictions of a trained network on the validation rows.

        Args:
            loss: The trained model's loss, which converts network outputs to predictions.
            valid_rows: Number of validation rows, at least 1.
            measure: Computes a metric on the validation rows, on the workers. It gives None if they have no weight.

        Returns:
            The loss to save with the model. By default it is unchanged.
        """
        return loss

    def create_decoder(self, loss: Loss, data: DataInfo, shape: Shape) -> Decoder:
        """Create the object that turns a model's predictions into output columns.

        Args:
            loss: The model's loss.
            data: Description of the training data.
            shape: Shape of one row's prediction.

        Returns:
            The decoder of this model. By default it outputs the predicted values.
        """
        return ValueDecoder(shape, targets=name_targets(data.spec, shape))

    def predict_baseline(self, loss: Loss, data: DataInfo, y: Array, w: Array) -> Array:
        """Compute the trivial prediction that uses no features, which a useful model must beat.

        Args:
            loss: The model's loss.
            data: Description of the training data.
            y: Targets of N rows: class indices (N,) or values (N, ...).
            w: Sample weights (N,).

        Returns:
            One flat prediction for all rows, or an empty array if the task has no baseline. By default it is the
                weighted mean of the targets.
        """
        return np.asarray(np.average(y.reshape(len(y), -1), axis=0, weights=w))

    # The remaining hooks differ only among the built-in tasks, and are not part of the extension API.

    def make_fit_examples(self, rows: Any, spec: DataSpec) -> Any:
        """Make the examples of a fit, which may differ from those for evaluation."""
        return self.make_examples(rows, spec)

    @property
    def calibrates(self) -> bool:
        """Whether the task overrides `calibrate`."""
        return type(self).calibrate is not Task.calibrate

    @property
    def family(self) -> str:
        return "classification" if self.is_classification else "regression"

    def collects_tags(self, loss: Loss | None) -> bool:
        """Return whether a label column of string lists is read as tags, given the user's loss."""
        return False

    def count_classes(self, data: DataInfo) -> int:
        """Count the classes by which the default hyperparameters are chosen, or return 0 for regression."""
        return len(data.classes)

    def choose_metrics_for_data(self, data: DataInfo) -> tuple[Metric, ...]:
        """Return default metrics that depend on the labels and replace those of `choose_metrics`, if any."""
        return ()

    def adapt_metric(self, metric: Metric) -> Metric:
        """Return the metric that computes a requested one for this task, or raise ConfigError if there is none."""
        return metric

    def list_evaluation_metrics(self, metrics: tuple[Metric, ...], data: DataInfo) -> tuple[Metric, ...]:
        """Return the metrics of `evaluate`, given those of the fit."""
        return metrics

    def select_stored_metrics(self, metrics: tuple[Metric, ...]) -> tuple[Metric, ...]:
        """Return the metrics that a saved model lists."""
        return metrics if self.stores_metrics else ()

    def restore_metrics(self, stored: tuple[Metric, ...], loss: Loss) -> tuple[Metric, ...]:
        """Return the metrics of a saved model that lists the result of `select_stored_metrics`."""
        return stored if self.stores_metrics else self.choose_metrics(loss)

    def count_leak_candidates(self, columns: Sized) -> int:
        """Count the feature `columns` that could leak the label. None can if the features are the targets."""
        return 0 if self.copies_features else len(columns)

    def find_mask_shape(self, spec: DataSpec, features: Shape, label: Shape) -> Shape | None:
        """Return the (H, W) of the segmentation masks, or None if the labels are not masks.

        `features` and `label` are the shapes of one row's feature and label.
        """
        return None

    def adopt_mask_loss(self, loss: GraphLoss, spec: DataSpec, *, gives_probabilities: bool) -> Loss:
        """Adapt an imported PyTorch loss that takes whole segmentation masks, such as a Dice loss, to this task.

        Raise ConfigError if the loss does not suit the task.
        """
        return loss

    def name_prompts(self, data: DataInfo) -> dict[str, str]:
        """Return the prompts that a fine-tuned encoder exports besides its own, by name."""
        return {}

    def compute_initial_bias(self, data: DataInfo) -> Array | None:
        """Return the initial bias (outputs,) of a new network's output layer, or None to keep the layer's own."""
        return None

    def compute_prior_outputs(self, loss: Loss, out_shape: Shape, data: DataInfo) -> Array | None:
        """Return the constant outputs (outputs,) that suit the training labels best, or None if they are unknown."""
        inner = unwrap_loss(loss)
        is_scaled = data.target_scale is not None or inner.from_logits
        if data._target_sample is None or not is_scaled or not isinstance(inner, ElementwiseLoss | Quantile):
            return None
        y = data._target_sample.reshape(-1, *data.target_shape)
        # These losses are sums of convex terms of single outputs, so each output bisects its own gradient.
        z = np.zeros(out_shape[-1])
        for step in MAX_PRIOR_OUTPUT * 0.5 ** np.arange(1, BISECTIONS):
            dz = loss(np.broadcast_to(z, (len(y), *out_shape)), y, None)[2]
            z -= step * np.sign(dz.reshape(-1, len(z)).sum(axis=0))
        return z

    def check_output_shape(self, loss: Loss, out_shape: Shape, data: DataInfo) -> None:
        """Raise ValueError unless a network with this output shape can predict the targets."""
        loss.check_shapes(out_shape, None, data.target_shape)

    def describe_declared_targets(self, classes: Sequence[Label], rows: int, is_synthetic: bool) -> dict[str, Any]:
        """Return the target fields of `DataInfo` that follow from `data.classes`, or {} if rows must be read."""
        return {"target_shape": (len(classes),)} if is_synthetic else {}

    def encode_targets(self, y: Array, data: DataInfo) -> tuple[Array, Array]:
        """Convert stored labels to loss targets. Return them, and a mask (N,) of the labels that occur in `data`.

        An unknown class gets the index `len(data.classes)`.
        """
        return y.astype(data.spec.dtype), np.ones(len(y), bool)

    def merge_targets(self, datasets: Sequence[DataInfo]) -> DataInfo:
        """Return a `DataInfo` for comparing several models, given the `DataInfo` of each in `datasets`.

        The result is the first one, with targets that suit all models. Multi-label models are compared on the tags that
        they share.
        """
        first = datasets[0]
        if all(data.spec.tags == first.spec.tags for data in datasets):
            return first
        if not (tags := tuple(tag for tag in first.spec.tags if all(tag in data.spec.tags for data in datasets))):
            raise ConfigError(
                "multi-label models without a shared tag cannot be compared. Set data.tags to the production model's "
                "labels, or use a new registry.name."
            )
        return replace(first, spec=replace(first.spec, tags=tags))

    def scores_in_windows(self, net: Layer) -> bool:
        """Return whether rows that are too long for the network are divided instead of truncated.

        :meta private:
        """
        return False

    def divide_examples(self, examples: Any, data: DataInfo, out_shape: Shape) -> Any:
        """Divide the examples that are too long for a trained network, so that evaluation reads all their steps.

        :meta private:
        """
        return examples

    def divide_fit_examples(self, examples: Any, spec: DataSpec) -> Any:
        """Divide the training or validation examples that exceed a declared or stored input length.

        :meta private:
        """
        return examples

    def align_outputs(self, z: Array, own: DataInfo, merged: DataInfo) -> Array:
        """Rearrange a model's outputs (N, ...) for the targets from `merge_targets`."""
        if own.spec.tags == merged.spec.tags:
            return z
        return z[..., [own.spec.tags.index(tag) for tag in merged.spec.tags]]  # an ensemble has an axis of members

    def align_loss(self, loss: Loss, merged: DataInfo) -> Loss:
        """Return the loss that reads the result of `align_outputs`.

        :meta private:
        """
        return loss

    def build_averaging_layers(self, loss: Loss) -> tuple[Layer, ...]:
        """Build layers that reduce the outputs (members, ...) of an ensemble to the outputs of its mean prediction."""
        return (Reduce("mean", (0,)),)

    def build_label_distance(self, y: Array) -> Callable[[Array], Array]:
        """Return a function from a neighbor index (N,) per row to the distance (N,) between their targets in `y`."""
        ranks = np.column_stack([rank_values(column) for column in y.reshape(len(y), -1).T])  # robust to outliers
        return lambda neighbors: np.square(ranks - ranks[neighbors]).sum(axis=1)

    def analyze_errors(self, predicted: Array, y: Array, data: DataInfo) -> ErrorAnalysis | None:
        """Compare predictions with stored labels for the report. Return None if there is nothing to show."""
        if math.prod(y.shape[1:]) != 1 or math.prod(predicted.shape[1:]) != 1:
            return None
        return analyze_residuals(predicted.reshape(-1).astype(np.float64), y.reshape(-1).astype(np.float64))


def rank_values(values: Array) -> Array:
    """Return the rank of each value. Equal values get their mean rank."""
    ordered = np.sort(values)
    return (np.searchsorted(ordered, values, "left") + np.searchsorted(ordered, values, "right")) / 2
