"""Fusing the kernels of a pass with `torch.compile`, in jobs that are long enough to repay it."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.fx.experimental.proxy_tensor import make_fx

from sparkdl._base.logs import inform
from sparkdl.device.graphs import MAX_REPLAY_ERROR
from sparkdl.train.config import FitSpec

log = logging.getLogger(__name__)

MIN_COMPILED_S = 300.0  # estimated for the job's passes. Compiling takes up to a minute, and saves a quarter of them
OPERATIONS_PER_S = 1e14  # of a large GPU, for the forward operations and those of their gradients
VALUES_PER_S = 2e11  # likewise, for the values that the layers read and write
MIN_PASS_S = 2e-4
MAX_COMPILED_SHAPES = 2

PassFunction = Callable[[Tensor, list[Any]], tuple[Tensor, ...]]  # of the parameters and the batch's values


def repays_compiling(fit_spec: FitSpec) -> bool:
    """Return whether a fit is long enough, by its counted work, so that every run of it decides alike."""
    cost = fit_spec.model.net.estimate_cost(fit_spec.model.in_shape)
    rows = fit_spec.count_rows_in_step(0) / len(fit_spec.info.train_counts)
    step_s = rows * (cost.work / OPERATIONS_PER_S + (cost.moved - cost.parameters) / VALUES_PER_S)
    return fit_spec.total_steps * max(step_s, MIN_PASS_S) >= MIN_COMPILED_S


def compile_pass(function: PassFunction, params: Tensor, values: list[Any]) -> PassFunction:
    """Compile a function for the shapes of `values`. Return the function itself if that fails or changes its results.

    `make_fx` records the operators of the forward and the backward pass, so the compiler never sees sparkdl's code.
    """

    def list_tensors(values: list[Any]) -> list[Tensor]:
        return [value for group in values for value in group if isinstance(value, Tensor)]

    def run_with_same_noise(call: Callable[..., Any], *arguments: Any) -> Any:
        with torch.random.fork_rng([params.device] if params.is_cuda else []):
            return call(*arguments)

    expected = run_with_same_noise(function, params, values)
    try:
        with warnings.catch_warnings(action="ignore"):
            # A real trace recognizes its inputs by identity, so the function finds them inside `values`.
            traced = run_with_same_noise(make_fx(lambda *_: function(params, values)), params, *list_tensors(values))
            fused = torch.compile(traced, fullgraph=True, dynamic=False, options={"fallback_random": True})
            actual = run_with_same_noise(fused, params, *list_tensors(values))
    except torch.OutOfMemoryError:
        raise
    except Exception as error:  # such as a host without a C compiler
        inform(log, "the step cannot be compiled, and runs more slowly: %s", str(error).partition("\n")[0])
        return function
    errors = [float((a.double() - b).norm() / b.double().norm()) for a, b in zip(actual, expected, strict=True)]
    if any(error > MAX_REPLAY_ERROR for error in errors):
        inform(log, "the compiled step differs from the eager one by %s, so it is not used", errors)
        return function
    return lambda params, values: fused(params, *list_tensors(values))
