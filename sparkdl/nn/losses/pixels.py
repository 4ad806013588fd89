"""The loss of semantic segmentation: a classification loss at every pixel."""

from __future__ import annotations

import math
from dataclasses import KW_ONLY, dataclass, field

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.basic import Loss, SoftmaxCrossEntropy, check_target_count, resolve_sample_weights


@dataclass(frozen=True)
class PerPixel(Loss):
    """Applies a classification loss to every pixel, and averages over the labeled pixels of a minibatch.

    A fit on masks wraps its loss in this one. Metrics then count pixels instead of rows.

    Shapes: logits and predictions (N, H, W, K); targets (N, H, W), integers in [0, K), or negative to be ignored.

    Args:
        loss: The loss of one pixel's logits (K,).
        channels_first: Whether the logits are (N, K, H, W), as in PyTorch. Predictions keep their shape.
    """

    target = "classes"
    from_logits = True

    loss: Loss = field(default_factory=SoftmaxCrossEntropy)
    _: KW_ONLY
    channels_first: bool = False

    def __post_init__(self) -> None:
        if self.loss.target != "classes":
            raise InvalidValueError(f"PerPixel needs a loss of classes; got {self.loss}. Use that loss directly.")

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        check_target_count("PerPixel", z, y)
        loss, weight, labeled = self.loss(*self.select_pixels(z, y, w))
        return loss, weight, self.restore_pixels(labeled, y)

    def select_pixels(self, z: Array, y: Array, w: Array | None) -> tuple[Array, Array, Array]:
        """Return the logits (M, K), classes and weights of the labeled pixels. They share their row's weight."""
        index = np.flatnonzero(y >= 0)
        pixels = math.prod(y.shape[1:])
        weights = np.repeat(resolve_sample_weights(w, len(y)) / pixels, pixels)
        return self._flatten(z).take(index, axis=0), y.take(index), weights.take(index)

    def restore_pixels(self, labeled: Array, y: Array) -> Array:
        """Convert gradients (M, K) of the labeled pixels to the shape of the logits. The other pixels get zeros."""
        dz = np.zeros((y.size, labeled.shape[1]), labeled.dtype)
        dz[np.flatnonzero(y >= 0)] = labeled
        dz = dz.reshape(*y.shape, labeled.shape[1])
        return np.moveaxis(dz, 3, 1) if self.channels_first else dz

    def to_predictions(self, z: Array) -> Array:
        return self.loss.to_predictions(self._flatten(z)).reshape(len(z), *self.infer_prediction_shape(z.shape[1:]))

    def infer_prediction_shape(self, out_shape: Shape) -> Shape:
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
        self.loss.check_shapes(shape[2:], classes)

    def _flatten(self, z: Array) -> Array:
        z = np.moveaxis(z, 1, 3) if self.channels_first else z
        return z.reshape(-1, z.shape[3])
