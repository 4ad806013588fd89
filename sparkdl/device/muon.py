"""Muon's update of the matrices on a device, where matrices of similar shapes are orthogonalized as one batch."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.parameter_sets import ParameterSet
from sparkdl.optim.muon import CUBIC, LINEAR, QUINTIC, UPDATE_RMS, MatrixStack, Muon

MAX_PADDING_COST = 2e9  # multiply-adds, which take about as long as launching another batch's kernels


class MuonStep:
    """Updates the parameters in `stacks`. With `is_bfloat16`, the Newton-Schulz iteration runs in that type."""

    def __init__(self, muon: Muon, stacks: Sequence[MatrixStack], like: Tensor, is_bfloat16: bool) -> None:
        self._muon = muon
        self._dtype = torch.bfloat16 if is_bfloat16 else like.dtype
        self._members = ParameterSet([stack.segment for stack in stacks], like)
        rates = [muon.get_lr_multiplier(at) for at, _ in stacks]
        decays = [0.0 if muon.is_exempt_from_decay(at) else muon.weight_decay for at, _ in stacks]
        lengths = [UPDATE_RMS * math.sqrt(max(shape[1:])) for _, shape in stacks]
        self._decays, self._lengths = (
            self._members.spread(like.new_tensor(rates) * like.new_tensor(values)) for values in (decays, lengths)
        )
        sizes = [math.prod(stack.shape) for stack in stacks]
        positions = torch.arange(sum(sizes), device=like.device)
        matrices = [part.view(stack.shape) for part, stack in zip(positions.split(sizes), stacks, strict=True)]
        self._batches = _batch_positions([m if m.shape[1] <= m.shape[2] else m.mT for m in matrices], sum(sizes))
        self._order = torch.cat([batch.flatten() for batch in self._batches]).argsort()[: sum(sizes)].clone()

    def step(self, params: Tensor, grad: Tensor, state: Mapping[str, Tensor], lr: Tensor, accepted: Tensor) -> None:
        """Update the matrices and their moments in place, if `accepted` is true."""
        muon = self._muon
        g = self._members.gather(grad)
        with self._members.edit([params, state["m"], state["v"]], accepted) as (w, m, v):
            nesterov = F.pad(g.lerp(m, muon.momentum**2), (0, 1))  # the padding reads this zero
            directions = [self._orthogonalize(nesterov.take(batch)).flatten() for batch in self._batches]
            m.lerp_(g, 1 - muon.momentum)
            v.lerp_(g * g, 1 - muon.beta2)
            w -= lr * (w * self._decays).addcmul_(torch.cat(directions).take(self._order), self._lengths)

    def _orthogonalize(self, x: Tensor) -> Tensor:
        """Move the singular values of wide matrices (B, rows, columns) close to 1. Rows and columns of zeros stay."""
        x = (x / torch.linalg.vector_norm(x, dim=(1, 2), keepdim=True).clamp(min=self._muon.eps)).to(self._dtype)
        for _ in range(self._muon.iterations):
            gram = x @ x.mT
            x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=CUBIC, alpha=QUINTIC), x, beta=LINEAR)
        return x


def _batch_positions(stacks: list[Tensor], padding: int) -> list[Tensor]:
    """Join stacks (depth, rows, columns) of positions into a few, padded to multiples of 8 with the index `padding`."""

    def find_shape(group: list[Tensor]) -> tuple[int, int]:
        rows, columns = (-(-max(stack.shape[axis] for stack in group) // 8) * 8 for axis in (1, 2))
        return rows, columns

    def estimate_cost(group: list[Tensor]) -> int:
        rows, columns = find_shape(group)
        return sum(map(len, group)) * rows * rows * columns

    groups: list[list[Tensor]] = []
    for stack in sorted(stacks, key=lambda stack: stack.shape[1:], reverse=True):
        joined = [*groups[-1], stack] if groups else []
        if joined and estimate_cost(joined) - sum(estimate_cost([each]) for each in joined) <= MAX_PADDING_COST:
            groups[-1] = joined
        else:
            groups.append([stack])
    return [
        torch.cat([F.pad(s, (0, columns - s.shape[2], 0, rows - s.shape[1]), value=padding) for s in group])
        for group, (rows, columns) in zip(groups, map(find_shape, groups), strict=True)
    ]
