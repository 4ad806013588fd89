"""The losses of real-valued targets, and the wrappers that scale the targets."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.losses.sums import sum_losses
from sparkdl.device.lowering import LossSums, find_lowering, lowers, run_loss, run_loss_on_host
from sparkdl.device.passes import Pass
from sparkdl.nn.losses.basic import MAE, MSE, Huber, Loss
from sparkdl.nn.losses.regression import MAX_LOG_MEAN, LogLinkLoss, Poisson, Quantile, Tweedie
from sparkdl.nn.losses.standardized import AsinhScaled, Standardized


@lowers(MSE, MAE, Huber)
def _compare_values(loss: Loss, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    return sum_losses(_compute_errors(loss, z, y.to(z.dtype).reshape(z.shape)), w)


@lowers(Standardized)
def _standardized(loss: Standardized, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    if find_lowering(type(loss.loss)) is None:  # `run_loss` gives no loss per element
        return run_loss_on_host(loss, z, y, w, c)
    mean, std, units = (c.tensor(v, torch.float64) for v in (loss.mean, loss.std, loss.factors_to_original_units))
    shape = len(z), len(loss.std)
    return sum_losses(_compute_errors(loss.loss, z.reshape(shape) * std, y.reshape(shape) - mean) / units, w)


@lowers(AsinhScaled)
def _asinh_scaled(loss: AsinhScaled, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    center, width = (c.tensor(values, torch.float64) for values in (loss.center, loss.width))
    return run_loss(loss.loss, z, ((y[..., None].flatten(1) - center) / width).asinh().reshape(y.shape), w, c)


@lowers(Quantile)
def _quantile(loss: Quantile, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    errors = z - (y.reshape(-1, 1).double() - loss.mean) / loss.std
    return sum_losses(compute_pinball(errors, c.tensor(loss.levels, torch.float64)), w)


@lowers(Poisson, Tweedie)
def _log_link(loss: LogLinkLoss, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    y = y.to(z.dtype).reshape(z.shape) / c.tensor(loss.scale, torch.float64)
    # A clipped output gets the gradient at the bound, which leads it back.
    log_mean = z.detach().clamp(-MAX_LOG_MEAN, MAX_LOG_MEAN) + (z - z.detach())
    return sum_losses(compute_deviance(y, log_mean.double().exp(), loss.power, c), w)


def compute_pinball(errors: Tensor, levels: Tensor) -> Tensor:
    """Return the pinball losses of the errors (N, Q), prediction minus target, of the quantiles `levels` (Q,)."""
    return errors * torch.where(errors > 0, 1 - levels, -levels)


def compute_deviance(y: Tensor, mu: Tensor, power: float, c: Pass) -> Tensor:
    """Return the Tweedie deviance of each target from its positive mean, for 1 <= power <= 2."""
    name = "Poisson" if power == 1 else f"Tweedie(power={power:g})"
    rule = f'{name} needs targets {">" if power == 2 else ">="} 0. Remove other rows, or use a loss such as "mse".'
    c.require(~(y <= 0 if power == 2 else y < 0), rule)
    if power == 1:
        return 2 * (y * (y.where(y > 0, 1) / mu).log() - y + mu)
    if power == 2:
        return 2 * ((mu / y).log() + y / mu - 1)
    a, b = 1 - power, 2 - power
    return 2 * (y**b / (a * b) - y * mu**a / a + mu**b / b)


def _compute_errors(loss: Loss, z: Tensor, y: Tensor) -> Tensor:
    """Return the element-wise MSE, MAE or Huber loss."""
    if isinstance(loss, Huber):
        return F.huber_loss(z, y, reduction="none", delta=loss.delta)
    return F.mse_loss(z, y, reduction="none") if isinstance(loss, MSE) else (z - y).abs()
