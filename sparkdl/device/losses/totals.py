"""The losses that only add up what the network has computed."""

from __future__ import annotations

from torch import Tensor

from sparkdl.device.losses.sums import sum_rows
from sparkdl.device.lowering import LossSums, lowers
from sparkdl.device.passes import Pass
from sparkdl.nn.layers.next_item import LOSS, TARGETS
from sparkdl.nn.losses.sampled_softmax import SampledSoftmax
from sparkdl.nn.losses.token_mean import TokenMean


@lowers(TokenMean)
def _token_mean(loss: TokenMean, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    return sum_rows(z, w), sum_rows(y[:, 0], w)


@lowers(SampledSoftmax)
def _sampled_softmax(loss: SampledSoftmax, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    return sum_rows(z[:, LOSS], w), sum_rows(z[:, TARGETS].detach(), w)
