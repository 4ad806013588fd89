"""Regression losses for quantiles, counts and non-negative amounts."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field, replace

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.basic import ElementwiseLoss, Loss, OutputShapeError, apply_sample_weights, check_target_count

MAX_LOG_MEAN = 30.0  # outputs are clipped to this magnitude, so that squared gradients stay finite in float32


class TargetScalingLoss(Loss):
    """Base class for regression losses, such as Quantile and Poisson, that normalize their targets internally."""

    @abstractmethod
    def with_target_scale(self, mean: Sequence[float], std: Sequence[float]) -> Loss:
        """Return a copy of this loss that is scaled to targets with the given means and standard deviations."""


@dataclass(frozen=True)
class Quantile(TargetScalingLoss):
    """Pinball loss, which trains one output per quantile of a single target (Koenker and Bassett 1978).

    For `r = y - prediction`, the loss of quantile q is `max(q * r, (q - 1) * r)`. Predictions are float64 and are
    sorted, so that quantiles never cross.

    Shapes: outputs (N, Q); targets (N,) or (N, 1).

    Args:
        quantiles: One level in (0, 1), or several in increasing order.
        calibrate: Whether `fit` shifts each quantile after training to cover its share of the validation rows.
        mean: Target mean. An output z represents `mean + std * z`. Set by `fit`.
        std: Target standard deviation. Set by `fit`.
        offsets: Calibration shift of each predicted quantile. Set by `fit`.

    Example:
        >>> import numpy as np
        >>> Quantile(0.9)(np.zeros((1, 1)), np.array([10.0]), None)[0]
        9.0
    """

    quantiles: float | Sequence[float] = (0.1, 0.5, 0.9)
    _: KW_ONLY
    calibrate: bool = True
    mean: float = 0.0
    std: float = 1.0
    offsets: Sequence[float] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "quantiles", parse_quantiles(self.quantiles))
        object.__setattr__(self, "offsets", tuple(map(float, self.offsets)))
        object.__setattr__(self, "unit", self.std)
        finite = all(map(math.isfinite, (self.mean, self.std, *self.offsets)))
        if not finite or self.std <= 0 or len(self.offsets) not in (0, len(self.levels)):
            raise InvalidValueError(f"Quantile needs a finite mean, std > 0 and one offset per quantile; got {self}.")

    @property
    def levels(self) -> tuple[float, ...]:
        """The quantile levels as a tuple, in output order."""
        assert isinstance(self.quantiles, tuple)
        return self.quantiles

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        check_target_count("Quantile", z, y)
        errors = z - (y.reshape(-1, 1).astype(np.float64) - self.mean) / self.std
        slope = (errors > 0) - np.array(self.levels)
        return apply_sample_weights(errors * slope, slope.astype(z.dtype), w)

    def to_predictions(self, z: Array) -> Array:
        y = self.std * np.sort(z).astype(np.float64) + self.mean
        return np.sort(y + self.offsets) if self.offsets else y

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if tuple(target_shape or ()) not in ((), (1,)):
            raise InvalidValueError(
                f"Quantile needs a single target; got shape {target_shape}. Fit one model per target."
            )
        if tuple(out_shape) != (count := len(self.levels),):
            raise OutputShapeError(f"Quantile needs one output per quantile; the net gives {tuple(out_shape)}.", count)

    def with_target_scale(self, mean: Sequence[float], std: Sequence[float]) -> Loss:
        return replace(self, mean=mean[0], std=std[0], offsets=())


class LogLinkLoss(ElementwiseLoss, TargetScalingLoss):
    """Base class for the Poisson and Tweedie losses, which predict the mean as `scale * exp(network output)`."""

    power: float
    scale: Sequence[float]

    def __post_init__(self) -> None:
        if not 1 <= self.power <= 2:
            raise InvalidValueError(f"Tweedie needs a power from 1 (Poisson) to 2 (gamma); got {self.power}.")
        object.__setattr__(self, "scale", tuple(map(float, self.scale)))
        if not self.scale or not all(0 < scale < math.inf for scale in self.scale):
            raise InvalidValueError(f"{type(self).__name__} needs a finite, positive scale; got {self.scale}.")
        object.__setattr__(self, "unit", float(np.mean(np.power(self.scale, 2 - self.power))))

    @property
    def target_domain(self) -> str:
        return "targets > 0" if self.power == 2 else "targets >= 0"

    def find_invalid_targets(self, y: Array) -> Array:
        return np.asarray(_is_outside_tweedie_range(y, self.power).any(axis=1))

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        _check_tweedie_target_range(y, self.power)  # before scaling, so that the message shows the user's value
        y, mu = y / np.array(self.scale), np.exp(z.clip(-MAX_LOG_MEAN, MAX_LOG_MEAN), dtype=np.float64)
        return compute_deviance(y, mu, self.power), (2 * (mu - y) * mu ** (1 - self.power)).astype(z.dtype)

    def to_predictions(self, z: Array) -> Array:
        return np.asarray(np.exp(z.clip(-MAX_LOG_MEAN, MAX_LOG_MEAN)) * np.array(self.scale, z.dtype))


@dataclass(frozen=True)
class Poisson(LogLinkLoss):
    """Poisson deviance loss for counts and rates.

    For a target y and the predicted mean `mu = scale * exp(output)`, the loss is `2 * (y * log(y / mu) - y + mu)`.

    Shapes: outputs and non-negative targets (N, K). Targets (N,) also match outputs (N, 1).

    Args:
        scale: The prediction for an output of 0. `fit` sets it to the mean of each target.
    """

    power = 1.0

    scale: Sequence[float] = field(default=(1.0,), kw_only=True)

    def with_target_scale(self, mean: Sequence[float], std: Sequence[float]) -> Loss:
        return replace(self, scale=[value if value > 0 else 1.0 for value in mean])


@dataclass(frozen=True)
class Tweedie(LogLinkLoss):
    """Tweedie deviance loss for skewed amounts with exact zeros, such as insurance claims.

    The prediction is `scale * exp(output)`.

    Shapes: outputs and non-negative targets (N, K). Targets (N,) also match outputs (N, 1).

    Args:
        power: The variance is assumed to grow as `mean ** power`. 1 is Poisson. 2 is gamma, which allows no zeros.
        scale: The prediction for an output of 0. `fit` sets it to the mean of each target.
    """

    power: float = 1.5
    scale: Sequence[float] = field(default=(1.0,), kw_only=True)

    def with_target_scale(self, mean: Sequence[float], std: Sequence[float]) -> Loss:
        return replace(self, scale=[value if value > 0 else 1.0 for value in mean])


def compute_deviance(y: Array, mu: Array, power: float) -> Array:
    """Compute the element-wise Tweedie deviance of targets `y` from positive means `mu`, for 1 <= power <= 2."""
    _check_tweedie_target_range(y, power)
    if power == 1:
        half = y * np.log(np.where(y > 0, y, 1.0) / mu) - y + mu
    elif power == 2:
        half = np.log(mu / y) + y / mu - 1
    else:
        a, b = 1 - power, 2 - power
        half = y**b / (a * b) - y * mu**a / a + mu**b / b
    return np.asarray(2 * half)


def parse_quantiles(quantiles: float | Sequence[float]) -> tuple[float, ...]:
    """Convert one or several quantile levels to a tuple, or raise ValueError."""
    levels = tuple(map(float, np.ravel(quantiles)))
    if not levels or not (np.diff([0, *levels, 1]) > 0).all():
        raise InvalidValueError(f"quantiles must be increasing and lie strictly between 0 and 1; got {list(levels)}.")
    return levels


def _is_outside_tweedie_range(y: Array, power: float) -> Array:
    return y <= 0 if power == 2 else y < 0


def _check_tweedie_target_range(y: Array, power: float) -> None:
    if (invalid := _is_outside_tweedie_range(y, power)).any():
        name = "Poisson" if power == 1 else f"Tweedie(power={power:g})"
        raise InvalidValueError(
            f"{name} needs targets {'>' if power == 2 else '>='} 0; got {y[invalid][0]:g}. Remove such rows, or use "
            'a loss such as "mse".'
        )
