"""Losses: sums over a batch and their gradient, to be divided by the summed weight only after a reduction."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np
from typing_extensions import Self

from sparkdl._typing import Array, Label, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layer import check_complete
from sparkdl.nn.losses.class_weights import BALANCED, ClassWeights, check_weights, weigh_classes
from sparkdl.ops.activation import sigmoid
from sparkdl.ops.softmax import cross_entropy, softmax

__all__ = [
    "MAE",
    "MSE",
    "BinaryCrossEntropy",
    "ElementwiseLoss",
    "Huber",
    "Loss",
    "SoftmaxCrossEntropy",
    "check_classes",
    "kept_labels",
    "row_weights",
    "weighted_sums",
]


class Loss(ABC):
    """What training minimises: loss_sum / weight_sum. Subclasses are frozen dataclasses and are final.

    `target` says what y holds: class indices 0..K-1, or values. `from_logits` tells that the loss applies its own
    link, so that the net must not end in a softmax or sigmoid. Where predictions are not to be held against y entry by
    entry, `comparable` is False, and no metric goes with the loss. `of_errors` tells that it is a function of z - y and
    that predictions are z itself. A figure of the loss is `unit` times loss_sum / weight_sum (see `Standardized`).
    """

    target: ClassVar[Literal["classes", "values"]]
    from_logits: ClassVar[bool] = False
    comparable: ClassVar[bool] = True
    of_errors: ClassVar[bool] = False
    unit: float = 1.0

    if not TYPE_CHECKING:  # which knows the arguments from the subclass

        def __new__(cls, *_: Any, **__: Any) -> Self:
            """Errors: TypeError naming what a class of one's own still lacks."""
            check_complete(cls, Loss, ("target",))
            return super().__new__(cls)

    @abstractmethod
    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        """z (N, ...) outputs, y targets, w (N,) sample weights or None for ones -> (loss_sum, weight_sum, dz).

        The sums are float64; dz (N, ...) is the gradient of loss_sum, in z's dtype. No rows: (0, 0, empty).
        """

    @abstractmethod
    def link(self, z: Array) -> Array:
        """Outputs z (N, ...) -> predictions: probabilities for classes, values otherwise."""

    def predicted(self, out_shape: Shape) -> Shape:
        """Shape of one prediction, for a net's `out_shape`."""
        return out_shape

    @abstractmethod
    def check(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        """Raise ValueError where a net's `out_shape`, the number of classes or one target's shape do not fit."""

    def for_classes(self, classes: Sequence[Label], counts: Sequence[int] | None = None) -> Loss:
        """The loss for these labels, in the order of their indices, and the rows that each has, if known.

        A loss whose options name labels resolves them here. Errors: ValueError where they are not those of the data.
        """
        return self


@dataclass(frozen=True)
class SoftmaxCrossEntropy(Loss):
    """Cross-entropy of softmax(z) against classes. z (N, K) logits, y (N,) integers in 0..K-1.

        loss_n   = w_n [(1 - e) c_y (-log p_y) + e / K sum_k c_k (-log p_k)],   p = softmax(z_n)
        weight_n = w_n c_y

    with class weights c and e = `label_smoothing`. A row whose label is `ignore_index` counts as absent, and `fit`
    leaves it out of the data. This is PyTorch's definition, smoothing with class weights included: the uniform part is
    weighted by each class's own weight, and the divisor by the label's.

    `class_weights`, ones by default, are in the order of the classes, or name the labels as they stand in the data:
    {"spam": 5.0, "ham": 1.0}; where there are no labels, the indices. "balanced" gives each class the same weight in
    all, c_k = n / (K n_k) for n_k of n rows. `for_classes` makes numbers of both, as `fit` does.
    """

    target = "classes"
    from_logits = True

    ignore_index: int | None = None
    class_weights: ClassWeights | None = None
    label_smoothing: float = 0.0

    def __post_init__(self) -> None:
        if not 0 <= self.label_smoothing <= 1:
            raise InvalidValueError(
                f"SoftmaxCrossEntropy(label_smoothing={self.label_smoothing}): the share of the uniform distribution "
                f"must lie in [0, 1]."
            )
        object.__setattr__(self, "class_weights", check_weights("SoftmaxCrossEntropy", self.class_weights))

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check(z.shape[1:], target_shape=y.shape[1:])
        kept = kept_labels("SoftmaxCrossEntropy", y, len(z), z.shape[1], self.ignore_index)
        w = row_weights(w, len(z))
        if kept.all():
            return self._sums(z, y, w)
        dz = np.zeros_like(z)
        loss, weight, dz[kept] = self._sums(z[kept], y[kept], w[kept])
        return loss, weight, dz

    def link(self, z: Array) -> Array:
        return softmax(z)

    def check(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        check_classes("SoftmaxCrossEntropy", out_shape, classes, target_shape)
        if self.class_weights not in (None, BALANCED) and len(self.class_weights) != out_shape[0]:
            raise InvalidValueError(
                f"SoftmaxCrossEntropy has {len(self.class_weights)} class_weights for {out_shape[0]} outputs; "
                f"give one for each class."
            )

    def for_classes(self, classes: Sequence[Label], counts: Sequence[int] | None = None) -> Loss:
        loss = replace(self, ignore_index=None)  # a label; rows that have it are not among the data
        if self.class_weights is None:
            return loss
        weights = weigh_classes("SoftmaxCrossEntropy", self.class_weights, classes, counts)
        return replace(loss, class_weights=weights)

    def costs(self, classes: int) -> Array:
        """The weight c_k of each of so many classes (K,)."""
        if self.class_weights is None:
            return np.ones(classes)
        return np.array(weigh_classes("SoftmaxCrossEntropy", self.class_weights, range(classes), None))

    def _sums(self, z: Array, y: Array, w: Array) -> tuple[float, float, Array]:
        # Both parts are one cross-entropy against q_nk = w_n [(1 - e) c_y 1(k = y) + e / K c_k].
        classes, smooth, c = z.shape[1], self.label_smoothing, self.costs(z.shape[1])
        weight = w * c[y]
        uniform = c * (smooth / classes) if smooth else None
        loss, dz = cross_entropy(z, y, (1 - smooth) * weight, w, uniform)
        return loss, float(weight.sum()), dz


class ElementwiseLoss(Loss):
    """A loss that is a sum over the entries of z and y, of the same shape (N, ...); y (N,) serves for z (N, 1).

    weight_sum counts entries: the mean over rows of K outputs is the mean over all N K entries, as PyTorch has it.
    """

    target = "values"

    @abstractmethod
    def terms(self, z: Array, y: Array) -> tuple[Array, Array]:
        """Each entry's loss, and its derivative by z. All of one shape and dtype."""

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check(z.shape[1:], target_shape=y.shape[1:])
        if len(y) != len(z):
            raise InvalidValueError(
                f"{type(self).__name__} needs one target for each row; got {len(y)} for {len(z)} rows."
            )
        return weighted_sums(*self.terms(z, y.astype(z.dtype, copy=False).reshape(z.shape)), w)

    def check(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if target_shape is None or tuple(target_shape) == tuple(out_shape):
            return
        if tuple(target_shape) == () and tuple(out_shape) == (1,):
            return
        end = f" End it in Dense({math.prod(target_shape)})." if len(target_shape) < 2 else ""
        raise InvalidValueError(
            f"{type(self).__name__} compares outputs and targets entry by entry; the net gives {tuple(out_shape)} a "
            f"row, the target has {tuple(target_shape)}.{end}"
        )


@dataclass(frozen=True)
class BinaryCrossEntropy(ElementwiseLoss):
    """Cross-entropy of p = sigmoid(z) against y in [0, 1]: -y log p - (1 - y) log(1 - p). z (N, K) logits, K labels.

    Computed from the logits as max(z, 0) - z y + log(1 + e^-|z|), exact where p rounds to 0 or 1. y (N, K), or (N,)
    for K = 1; a target outside [0, 1] raises.
    """

    from_logits = True

    def terms(self, z: Array, y: Array) -> tuple[Array, Array]:
        bad = np.flatnonzero(~((y >= 0) & (y <= 1)))  # also finds NaN
        if bad.size:
            raise InvalidValueError(
                f"BinaryCrossEntropy takes targets in [0, 1]; got {y.flat[bad[0]]}, and {bad.size} such in the batch. "
                f"For more than two classes use SoftmaxCrossEntropy."
            )
        return np.maximum(z, 0) - z * y + np.log1p(np.exp(-np.abs(z))), sigmoid(z) - y

    def link(self, z: Array) -> Array:
        return sigmoid(z)


@dataclass(frozen=True)
class MSE(ElementwiseLoss):
    """Squared error (z - y)^2; no factor 1/2. z, y (N, ...)."""

    of_errors = True

    def terms(self, z: Array, y: Array) -> tuple[Array, Array]:
        r = z - y
        return r * r, 2 * r

    def link(self, z: Array) -> Array:
        return z


@dataclass(frozen=True)
class MAE(ElementwiseLoss):
    """Absolute error |z - y|; its derivative at 0 is 0. z, y (N, ...)."""

    of_errors = True

    def terms(self, z: Array, y: Array) -> tuple[Array, Array]:
        r = z - y
        return np.abs(r), np.sign(r)

    def link(self, z: Array) -> Array:
        return z


@dataclass(frozen=True)
class Huber(ElementwiseLoss):
    """r^2 / 2 for |r| <= delta, delta (|r| - delta / 2) beyond; r = z - y (Huber 1964). z, y (N, ...)."""

    of_errors = True

    delta: float = 1.0

    def __post_init__(self) -> None:
        if not 0 < self.delta < math.inf:
            raise InvalidValueError(f"Huber(delta={self.delta}): delta must be finite and above 0.")

    def terms(self, z: Array, y: Array) -> tuple[Array, Array]:
        r = z - y
        c = np.clip(r, -self.delta, self.delta)
        return c * (r - c / 2), c

    def link(self, z: Array) -> Array:
        return z


def weighted_sums(loss: Array, dz: Array, w: Array | None) -> tuple[float, float, Array]:
    """What an `ElementwiseLoss` returns, from each entry's loss and derivative (N, ...) and weights w (N,) or None."""
    entries = math.prod(loss.shape[1:])
    if w is None:
        return float(loss.sum(dtype=np.float64)), float(loss.size), dz
    w = row_weights(w, len(loss))
    rows = loss.reshape(len(loss), entries).sum(axis=1, dtype=np.float64)
    return float(w @ rows), float(w.sum()) * entries, dz * w.astype(dz.dtype).reshape(-1, *[1] * (dz.ndim - 1))


def row_weights(w: Array | None, rows: int) -> Array:
    """Sample weights (N,) in float64; ones for None."""
    if w is None:
        return np.ones(rows)
    if w.shape != (rows,):
        raise InvalidValueError(f"Sample weights must have shape ({rows},), one for each row; got {w.shape}.")
    return w.astype(np.float64, copy=False)


def check_classes(loss: str, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
    """Raise ValueError unless outputs are scores of K classes, as many as there are, and targets are class indices."""
    expected = "K >= 2" if classes is None else f"K = {classes}, the number of classes"
    if len(out_shape) != 1 or out_shape[0] < 2 or (classes is not None and out_shape[0] != classes):
        first = "Flatten first, or pool, and end" if len(out_shape) > 1 else "End"
        raise InvalidValueError(
            f"{loss} needs outputs of shape (K,) with {expected}; the net gives {tuple(out_shape)}. "
            f"{first} it in Dense({classes or 'K'})."
        )
    if target_shape:
        raise InvalidValueError(
            f"{loss} takes one class index for each row, y (N,); got (N, "
            f"{', '.join(map(str, target_shape))}). Take the argmax of one-hot targets, or drop axes of length 1."
        )


def kept_labels(loss: str, y: Array, rows: int, classes: int, ignore_index: int | None = None) -> Array:
    """Mask (N,) of the rows that count. Raises ValueError where a label is neither a class nor `ignore_index`."""
    if y.shape != (rows,) or not np.issubdtype(y.dtype, np.integer):
        raise InvalidValueError(f"{loss} needs integer labels y ({rows},); got {y.dtype} of shape {y.shape}.")
    kept = np.ones(rows, bool) if ignore_index is None else y != ignore_index
    bad = np.flatnonzero(kept & ((y < 0) | (y >= classes)))
    if bad.size:
        ignored = "" if ignore_index is None else f" or ignore_index = {ignore_index}"
        raise InvalidValueError(
            f"Labels must be classes 0..{classes - 1}{ignored}; row {bad[0]} has {y[bad[0]]} "
            f"({bad.size} of {rows} rows are out of range). Map the labels, or widen the net's output."
        )
    return kept
