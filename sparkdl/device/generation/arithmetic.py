"""The operations of the rules of generation, on tensors."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.passes import Pass


@dataclass
class TorchArithmetic:
    """The `Arithmetic` of a pass. No method waits for the device."""

    c: Pass
    xp: Any = torch

    def constant(self, values: Array) -> Tensor:
        return self.c.tensor(values)

    def fill_rows(self, scores: Tensor, chosen: Tensor) -> None:
        scores.masked_fill_(chosen[:, None], -math.inf)

    def forbid(self, scores: Tensor, tokens: Tensor, chosen: Tensor) -> None:
        tokens, chosen = torch.broadcast_tensors(tokens, chosen)
        scores.scatter_add_(1, tokens.contiguous(), scores.new_zeros(tokens.shape).masked_fill_(chosen, -math.inf))

    def log_softmax(self, scores: Tensor) -> Tensor:
        return scores.log_softmax(1)

    def logsumexp(self, scores: Tensor) -> Tensor:
        return scores.logsumexp(1)

    def sort(self, values: Tensor) -> Tensor:
        return values.sort(1).values

    def find_largest(self, scores: Tensor, count: int) -> tuple[Tensor, Tensor]:
        return tuple(scores.topk(count, 1))

    pop_largest = find_largest
