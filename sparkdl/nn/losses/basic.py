"""The Loss base class, and the standard classification and regression losses."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, Self

import numpy as np

from sparkdl._base.fields import check_above_zero
from sparkdl._base.typing import Array, Label, Shape
from sparkdl.errors import InvalidTypeError, InvalidValueError
from sparkdl.nn.autodiff.losses import differentiate_loss
from sparkdl.nn.layer import check_interface_implemented
from sparkdl.nn.losses.class_weights import BALANCED, ClassWeights, resolve_class_weights, validate_class_weights
from sparkdl.ops.activation import sigmoid
from sparkdl.ops.softmax import cross_entropy_and_grad, softmax


class Loss(ABC):  # noqa: B024 - a subclass implements one of two methods
    """Base class for losses. Subclass it as a frozen dataclass.

    Implement `forward` with NumPy functions, or else `__call__` with a hand-written gradient, which `check_loss`
    verifies. A call returns sums over the batch. Training adds them up over all workers and minimizes
    `loss_sum / weight_sum`.

    Attributes:
        target: "classes" if targets are class indices, or by default "values" if they are real numbers.
        from_logits: Whether the loss applies a softmax or sigmoid itself, so that the network must output logits.
        comparable: Whether predictions can be compared with the targets. If False, no metrics are available.
        of_errors: Whether the loss depends only on `output - target` and uses the raw output as its
            prediction. The targets of such a loss can be standardized.
        unit: Factor that converts the mean loss to the data's units for reporting. See `Standardized`.
    """

    target: ClassVar[Literal["classes", "values"]] = "values"
    from_logits: ClassVar[bool] = False
    comparable: ClassVar[bool] = True
    of_errors: ClassVar[bool] = False
    unit: float = 1.0

    if not TYPE_CHECKING:  # type checkers should use the subclass's constructor signature

        def __new__(cls, *_: Any, **__: Any) -> Self:
            """Raise TypeError listing any required methods that the subclass has not defined."""
            check_interface_implemented(cls, Loss)
            if cls.forward is Loss.forward and cls.__call__ is Loss.__call__:
                raise InvalidTypeError(
                    f"{cls.__name__} lacks def forward(self, z, y). See help(sparkdl.nn.Loss) for the interface."
                )
            return super().__new__(cls)

    @property
    def compared_rows(self) -> int | None:
        """Number of rows to pass in one call if the loss compares them with each other, and otherwise None."""
        return None

    @property
    def target_domain(self) -> str:
        """The targets that the loss takes, such as "targets >= 0", or "" if it takes all finite ones."""
        return ""

    @property
    def has_target_domain(self) -> bool:
        """Whether `target_domain` applies. A user's subclass may take other targets, such as -1 for an unknown one."""
        return bool(self.target_domain) and type(self).__module__.startswith("sparkdl.")

    def find_invalid_targets(self, y: Array) -> Array:
        """Return a mask (N,) of the rows of y (N, T) that are outside `target_domain`."""
        return np.zeros(len(y), bool)

    def _list_heads(self) -> list[Head]:
        """Return one `Head` per label of a multitask loss, or [] for any other loss."""
        return []

    def forward(self, z: Array, y: Array) -> Array:
        """Compute the unweighted losses of a batch with NumPy functions, which `__call__` differentiates.

        Args:
            z: Network outputs of shape (N, ...).
            y: Class indices (N,), or target values (N, ...) in the dtype of z.

        Returns:
            One loss per row (N,), or several (N, ...), which are averaged.

        Raises:
            NotImplementedError: If the loss implements `__call__` instead.
        """
        raise NotImplementedError(f"{type(self).__name__} has no forward method. Call the loss as loss(z, y, w).")

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        """Compute the summed loss of a batch and its gradient.

        Args:
            z: Network outputs of shape (N, ...).
            y: Targets.
            w: Sample weights of shape (N,), or None for equal weights.

        Returns:
            `(loss_sum, weight_sum, dz)`, where dz is the gradient of loss_sum in z's shape and dtype. Both sums are 0
                for an empty batch.
        """
        name = type(self).__name__
        check_target_count(name, z, y)
        if self.target == "values":
            y = y.astype(z.dtype, copy=False)
        return differentiate_loss(self.forward, name, z, y, resolve_sample_weights(w, len(z)))

    def to_predictions(self, z: Array) -> Array:
        """Convert network outputs to predictions: class probabilities or regression values.

        Args:
            z: Raw network outputs (N, ...), such as logits.

        Returns:
            An array with one prediction per sample. By default it is the softmax of z for classes. For values it is z,
                or its sigmoid if `from_logits` is set.
        """
        if self.target == "classes":
            return softmax(z)
        return sigmoid(z) if self.from_logits else z

    def infer_prediction_shape(self, out_shape: Shape) -> Shape:
        """Return the shape of one prediction, given the shape of one network output.

        Args:
            out_shape: Shape of the network's output for one sample.

        Returns:
            The shape of the prediction for one sample. By default it equals `out_shape`.
        """
        return out_shape

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        """Check that the network's output shape suits this loss and the targets.

        By default, classes need one output each, and values are not checked.

        Args:
            out_shape: Shape of the network's output for one sample.
            classes: Number of classes in the data, if known.
            target_shape: Shape of one sample's target, if known.

        Raises:
            ValueError: If the output shape does not match the loss, the number of classes or the target shape.
        """
        if self.target == "classes":
            check_classification_shapes(type(self).__name__, out_shape, classes, target_shape)

    def with_resolved_class_weights(self, classes: Sequence[Label], counts: Sequence[int] | None = None) -> Loss:
        """Return the loss with label-dependent options, such as class weights, resolved for a dataset.

        Args:
            classes: The labels in index order.
            counts: Number of training rows per class, if known.

        Returns:
            The loss to train with. By default it is this loss, unchanged.

        Raises:
            ValueError: If an option names a label that is not in `classes`.
        """
        return self


class Head(NamedTuple):
    """One label of a multitask loss: its name, target column, output slice, loss and loss weight."""

    name: str
    column: int
    outputs: slice
    loss: Loss
    weight: float

    @property
    def width(self) -> int:
        return int(self.outputs.stop - self.outputs.start)

    @property
    def classes(self) -> int:
        """The number of classes, or 0 for a number. Two classes share one output."""
        return max(self.width, 2) if self.loss.from_logits else 0

    def find_known(self, y: Array) -> Array:
        """Return a mask (N,) of the rows of y (N, L) whose label is neither missing nor an unseen class."""
        return np.asarray(y[:, self.column] < (self.classes or np.inf))


@dataclass(frozen=True)
class SoftmaxCrossEntropy(Loss):
    """Cross-entropy for multi-class classification from logits, like PyTorch's CrossEntropyLoss.

    For sample n with label y, given K classes, `p = softmax(logits)`, sample weights w, class weights c and
    label smoothing e::

        loss_n = w_n * ((1 - e) * c_y * -log(p_y) + e / K * sum_k c_k * -log(p_k))
        weight_n = w_n * c_y

    Shapes: logits (N, K); targets (N,), integers in [0, K).

    Args:
        ignore_index: A label whose rows are ignored. `fit` drops them from the data.
        class_weights: A list in class order, a dict or Series by label such as {"spam": 5, "ham": 1}, or "balanced" for
            `c_k = n / (K * n_k)`, where class k has n_k of the n rows. `fit` counts each row by its sample weight.
        label_smoothing: Weight in [0, 1] of the uniform distribution that is mixed into the targets.

    Example:
        >>> import numpy as np
        >>> loss_sum, weight_sum, dz = SoftmaxCrossEntropy()(np.zeros((1, 2)), np.array([1]), None)
        >>> round(loss_sum / weight_sum, 4), dz.tolist()
        (0.6931, [[0.5, -0.5]])
    """

    target = "classes"
    from_logits = True

    ignore_index: int | None = None
    class_weights: ClassWeights | None = None
    label_smoothing: float = 0.0
    # Whether the loss stands for PyTorch's, whose gradient is divided by the class weights of each minibatch.
    _is_from_torch: bool = field(default=False, kw_only=True, compare=False, repr=False, metadata={"is_derived": True})

    def __post_init__(self) -> None:
        if not 0 <= self.label_smoothing <= 1:
            raise InvalidValueError(
                f"SoftmaxCrossEntropy(label_smoothing={self.label_smoothing}): label_smoothing must lie in [0, 1]."
            )
        object.__setattr__(self, "class_weights", validate_class_weights("SoftmaxCrossEntropy", self.class_weights))

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        if self.ignore_index is None and _are_valid_labels(y, *z.shape):
            return self._compute_loss_and_grad(z, y, resolve_sample_weights(w, len(z)))
        kept = valid_label_mask("SoftmaxCrossEntropy", y, len(z), z.shape[1], self.ignore_index)
        w = resolve_sample_weights(w, len(z))
        dz = np.zeros_like(z)
        loss, weight, dz[kept] = self._compute_loss_and_grad(z[kept], y[kept], w[kept])
        return loss, weight, dz

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        check_classification_shapes("SoftmaxCrossEntropy", out_shape, classes, target_shape)
        if self.class_weights not in (None, BALANCED) and len(self.class_weights) != out_shape[0]:
            raise InvalidValueError(
                f"SoftmaxCrossEntropy has {len(self.class_weights)} class_weights for {out_shape[0]} outputs; "
                f"give one for each class."
            )

    def with_resolved_class_weights(self, classes: Sequence[Label], counts: Sequence[int] | None = None) -> Loss:
        loss = replace(self, ignore_index=None)  # rows with that label have already been dropped
        if self.class_weights is None:
            return loss
        weights = resolve_class_weights("SoftmaxCrossEntropy", self.class_weights, classes, counts)
        return replace(loss, class_weights=weights)

    def build_class_weights(self, classes: int) -> Array:
        """Convert the `class_weights` option to one loss weight per class.

        Args:
            classes: Number of classes K.

        Returns:
            An array (K,) in class order. It is all ones if `class_weights` is None.
        """
        if self.class_weights is None:
            return np.ones(classes)
        return np.array(resolve_class_weights("SoftmaxCrossEntropy", self.class_weights, range(classes), None))

    def _compute_loss_and_grad(self, z: Array, y: Array, w: Array) -> tuple[float, float, Array]:
        # Both parts are one cross-entropy against q_nk = w_n [(1 - e) c_y 1(k = y) + e / K c_k].
        classes = z.shape[1]
        smooth = self.label_smoothing
        weight = w if self.class_weights is None else w * self.build_class_weights(classes)[y]
        uniform = self.build_class_weights(classes) * (smooth / classes) if smooth else None
        loss, dz = cross_entropy_and_grad(z, y, (1 - smooth) * weight if smooth else weight, w, uniform)
        return loss, float(weight.sum()), dz


class ElementwiseLoss(Loss):
    """Base class for losses that are averaged over all elements, like PyTorch's `reduction="mean"`.

    Outputs and targets have the same shape (N, ...). Targets of shape (N,) also match outputs (N, 1).
    """

    @abstractmethod
    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        """Return the unreduced losses of the network outputs z against the targets y, and their gradients for z."""

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        check_target_count(type(self).__name__, z, y)
        elementwise = self.compute_losses_and_grads(z, y.astype(z.dtype, copy=False).reshape(z.shape))
        return apply_sample_weights(*elementwise, w)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if target_shape is None or tuple(target_shape) == tuple(out_shape):
            return
        if tuple(target_shape) == () and tuple(out_shape) == (1,):
            return
        problem = (
            f"{type(self).__name__} needs outputs and targets of equal shape; the net gives {tuple(out_shape)} per "
            f"row, the target has {tuple(target_shape)}."
        )
        if len(target_shape) < 2:
            raise OutputShapeError(problem, math.prod(target_shape))
        raise InvalidValueError(problem)


@dataclass(frozen=True)
class BinaryCrossEntropy(ElementwiseLoss):
    """Binary or multi-label cross-entropy from logits, like PyTorch's BCEWithLogitsLoss.

    For a logit z, a target y and `p = sigmoid(z)`, the loss is
    `-y * log(p) - (1 - y) * log(1 - p)`. It is computed in the stable form `max(z,
    0) - z * y + log(1 + exp(-|z|))`.

    Shapes: logits (N, K); targets (N, K) with values in [0, 1], or (N,) if K = 1.
    """

    from_logits = True
    target_domain = "targets in [0, 1]"

    def find_invalid_targets(self, y: Array) -> Array:
        return np.asarray(~((y >= 0) & (y <= 1)).all(axis=1))  # also finds NaN

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        bad = np.flatnonzero(self.find_invalid_targets(y.reshape(-1, 1)))
        if bad.size:
            raise InvalidValueError(
                f"BinaryCrossEntropy takes targets in [0, 1]; got {y.flat[bad[0]]} ({bad.size} invalid in the batch). "
                'For more than two classes use SoftmaxCrossEntropy, and for regression a loss such as "mse".'
            )
        return np.maximum(z, 0) - z * y + np.log1p(np.exp(-np.abs(z))), sigmoid(z) - y


@dataclass(frozen=True)
class MSE(ElementwiseLoss):
    """Mean squared error, `(output - target)^2` averaged over all elements.

    Shapes: outputs and targets (N, ...). Targets (N,) also match outputs (N, 1).
    """

    of_errors = True

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        r = z - y
        return r * r, 2 * r


@dataclass(frozen=True)
class MAE(ElementwiseLoss):
    """Mean absolute error (L1 loss), `|output - target|` averaged over all elements. The gradient at 0 is 0.

    Shapes: outputs and targets (N, ...). Targets (N,) also match outputs (N, 1).
    """

    of_errors = True

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        r = z - y
        return np.abs(r), np.sign(r)


@dataclass(frozen=True)
class Huber(ElementwiseLoss):
    """Huber loss, which is less sensitive to outliers than MSE (Huber 1964).

    For `r = output - target`, it is `r^2 / 2` if `|r| <= delta` and `delta * (|r| - delta / 2)` otherwise.

    Shapes: outputs and targets (N, ...). Targets (N,) also match outputs (N, 1).

    Args:
        delta: Error at which the loss changes from quadratic to linear.
    """

    of_errors = True

    delta: float = 1.0

    def __post_init__(self) -> None:
        check_above_zero("Huber", "delta", self.delta)

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        r = z - y
        c = np.clip(r, -self.delta, self.delta)
        return c * (r - c / 2), c


def apply_sample_weights(loss: Array, dz: Array, w: Array | None) -> tuple[float, float, Array]:
    """Multiply element-wise losses and their gradients `dz` by the sample weights `w`.

    Return the summed loss, the summed weight of all elements, and the weighted gradients.
    """
    entries = math.prod(loss.shape[1:])
    if w is None:
        return float(loss.sum(dtype=np.float64)), float(loss.size), dz
    w = resolve_sample_weights(w, len(loss))
    rows = loss.reshape(len(loss), entries).sum(axis=1, dtype=np.float64)
    return float(w @ rows), float(w.sum()) * entries, dz * w.astype(dz.dtype).reshape(-1, *[1] * (dz.ndim - 1))


def resolve_sample_weights(w: Array | None, rows: int) -> Array:
    """Return one float64 loss weight per sample: the values of `w`, or ones if `w` is None."""
    if w is None:
        return np.ones(rows)
    if w.shape != (rows,):
        raise InvalidValueError(f"Sample weights must have shape ({rows},), one for each row; got {w.shape}.")
    return w.astype(np.float64, copy=False)


def check_target_count(loss: str, z: Array, y: Array) -> None:
    """Raise ValueError unless the outputs z and the targets y have as many rows. `loss` is the loss's name."""
    if len(y) != len(z):
        raise InvalidValueError(f"{loss} needs one target for each row; got {len(y)} for {len(z)} rows.")


class OutputShapeError(InvalidValueError):
    """A network has the `problem` that it does not give `units` outputs per row. `verb` begins the advice."""

    def __init__(self, problem: str, units: int | str, verb: str = "End") -> None:
        super().__init__(problem, units, verb)
        self.problem = problem
        self.units = units

    def __str__(self) -> str:
        return "{0} {2} it in Dense({1}).".format(*self.args)


def check_classification_shapes(
    loss: str, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None
) -> None:
    """Raise ValueError unless the output has one score per class and each target is a single class index."""
    expected = "K >= 2" if classes is None else f"K = {classes}, the number of classes"
    if len(out_shape) != 1 or out_shape[0] < 2 or (classes is not None and out_shape[0] != classes):
        first = "Flatten first, or pool, and end" if len(out_shape) > 1 else "End"
        problem = f"{loss} needs outputs of shape (K,) with {expected}; the net gives {tuple(out_shape)}."
        raise OutputShapeError(problem, classes or "K", first)
    if target_shape:
        raise InvalidValueError(
            f"{loss} takes one class index for each row, so targets must have shape (N,); got (N, "
            f"{', '.join(map(str, target_shape))}). Take the argmax of one-hot targets, or drop axes of length 1."
        )


def _are_valid_labels(y: Array, rows: int, classes: int) -> bool:
    """Check in one pass that y holds an int64 class index for each row. A negative index is a large unsigned one."""
    return y.shape == (rows,) and y.dtype == np.int64 and np.maximum.reduce(y.view(np.uint64), initial=0) < classes


def valid_label_mask(loss: str, y: Array, rows: int, classes: int, ignore_index: int | None = None) -> Array:
    """Return a mask of the rows not labeled `ignore_index`. Raise ValueError for an out-of-range label."""
    if y.shape != (rows,) or not np.issubdtype(y.dtype, np.integer):
        raise InvalidValueError(f"{loss} needs integer labels of shape ({rows},); got {y.dtype} of shape {y.shape}.")
    kept = np.ones(rows, bool) if ignore_index is None else y != ignore_index
    bad = np.flatnonzero(kept & ((y < 0) | (y >= classes)))
    if bad.size:
        ignored = "" if ignore_index is None else f" or ignore_index = {ignore_index}"
        raise InvalidValueError(
            f"Labels must be classes 0..{classes - 1}{ignored}; row {bad[0]} has {y[bad[0]]} "
            f"({bad.size} of {rows} rows are out of range). "
            "Map the labels to this range, or give the network more outputs."
        )
    return kept
