"""Recurrent layers, on PyTorch's fused kernels. Inside this module, sequences are time-first: (T, N, D)."""

from __future__ import annotations

import functools
import math

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from sparkdl import nn
from sparkdl.device.layers.masks import fill_masked_steps, find_unmasked_steps
from sparkdl.device.lowering import Tensors, lowers
from sparkdl.device.passes import Pass

Recurrent = nn.SimpleRNN | nn.GRU | nn.LSTM


@lowers(nn.SimpleRNN, nn.GRU, nn.LSTM)
def _run_recurrent(layer: Recurrent, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    keep = find_unmasked_steps(x, layer.mask_value)
    steps = None if keep is None else keep.T[..., None]
    h = x.to(c.dtype).transpose(0, 1)
    # Autocast would run cuDNN in float16, whose gradients need loss scaling.
    with torch.autocast(c.device.type, enabled=False):
        for i in range(layer.layers):
            x = c.dropout(h, layer.dropout) if i else h
            h = _scan(layer, p[f"l{i}"], x, steps)
            last = h[-1]
            if layer.bidirectional:
                reverse = _scan(layer, p[f"l{i}_reverse"], x.flip(0), None if steps is None else steps.flip(0))
                h = torch.cat([h, reverse.flip(0)], 2)
                last = torch.cat([last, reverse[-1]], 1)
    return fill_masked_steps(h.transpose(0, 1), keep, layer.mask_value) if layer.return_sequences else last


def _scan(layer: Recurrent, p: Tensors, x: Tensor, keep: Tensor | None) -> Tensor:
    """Return the hidden state (T, N, H) after each step. Steps without `keep` (T, N, 1) leave it unchanged."""
    weights = _pack_weights(layer, p, x.dtype)
    if keep is None or layer.truncate:
        return _scan_segments(layer, weights, x, keep)
    # Packed sequences need their lengths on the host. Instead, move the padding to the end, where it has no effect.
    order = (~keep).byte().argsort(dim=0, stable=True)
    h = _scan_segments(layer, weights, x.gather(0, order.expand_as(x)), None)
    seen = keep.cumsum(0)
    return h.gather(0, (seen - 1).clamp(min=0).expand_as(h)).where(seen > 0, 0)


def _scan_segments(layer: Recurrent, weights: list[Tensor], x: Tensor, keep: Tensor | None) -> Tensor:
    """Cut the gradient every `truncate` steps, and recompute runs of sqrt(T) steps if the layer saves memory."""
    run = functools.partial(_run_steps, layer, weights)
    length = len(x)
    if (layer.recompute or layer.memory_mb) and torch.is_grad_enabled():
        run = functools.partial(checkpoint, run, use_reentrant=False, preserve_rng_state=False)
        length = math.isqrt(len(x))
    state = [x.new_zeros(1, x.shape[1], layer.units)] * (2 if isinstance(layer, nn.LSTM) else 1)
    period = layer.truncate or len(x)
    outputs = []
    for first in range(0, len(x), period):
        state = [part.detach() for part in state]
        for start in range(first, min(first + period, len(x)), length):
            steps = slice(start, min(start + length, first + period))
            h, *state = run(x[steps], None if keep is None else keep[steps], *state)
            outputs.append(h)
    return outputs[0] if len(outputs) == 1 else torch.cat(outputs)


def _run_steps(
    layer: Recurrent, weights: list[Tensor], x: Tensor, keep: Tensor | None, *state: Tensor
) -> tuple[Tensor, ...]:
    """Return the hidden states of all steps, followed by the parts (1, N, H) of the final state."""
    if keep is not None:
        outputs = []
        for step, is_kept in zip(x.split(1), keep.split(1), strict=True):
            _, *following = _run_steps(layer, weights, step, None, *state)
            state = tuple(new.where(is_kept, old) for new, old in zip(following, state, strict=True))
            outputs.append(state[0])
        return torch.cat(outputs), *state
    kernel = torch.lstm if isinstance(layer, nn.LSTM) else torch.gru if isinstance(layer, nn.GRU) else torch.rnn_tanh
    # With biases, one layer, no dropout, one direction, time first. cuDNN has a backward pass only in training mode.
    options = (True, 1, 0.0, torch.is_grad_enabled(), False, False)
    return tuple(kernel(x, state if len(state) > 1 else state[0], weights, *options))


def _pack_weights(layer: Recurrent, p: Tensors, dtype: torch.dtype) -> list[Tensor]:
    """Return PyTorch's two matrices and two biases as views of one vector, which cuDNN then does not copy."""
    b = p["b"] if layer.bias else p["W"].new_zeros(p["W"].shape[1], dtype=dtype)
    recurrent_bias = F.pad(p["bU"], (2 * layer.units, 0)) if "bU" in p else torch.zeros_like(b)
    rows = torch.cat([p["W"].to(dtype), p["U"].to(dtype), b[None]])
    if isinstance(layer, nn.LSTM):
        rows = rows.roll(-layer.units, 1)  # from the gates o, i, f, g to i, f, g, o
    W, U, b = rows.split([len(p["W"]), layer.units, 1])
    parts = [W.T, U.T, b[0], recurrent_bias]
    views = torch.cat([part.flatten() for part in parts]).split([part.numel() for part in parts])
    return [view.view(part.shape) for view, part in zip(views, parts, strict=True)]
