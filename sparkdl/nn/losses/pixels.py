"""Losses with one class per position: at every pixel of an image, or at every step of a sequence."""

from __future__ import annotations

import math
from abc import abstractmethod
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, cast

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.basic import Loss, SoftmaxCrossEntropy, check_target_count, resolve_sample_weights
from sparkdl.nn.losses.graph import GraphLoss
from sparkdl.nn.operators.packing import split_outputs


@dataclass(frozen=True)
class PerPosition(Loss):
    """Base class of the losses that apply `loss` to every position with a label, and average over those positions."""

    target = "classes"
    from_logits = True

    loss: Loss = field(default_factory=SoftmaxCrossEntropy)

    def __post_init__(self) -> None:
        if self.loss.target != "classes":
            raise InvalidValueError(
                f"{type(self).__name__} needs a loss of classes; got {self.loss}. Use that loss directly."
            )

    @abstractmethod
    def select_labeled(self, z: Array, y: Array, w: Array | None) -> tuple[Array, Array, Array]:
        """Return the logits (M, K) and classes of the labeled positions, each with the weight of its row."""

    def to_predictions(self, z: Array) -> Array:
        logits = self._put_classes_last(z)
        return self.loss.to_predictions(logits.reshape(-1, logits.shape[-1])).reshape(logits.shape)

    def _put_classes_last(self, z: Array) -> Array:
        return z


@dataclass(frozen=True)
class PerPixel(PerPosition):
    """Applies a classification loss to every pixel, and averages over the labeled pixels of a minibatch.

    A fit on masks wraps its loss in this one. Metrics then count pixels instead of rows.

    Shapes: logits and predictions (N, H, W, K); targets (N, H, W), integers in [0, K), or negative to be ignored.

    Args:
        loss: The loss of one pixel's logits (K,). A `GraphLoss` whose targets are masks, such as an imported Dice
            loss, gets whole images instead. With it, one channel stands for two classes.
        channels_first: Whether the logits are (N, K, H, W), as in PyTorch. Predictions keep their shape.
    """

    _: KW_ONLY
    channels_first: bool = False

    @property
    def takes_masks(self) -> bool:
        """Whether `loss` compares whole images with whole masks.

        :meta private:
        """
        return isinstance(self.loss, GraphLoss) and len(self.loss.target_shape) > 1

    @property
    def _outputs(self) -> Any:
        """The network outputs that a whole-mask loss takes as inputs. The first one holds the class scores."""
        return cast(GraphLoss, self.loss).operator_graph.inputs[:-1]

    def fill_unlabeled(self, y: Array) -> Array:
        """Replace negative (unlabeled) mask pixels with the loss's `ignore_index`, or with class 0 if it has none.

        :meta private:
        """
        return np.where(y < 0, cast(GraphLoss, self.loss).ignore_index or 0, y)

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        check_target_count("PerPixel", z, y)
        if self.takes_masks:
            loss, weight, dz = self.loss(z, self.fill_unlabeled(y), w)
            channels = math.prod(self._outputs[0].shape[:-2])
            is_labeled = np.tile(y >= 0, (1, channels, 1)).reshape(len(y), channels * math.prod(y.shape[1:]))
            flat = dz.reshape(len(z), math.prod(z.shape[1:])).copy()
            flat[:, : is_labeled.shape[1]] *= is_labeled
            return loss, weight, flat.reshape(z.shape)
        loss, weight, labeled = self.loss(*self.select_pixels(z, y, w))
        return loss, weight, self.restore_pixels(labeled, y)

    def select_labeled(self, z: Array, y: Array, w: Array | None) -> tuple[Array, Array, Array]:
        return self.select_pixels(z, y, resolve_sample_weights(w, len(y)) * math.prod(y.shape[1:]))

    def select_pixels(self, z: Array, y: Array, w: Array | None) -> tuple[Array, Array, Array]:
        """Return the logits (M, K), classes and weights of the labeled pixels. They share their row's weight."""
        index = np.flatnonzero(y >= 0)
        pixels = math.prod(y.shape[1:])
        weights = np.repeat(resolve_sample_weights(w, len(y)) / pixels, pixels)
        logits = self._put_classes_last(z)
        return logits.reshape(-1, logits.shape[3]).take(index, axis=0), y.take(index), weights.take(index)

    def restore_pixels(self, labeled: Array, y: Array) -> Array:
        """Convert gradients (M, K) of the labeled pixels to the shape of the logits. The other pixels get zeros."""
        dz = np.zeros((y.size, labeled.shape[1]), labeled.dtype)
        dz[np.flatnonzero(y >= 0)] = labeled
        dz = dz.reshape(*y.shape, labeled.shape[1])
        return np.moveaxis(dz, 3, 1) if self.channels_first else dz

    def infer_prediction_shape(self, out_shape: Shape) -> Shape:
        if self.takes_masks:
            shape = self._outputs[0].shape
            return (*shape[-2:], max(2, math.prod(shape[:-2])))
        return (*out_shape[1:], out_shape[0]) if self.channels_first else out_shape

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        shape = tuple(self.infer_prediction_shape(out_shape))
        expected = (*(shape[:2] if target_shape is None else target_shape), classes or shape[-1])
        if len(shape) != 3 or shape != expected:
            remedy = 'Use the network "unet", or keep the resolution and end in Conv2D(classes, 1).'
            if len(shape) == 3 and shape[:2] == expected[:2]:
                remedy = "Change the last layer, or set data.unlabelled if a value marks unlabeled pixels."
            elif len(shape) == 3:
                remedy = (
                    "Keep the resolution, and give sparkdl's layers images (height, width, channels). Masks of another "
                    "size than their images need image files and data.resize."
                )
            needed = (expected[-1], *expected[:-1]) if self.channels_first else expected
            raise InvalidValueError(
                f"PerPixel needs one output per pixel and class, {needed}; the net gives {tuple(out_shape)}. {remedy}"
            )
        if not self.takes_masks:
            self.loss.check_shapes(shape[2:], classes)

    def _put_classes_last(self, z: Array) -> Array:
        if self.takes_masks:
            shape = self._outputs[0].shape
            z = split_outputs(self._outputs, z)[0].reshape(len(z), math.prod(shape[:-2]), *shape[-2:])
            if z.shape[1] == 1:  # the link turns the two into 1 - p and p
                z = np.concatenate([1 - z if cast(GraphLoss, self.loss).link == "identity" else -z, z], axis=1)
        return np.moveaxis(z, 1, 3) if self.channels_first else z


@dataclass(frozen=True)
class PerStep(PerPosition):
    """Applies a classification loss to every word or time step, and averages over the labeled steps of a minibatch.

    A fit on lists of classes wraps its loss in this one. Metrics then count steps instead of rows.

    Shapes: logits and predictions (N, T, K); targets (N, S), integers in [0, K), or negative to be ignored. Steps
    beyond the shorter of T and S are ignored.

    Args:
        loss: The loss of one step's logits (K,).
        tags: The name of each class, from which `EntityF1` reads the entities.
    """

    _: KW_ONLY
    tags: tuple[str, ...] = ()

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        check_target_count("PerStep", z, y)
        loss, weight, labeled = self.loss(*self.select_labeled(z, y, w))
        dz = np.zeros_like(z)
        dz[self.find_labeled(z, y)] = labeled
        return loss, weight, dz

    def select_labeled(self, z: Array, y: Array, w: Array | None) -> tuple[Array, Array, Array]:
        rows, steps = self.find_labeled(z, y)
        return z[rows, steps], y[rows, steps], resolve_sample_weights(w, len(y))[rows]

    def find_labeled(self, z: Array, y: Array) -> tuple[Array, ...]:
        """Return the row (M,) and the step (M,) of each label that has logits."""
        return np.nonzero(y[:, : z.shape[1]] >= 0)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if len(out_shape) != 2 or out_shape[1] != (classes or out_shape[1]):
            raise InvalidValueError(
                f"One class per step needs outputs (steps, {classes or 'classes'}); the net gives {tuple(out_shape)}. "
                "Use lstm_classifier or a pretrained model, or end in a Dense layer after return_sequences=True."
            )
        if target_shape is not None and len(target_shape) != 1:
            raise InvalidValueError(f"PerStep needs one list of classes per row; got the shape {tuple(target_shape)}.")
        self.loss.check_shapes(out_shape[1:], classes)
