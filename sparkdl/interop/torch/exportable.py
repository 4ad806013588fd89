"""Forms of PyTorch's functions that an export can trace without fixing a size or reading a value."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from typing import Any

import torch
from torch.fx.experimental.symbolic_shapes import statically_known_true
from torch.nn import functional
from torch.nn.modules.utils import _single

RECURRENT = ("lstm", "gru", "rnn_tanh", "rnn_relu")
UNIT_WINDOW = {"kernel_size": 1, "stride": 1, "padding": 0, "dilation": 1}  # leaves an axis as it is


def _cdist(x1: Any, x2: Any, p: float = 2.0, compute_mode: str | None = None) -> Any:
    """`torch.cdist`, without its choice of an algorithm by the batch size."""
    return torch.cdist(x1, x2, p, "donot_use_mm_for_euclid_dist")


def _gaussian_nll_loss(input: Any, target: Any, var: Any, full: bool, eps: float, reduction: str) -> Any:
    """`F.gaussian_nll_loss`, with an assertion in place of its branch on the sign of the variances."""
    var = torch.full_like(input, var) if isinstance(var, float) else var
    torch._assert_async((var >= 0).all(), "the variances of gaussian_nll_loss must not be negative")
    if var.ndim == input.ndim - 1:
        var = var.unsqueeze(-1)
    var = var.detach().clamp(min=eps) + (var - var.detach())  # the lower bound does not stop the gradient
    losses = 0.5 * (var.log() + (input - target) ** 2 / var + (math.log(2 * math.pi) if full else 0.0))
    return losses if reduction == "none" else losses.sum() if reduction == "sum" else losses.mean()


def _embedding_bag(input: Any, weight: Any, **options: Any) -> Any:
    """`F.embedding_bag`, whose number of bags stays the batch size if the bags vary in length."""
    if input.ndim == 2 and isinstance(input.shape[1], torch.SymInt):
        weights = options["per_sample_weights"]
        options["per_sample_weights"] = None if weights is None else weights.flatten()
        options["offsets"] = torch.arange(input.shape[0], dtype=input.dtype) * input.shape[1]
        options["include_last_offset"] = False
        input = input.flatten()
    return functional.embedding_bag(input, weight, **options)


def _covers_varying_length(x: Any, kernel_size: Any, stride: Any = None, padding: Any = 0, *_: Any, **__: Any) -> bool:
    """Return whether the arguments of a 1-D pooling describe one window over a length that varies."""
    (size,) = _single(kernel_size)
    return isinstance(size, torch.SymInt) and not any(_single(padding)) and statically_known_true(size == x.shape[-1])


def _avg_pool1d(input: Any, *args: Any, **options: Any) -> Any:
    """`F.avg_pool1d`, whose window may be the whole of a varying length."""
    if _covers_varying_length(input, *args, **options):
        return input.mean(-1, keepdim=True)
    return functional.avg_pool1d(input, *args, **options)


def _max_pool1d(input: Any, *args: Any, **options: Any) -> Any:
    """`F.max_pool1d`, which would fix a varying length."""
    if _covers_varying_length(input, *args, **options):
        return input.max(-1, keepdim=True).values
    if not isinstance(input.shape[-1], torch.SymInt):
        return functional.max_pool1d(input, *args, **options)
    given = dict(zip(UNIT_WINDOW, args, strict=False)) | options
    given |= {name: (unit, *_single(given[name])) for name, unit in UNIT_WINDOW.items() if given.get(name)}
    return functional.max_pool2d(input.unsqueeze(-2), **given).squeeze(-2)


EXPORTABLE_FORMS: dict[Any, Any] = {
    torch.cdist: _cdist,
    functional.avg_pool1d: _avg_pool1d,
    functional.embedding_bag: _embedding_bag,
    functional.gaussian_nll_loss: _gaussian_nll_loss,
    functional.max_pool1d: _max_pool1d,
}


def _describe_recurrence(
    x: Any, hx: Any, params: Any, biases: bool, layers: int, dropout: float, train: bool, both: bool, batch_first: bool
) -> tuple[Any, ...]:
    """Return tensors with the shapes of a recurrent operator's results, which depend on all of its inputs."""
    states = list(hx) if isinstance(hx, list | tuple) else [hx]
    total = sum(tensor.sum() for tensor in (x, *states, *params))
    output = x.new_zeros(*x.shape[:2], states[0].shape[2] * (1 + both))
    return tuple(tensor + total for tensor in (output, *states))


@contextlib.contextmanager
def skip_recurrence() -> Iterator[None]:
    """Find the shapes of recurrent operators without a loop over the steps, which would fix their number.

    The exported graph holds the operators themselves, so it does not change.
    """
    with contextlib.ExitStack() as undo:
        for operator in (getattr(torch.ops.aten, name).input for name in RECURRENT):
            undo.callback(operator._dispatch_cache.clear)
            undo.callback(operator.py_kernels.update, dict(operator.py_kernels))
            for key in (torch._C.DispatchKey.CompositeImplicitAutograd, torch._C.DispatchKey.Autograd):
                if key in operator.py_kernels:
                    operator.py_kernels[key] = _describe_recurrence
            operator._dispatch_cache.clear()
        yield
