"""Regression on standardized targets, with metrics and predictions in the original units."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.bags import get_first_bag
from sparkdl.nn.containers.graph import Graph, flatten_samples
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.batch_ensemble import MemberDense, MemberMean
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.conv1d import Conv1D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.embedding_bag import EmbeddingBag
from sparkdl.nn.layers.parameter import Parameter
from sparkdl.nn.layers.shape import Flatten, Permute, Reshape
from sparkdl.nn.losses.basic import ElementwiseLoss, Loss, apply_sample_weights
from sparkdl.nn.losses.regression import Quantile, TargetScalingLoss

MAX_ASINH = 80.0  # predictions are clipped to this magnitude before the transform is inverted


@dataclass(frozen=True)
class Standardized(Loss):
    """Wraps a regression loss so that the network learns standardized targets but predicts in the original units.

    The prediction is `mean + std * output`, in float64 to keep large values precise. Each target's loss is divided by
    `loss(std, 0) / loss(1, 0)`, which is the variance for MSE, so that all targets count equally. The reported loss
    is multiplied by the mean of these divisors to restore the data's units. `fit` adds this wrapper when
    `standardize_target` is on.

    Args:
        loss: A loss of the residual `prediction - target`: MSE, MAE or Huber.
        mean: Mean of each target.
        std: Standard deviation of each target.
    """

    of_errors = True

    loss: Loss
    mean: Sequence[float]
    std: Sequence[float]

    def __post_init__(self) -> None:
        mean, std = tuple(map(float, self.mean)), tuple(map(float, self.std))
        if not (isinstance(self.loss, ElementwiseLoss) and self.loss.of_errors):
            raise InvalidValueError(
                "Standardized needs a regression loss that depends only on prediction - target, such as MSE; "
                f"got {self.loss}."
            )
        if len(mean) != len(std) or not mean or not all(map(math.isfinite, mean + std)) or min(std) <= 0:
            raise InvalidValueError(
                f"Standardized needs one finite mean and one positive std per target; got {mean} and {std}."
            )
        object.__setattr__(self, "mean", mean)
        object.__setattr__(self, "std", std)
        object.__setattr__(self, "unit", float(self.factors_to_original_units.mean()))

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        if len(y) != len(z):
            raise InvalidValueError(f"Standardized takes a target for each of the {len(z)} rows; got {len(y)}.")
        mean, std = self._reshape_mean_and_std(z.shape[1:])
        errors = std * z + (mean - y.reshape(z.shape))  # in float64, to avoid cancellation for large targets
        loss, d = self._compute_residual_losses(errors)
        units = self.factors_to_original_units.reshape(z.shape[1:])
        return apply_sample_weights(loss / units, (d * (std / units)).astype(z.dtype), w)

    def to_predictions(self, z: Array) -> Array:
        mean, std = self._reshape_mean_and_std(z.shape[1:])
        return np.asarray(std * z + mean)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if math.prod(out_shape) != len(self.std):
            raise InvalidValueError(
                f"Standardized has {len(self.std)} targets, but the net gives {tuple(out_shape)} per row. "
                "The network must have one output per target."
            )
        try:
            self.loss.check_shapes(out_shape, classes, target_shape)
        except ValueError as e:
            raise InvalidValueError(f"The network does not suit the loss inside Standardized: {e}") from e

    @cached_property
    def factors_to_original_units(self) -> Array:
        """Per-target factors that convert the loss from standardized units to the original units.

        Each factor is the loss at an error of one standard deviation, divided by the loss at an error of 1.

        :meta private:
        """
        deviation, one = self._compute_residual_losses(np.array([self.std, np.ones(len(self.std))]))[0]
        return np.where((deviation > 0) & (one > 0), deviation / np.where(one > 0, one, 1.0), 1.0)

    def _compute_residual_losses(self, errors: Array) -> tuple[Array, Array]:
        """Return the wrapped loss and its derivative for each prediction error (prediction minus target)."""
        assert isinstance(self.loss, ElementwiseLoss)
        return self.loss.compute_losses_and_grads(errors, np.zeros_like(errors))

    def _reshape_mean_and_std(self, shape: Shape) -> tuple[Array, Array]:
        """Return the means and standard deviations as float64 arrays of the given shape."""
        return np.array(self.mean).reshape(shape), np.array(self.std).reshape(shape)


@dataclass(frozen=True)
class AsinhScaled(Loss):
    """Wraps a regression loss so that the network learns `asinh((y - center) / width)` instead of the target y.

    The transform is linear near the center and logarithmic far from it, so one network resolves small and huge targets.
    It is monotonic, so medians and quantiles are unchanged. Predictions are in the original units, and the loss is in
    transformed units. `fit` adds this wrapper to `MAE` and `Quantile` if the targets span orders of magnitude.

    Args:
        loss: The loss of the transformed targets.
        center: Center of each target.
        width: Width of the linear range of each target.
    """

    loss: Loss
    center: Sequence[float]
    width: Sequence[float]

    def __post_init__(self) -> None:
        center = tuple(map(float, self.center))
        width = tuple(map(float, self.width))
        if len(center) != len(width) or not center or not all(map(math.isfinite, center + width)) or min(width) <= 0:
            raise InvalidValueError(
                f"AsinhScaled needs one finite center and one positive width per target; got {center} and {width}."
            )
        object.__setattr__(self, "center", center)
        object.__setattr__(self, "width", width)
        object.__setattr__(self, "unit", self.loss.unit)

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        if len(y) != len(z):
            raise InvalidValueError(f"AsinhScaled takes a target for each of the {len(z)} rows; got {len(y)}.")
        return self.loss(z, self._transform(y), w)

    def to_predictions(self, z: Array) -> Array:
        t = self.loss.to_predictions(z).astype(np.float64).clip(-MAX_ASINH, MAX_ASINH)
        return np.asarray(np.sinh(flatten_samples(t)) * self.width + self.center).reshape(t.shape)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        try:
            self.loss.check_shapes(out_shape, classes, target_shape)
        except ValueError as e:
            raise InvalidValueError(f"The network does not suit the loss inside AsinhScaled: {e}") from e
        if len(self.width) not in (1, math.prod(out_shape)):
            raise InvalidValueError(
                f"AsinhScaled has {len(self.width)} targets, but the net gives {tuple(out_shape)} per row. "
                "The network must have one output per target."
            )

    def _transform(self, y: Array) -> Array:
        return np.asarray(np.arcsinh((flatten_samples(y) - np.array(self.center)) / self.width)).reshape(y.shape)


def replace_innermost_loss(loss: Loss, inner: Loss) -> Loss:
    """Return `loss` with `inner` in place of what `unwrap_loss` returns."""
    if isinstance(loss, MemberMean | Standardized | AsinhScaled):
        return replace(loss, loss=replace_innermost_loss(loss.loss, inner))
    return inner


def adapt_to_target_scale(loss: Loss, mean: Sequence[float], std: Sequence[float]) -> Loss:
    """Adapt a loss to the scale of its targets, usually by wrapping it in `Standardized`.

    Args:
        loss: A regression loss.
        mean: Mean of each target.
        std: Standard deviation of each target.

    Returns:
        A new loss. A loss that scales its own targets, such as `Quantile`, is rescaled instead of wrapped.
    """
    if isinstance(loss, MemberMean):
        return replace(loss, loss=adapt_to_target_scale(loss.loss, mean, std))
    return loss.with_target_scale(mean, std) if isinstance(loss, TargetScalingLoss) else Standardized(loss, mean, std)


def supports_standardized_targets(loss: Loss) -> bool:
    """Return whether a loss supports training on standardized regression targets."""
    return loss.of_errors or isinstance(unwrap_loss(loss), TargetScalingLoss)


def count_required_outputs(loss: Loss, target_shape: Shape) -> int:
    """Return the number of network outputs that a loss needs for real-valued targets of this shape."""
    inner = unwrap_loss(loss)
    return len(inner.levels) if isinstance(inner, Quantile) else math.prod(target_shape)


def unwrap_loss(loss: Loss) -> Loss:
    """Return a loss without its wrappers for ensembles (`MemberMean`) and target scaling.

    Args:
        loss: Any loss, with or without wrappers.

    Returns:
        The innermost loss, such as `MSE`.
    """
    while isinstance(loss, MemberMean | Standardized | AsinhScaled):
        loss = loss.loss
    return loss


def has_affine_output(net: Layer) -> bool:
    """Return whether a network ends in a linear layer with a bias, so its targets can be standardized.

    After a ReLU or without a bias, rescaling the targets would change which functions the network can represent.

    Args:
        net: The network whose last layer is inspected.

    Returns:
        True if the last layer can learn any scale and shift of the targets.
    """
    net = get_first_bag(net)
    if isinstance(net, Sequential):
        rest = [layer for layer in net.layers if not isinstance(layer, Flatten | Reshape | Permute | Dropout)]
        return bool(rest) and has_affine_output(rest[-1])
    if isinstance(net, Graph):
        return len(net.outputs) == 1 and _node_has_affine_output(net, net.outputs[0])
    return isinstance(net, MemberDense) or (isinstance(net, Dense | Conv1D | Conv2D) and net.bias)


def _node_has_affine_output(graph: Graph, name: str) -> bool:
    node = next((node for node in graph.nodes if node.name == name), None)
    if node is None or node.shares is not None:
        return False
    if node.layer is not None:
        return has_affine_output(node.layer)
    terms = {type(each.layer) for each in graph.nodes if each.name in node.inputs}
    if node.merge == "add" and terms == {EmbeddingBag, Parameter}:  # a dense layer on a sparse vector
        return True
    return node.merge in ("add", "subtract") and any(_node_has_affine_output(graph, each) for each in node.inputs)
