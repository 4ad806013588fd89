"""The checks with which a job compares its device with NumPy, and bfloat16 with float32, on a few of its rows."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.compiled.dispatch import use_numpy_in_thread
from sparkdl.device.network import DeviceNetwork
from sparkdl.device.passes import HostRows, Pass, to_numpy, upload, upload_arrays
from sparkdl.device.runtime import hold_device, use_exact_float32
from sparkdl.errors import InvalidValueError, SparkdlError
from sparkdl.nn.layer import CommunicationHooks, Ctx
from sparkdl.ops.int8 import Int8Matrix

log = logging.getLogger(__name__)

NUMPY_ROWS = 4
MAX_NUMPY_WORK = 2e10  # operations, which take NumPy under a second
MAX_ERROR = 0.01  # of the outputs in float32, relative to their norm
ERROR_FLOOR = 1e-4  # per output, since outputs near 0 are mostly rounding
NUDGE = 0.01  # replaces the zeros among weights whose outputs would all be 0
PRECISION_ROWS = 32
MIN_BFLOAT16_WORK = 2e9  # forward operations per pass; smaller passes are bound by launching their kernels
MAX_BFLOAT16_ERROR = 0.1  # of the outputs
MIN_BFLOAT16_COSINE = 0.8  # between the gradients; a minibatch's own noise is far larger


def raise_failed_check(c: Pass) -> None:
    """Wait for a pass, and raise InvalidValueError if its inputs broke a condition."""
    if c.checks and not (holds := to_numpy(torch.stack([holds for holds, _ in c.checks]))).all():
        raise InvalidValueError(c.checks[int(holds.argmin())][1])


def compare_with_numpy(network: DeviceNetwork, params: Array, flat: Tensor, x: Array) -> None:
    """Raise an error if the outputs for the first rows of x differ from NumPy's. `flat` is `params` on the device.

    Autograd derives the gradient from the same forward pass. A network that would take NumPy long is not compared.
    """
    model = replace(network.model, device="cpu", precision="float32")
    vars(model)["layout"] = network.model.layout  # whose embedding tables may be reduced to a step's rows
    rows = min(NUMPY_ROWS, int(MAX_NUMPY_WORK / max(1, model.net.estimate_cost(model.in_shape).work)))
    has_int8 = any(isinstance(value, Int8Matrix) for value in model.layout.constants.values())  # NumPy rounds x too
    if has_int8 or not len(x := x[:rows]):
        return
    with use_numpy_in_thread(), np.errstate(all="ignore"):
        expected = model.predict_raw(params, x.astype(params.dtype) if x.dtype == np.uint8 else x).astype(float)
    if not expected.any() and not params[: model.layout.num_trainable].all():  # an output layer that starts at 0
        moved = np.where(params == 0, NUDGE, params).astype(params.dtype)
        compare_with_numpy(network, moved, upload(moved, network.device), x)
        return
    exact = replace(network, is_bfloat16=False, constants={}) if network.is_bfloat16 else network
    actual, again = (_predict(exact, flat, x, seed) for seed in (0, 1))
    if not np.isfinite(expected).all() or _exceeds_rounding(again, actual):  # such as dropout that always applies
        return
    if actual.shape != expected.shape or _exceeds_rounding(actual, expected):
        raise SparkdlError(
            f"A network must compute on {network.device} what it computes in NumPy; got the outputs "
            f'{actual.ravel()[:4]} instead of {expected.ravel()[:4]}. Use device = "cpu", and report this fault.'
        )


def allows_bfloat16(network: DeviceNetwork, flat: Tensor, x: Array, y: Array, w: Array | None, ctx: Ctx) -> bool:
    """Return whether a float32 network gains from bfloat16 on this batch, and keeps its outputs and its gradient."""
    model = network.model
    is_fast = network.device.type != "cuda" or torch.cuda.get_device_capability(network.device) >= (8, 0)
    work = len(x) * model.net.estimate_cost(model.in_shape).work
    if network.dtype != torch.float32 or not is_fast or work < MIN_BFLOAT16_WORK:
        return False
    rows = min(len(x), PRECISION_ROWS)
    while rows:
        with suppress(torch.OutOfMemoryError):
            error, cosine = _compare_precisions(network, flat, x[:rows], y[:rows], w if w is None else w[:rows], ctx)
            log.info("bfloat16 changes the outputs by %.2g, and the gradient's cosine is %.4f", error, cosine)
            return error <= MAX_BFLOAT16_ERROR and cosine >= MIN_BFLOAT16_COSINE
        rows //= 2
    return True  # float32 cannot run even one row


def _compare_precisions(
    network: DeviceNetwork, flat: Tensor, x: Array, y: Array, w: Array | None, ctx: Ctx
) -> tuple[float, float]:
    """Return the relative error of the outputs in bfloat16, and the cosine between the two precisions' gradients."""
    rows = HostRows.from_batch(network.model.cast_input(x, np.float32))
    targets, weights = upload_arrays((y, w), network.device)
    results = []
    for each in (network, replace(network, is_bfloat16=True, constants={})):
        with hold_device(network.device), use_exact_float32():
            alone = ctx._replace(exchange=CommunicationHooks(), rng=np.random.default_rng(0))
            grad, _, z = each.compute_gradient(flat, rows, targets, weights, each.start_pass(alone, has_noise=False))
        results.append((grad[: network.model.layout.num_trainable], z))
    (grad, z), (rounded_grad, rounded_z) = results
    error = float((rounded_z - z).norm() / z.norm().clamp(min=ERROR_FLOOR))
    return error, float(F.cosine_similarity(grad, rounded_grad, 0, eps=1e-30)) if grad.any() else 1.0


def _predict(network: DeviceNetwork, flat: Tensor, x: Array, seed: int) -> Array:
    rows = HostRows.from_batch(network.model.cast_input(x, to_numpy(flat[:0]).dtype))
    with hold_device(network.device, seed), use_exact_float32(), torch.no_grad():
        return to_numpy(network.forward(network.bind(flat)[0], rows, network.start_pass(Ctx(keep=False))))


def _exceeds_rounding(actual: Array, expected: Array) -> bool:
    limit = MAX_ERROR * np.linalg.norm(expected) + ERROR_FLOOR * np.sqrt(expected.size)
    return not np.linalg.norm(actual - expected.astype(np.float64)) <= limit
