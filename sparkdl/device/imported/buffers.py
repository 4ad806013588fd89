"""The rules of `nn/operators/buffers.py` on tensors: how a graph's buffers are read and updated."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from sparkdl.device.passes import Pass
from sparkdl.nn.operators.buffers import BASE, DIGIT_ATOL, DIGIT_RTOL, HIGH, HIGH_DIGITS
from sparkdl.nn.operators.program import Variable


def read_buffer(variable: Variable, p: Mapping[str, Tensor], dtype: torch.dtype) -> Tensor:
    """Return the value of a variable in `dtype`. Integers are rounded, because workers may have averaged them."""
    low = p[variable.name]
    if not variable.is_wide:
        return (low if dtype.is_floating_point else low.round()).to(dtype)
    whole = 0
    fraction = low.double()
    for power, digit in enumerate(p[variable.name + HIGH].double(), 1):
        nearest = digit.round()
        whole += nearest.to(torch.float64 if dtype.is_floating_point else torch.int64) * BASE**power
        fraction = fraction + (digit - nearest) * ~digit.isclose(nearest, DIGIT_RTOL, DIGIT_ATOL) * BASE**power
    return (whole + (fraction if dtype.is_floating_point else fraction.round().long())).to(dtype)


def propose_buffer(variable: Variable, p: Mapping[str, Tensor], old: Tensor, new: Tensor, rows: int, c: Pass) -> None:
    """Record the proposal of a pass over `rows` rows, which has changed a buffer from `old` to `new`."""
    if variable.rule == "mean":
        proposal = _store(variable, new)
    else:
        (scale,) = c.stage_context(lambda ctx: (np.array([(ctx.step_rows or rows) / max(rows, 1)]),))
        changes = _store(variable, new - old)
        proposal = {name: value + scale[0] * changes[name] for name, value in _store(variable, old).items()}
    for name, value in proposal.items():
        c.update_buffer(p[name], value)


def _store(variable: Variable, value: Tensor) -> dict[str, Tensor]:
    if not variable.is_wide:
        return {variable.name: value}
    is_finite = value.isfinite()
    rest = value.where(is_finite, 0)
    digits = []
    for _ in range(HIGH_DIGITS):
        digits.append(rest.fmod(BASE))
        rest = (rest - digits[-1]) // BASE
    return {variable.name: digits[0].where(is_finite, value), variable.name + HIGH: torch.stack([*digits[1:], rest])}
