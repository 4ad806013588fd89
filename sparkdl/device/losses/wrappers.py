"""The losses that apply other losses to ensemble members, positions or parts of the outputs."""

from __future__ import annotations

from torch import Tensor

from sparkdl.device.losses.sums import check_batch, repeat_rows
from sparkdl.device.lowering import LossSums, lowers, run_loss
from sparkdl.device.passes import Pass
from sparkdl.nn.layers.batch_ensemble import MemberMean


@lowers(MemberMean)
def _member_mean(loss: MemberMean, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    check_batch(loss, z, y, w)
    members = z.shape[1]
    weights = None if w is None else repeat_rows(w, members)
    total, weight = run_loss(loss.loss, z.flatten(0, 1), repeat_rows(y, members), weights, c)
    return total / members, weight / members
