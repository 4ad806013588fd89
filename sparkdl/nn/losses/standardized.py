"""Regression in units in which networks learn well, with figures and predictions in those of the data."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.batch_ensemble import MemberDense, MemberMean
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.conv1d import Conv1D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.shape import Flatten, Permute, Reshape
from sparkdl.nn.losses.basic import ElementwiseLoss, Loss, weighted_sums

__all__ = ["Standardized", "gives_any_value", "plain_loss", "standardized"]


@dataclass(frozen=True)
class Standardized(Loss):
    """A loss for a net that gives standardised values: outputs z stand for the predictions mean + std z.

    loss_n = sum_j loss(mean_j + std_j z_nj, y_nj) / unit_j,    unit_j = loss(std_j, 0) / loss(1, 0)

    So the loss is the given one, and its gradient has the size that it has for targets of mean 0 and deviation 1.
    Figures are multiplied by `unit`, the mean of unit_j, and are again in the units of the data. Of several entries
    each counts alike, whatever its own unit. Predictions are float64: float32 may not tell large ones apart.
    """

    target = "values"
    of_errors = True

    loss: Loss
    mean: Sequence[float]
    std: Sequence[float]

    def __post_init__(self) -> None:
        mean, std = tuple(map(float, self.mean)), tuple(map(float, self.std))
        if not (isinstance(self.loss, ElementwiseLoss) and self.loss.of_errors):
            raise InvalidValueError(f"Standardized takes a loss of errors z - y, such as MSE; got {self.loss}.")
        if len(mean) != len(std) or not mean or not all(map(math.isfinite, mean + std)) or min(std) <= 0:
            raise InvalidValueError(
                f"Standardized takes as many finite means as deviations above 0; got {mean} and {std}."
            )
        object.__setattr__(self, "mean", mean)
        object.__setattr__(self, "std", std)
        object.__setattr__(self, "unit", float(self._units.mean()))

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check(z.shape[1:], target_shape=y.shape[1:])
        if len(y) != len(z):
            raise InvalidValueError(f"Standardized takes a target for each of the {len(z)} rows; got {len(y)}.")
        mean, std = self._arrays(z.shape[1:])
        errors = std * z + (mean - y.reshape(z.shape))  # float64: what is left of large numbers is exact
        loss, d = self._terms(errors)
        units = self._units.reshape(z.shape[1:])
        return weighted_sums(loss / units, (d * (std / units)).astype(z.dtype), w)

    def link(self, z: Array) -> Array:
        mean, std = self._arrays(z.shape[1:])
        return np.asarray(std * z + mean)

    def check(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if math.prod(out_shape) != len(self.std):
            raise InvalidValueError(
                f"Standardized has {len(self.std)} deviations; the net gives {tuple(out_shape)} a row."
            )
        try:
            self.loss.check(out_shape, classes, target_shape)
        except ValueError as e:
            raise InvalidValueError(f"Standardized: {e}") from e

    @cached_property
    def _units(self) -> Array:
        """By how much a deviation costs more than 1 (entries,)."""
        deviation, one = self._terms(np.array([self.std, np.ones(len(self.std))]))[0]
        return np.where((deviation > 0) & (one > 0), deviation / np.where(one > 0, one, 1.0), 1.0)

    def _terms(self, errors: Array) -> tuple[Array, Array]:
        """The loss of each error, and its derivative."""
        assert isinstance(self.loss, ElementwiseLoss)
        return self.loss.terms(errors, np.zeros_like(errors))

    def _arrays(self, shape: Shape) -> tuple[Array, Array]:
        """Means and deviations in the shape of one row's outputs, float64."""
        return np.array(self.mean).reshape(shape), np.array(self.std).reshape(shape)


def standardized(loss: Loss, mean: Sequence[float], std: Sequence[float]) -> Loss:
    """The loss for a net with standardised outputs; of an ensemble, for each of its members."""
    if isinstance(loss, MemberMean):
        return replace(loss, loss=standardized(loss.loss, mean, std))
    return Standardized(loss, mean, std)


def plain_loss(loss: Loss) -> Loss:
    """The loss as a user names it, without members and standardised outputs."""
    while isinstance(loss, MemberMean | Standardized):
        loss = loss.loss
    return loss


def gives_any_value(net: Layer) -> bool:
    """Whether a net can also give its outputs on another scale, as a last Dense layer can by other weights and biases.

    After a ReLU, or without biases, another scale would make it a net for other functions.
    """
    if isinstance(net, Sequential):
        rest = [layer for layer in net.layers if not isinstance(layer, Flatten | Reshape | Permute | Dropout)]
        return bool(rest) and gives_any_value(rest[-1])
    if isinstance(net, Graph):
        return len(net.outputs) == 1 and _node_gives_any(net, net.outputs[0])
    return isinstance(net, MemberDense) or (isinstance(net, Dense | Conv1D | Conv2D) and net.bias)


def _node_gives_any(graph: Graph, name: str) -> bool:
    node = next((node for node in graph.nodes if node.name == name), None)
    if node is None or node.shares is not None:
        return False
    if node.layer is not None:
        return gives_any_value(node.layer)
    return node.merge in ("add", "subtract") and any(_node_gives_any(graph, each) for each in node.inputs)
