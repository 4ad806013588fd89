"""The recurrent operators over whole sequences, on cuDNN."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from sparkdl.device.imported.table import ADAPTERS, widen
from sparkdl.device.passes import Pass

# The weights are views of the parameter vector. The advice to flatten them cannot be followed, and their copy is cheap.
warnings.filterwarnings("ignore", "RNN module weights are not part of single contiguous chunk", module=__name__)


def _run_layers(kind: str, c: Pass, x: Tensor, hx: Any, weights: Sequence[Tensor], *args: Any) -> list[Tensor]:
    has_biases, layers, dropout, train, *layout = args
    rate = dropout if train and c.has_noise else 0.0
    # cuDNN's own dropout has a random state that a step's seed does not reach, so each layer then runs on its own.
    calls = layers if rate else 1
    states = [widen(c, state).contiguous().chunk(calls) for state in (hx if kind == "lstm" else [hx])]
    count = len(weights) // calls
    # cuDNN has a backward pass only in training mode.
    options = (has_biases, layers // calls, 0.0, torch.is_grad_enabled(), *layout)
    finals = []
    with torch.autocast(c.device.type, enabled=False):  # it would choose float16, whose gradients need loss scaling
        for i, state in enumerate(zip(*states, strict=True)):
            own = [widen(c, weight) for weight in weights[i * count : (i + 1) * count]]
            x = torch.dropout(x, rate, True) if i else widen(c, x)
            x, *final = getattr(torch, kind)(x, state if kind == "lstm" else state[0], own, *options)
            finals.append(final)
    return [x, *(finals[0] if calls == 1 else map(torch.cat, zip(*finals, strict=True)))]


ADAPTERS |= {kind: partial(_run_layers, kind) for kind in ("lstm", "gru", "rnn_tanh", "rnn_relu")}
