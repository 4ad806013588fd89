"""Category dropout on a device, with the random numbers of `CategoryDropout.apply`."""

from __future__ import annotations

from typing import cast

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.columns.category_dropout import CategoryDropout
from sparkdl.columns.kinds.times import MAX_BLUR, SEASON_BLUR, YEAR, Time, TimeFeatureEncoder
from sparkdl.columns.vocabulary import UNSEEN
from sparkdl.data.shards.hashing import GOLDEN
from sparkdl.device.passes import Pass, upload

SIGN = -(2**63)  # flipping this bit orders int64 values like the uint64 values with their bits


class DeviceCategoryDropout:
    """Hides categories and blurs dates in rows of `width` inputs. Hashing on the host would take most of a step."""

    def __init__(self, dropout: CategoryDropout, width: int, device: torch.device) -> None:
        self._dropout = dropout
        draws = dropout.list_draws()
        self._later = draws[-1]
        effects = np.zeros((len(draws), width), np.float32)
        limits = np.array([[-np.inf], [UNSEEN]]).repeat(width, axis=1)
        for own, draw in zip(effects, draws, strict=True):
            own[draw.unseen + draw.zeroed] = 1
            limits[:, draw.zeroed] = 0
        self._effects = upload(effects, device)
        self._limits = upload(limits, device)
        self._thresholds = upload(np.array([draw.threshold + SIGN for draw in draws], np.int64), device)

    def draw_keys(self, rows: Array, epoch: int) -> tuple[Array, Array]:
        """Return the int64 keys of rows (N,) of the whole dataset, and of an epoch's draws."""
        return (rows.astype(np.uint64) * GOLDEN).view(np.int64), self._dropout.draw_keys(epoch).view(np.int64)

    def apply(self, x: Tensor, row_keys: Tensor, draw_keys: Tensor, c: Pass) -> Tensor:
        """Return a copy of float64 rows x (N, width) with hidden values."""
        draws = mix_signed(row_keys[:, None] + draw_keys)
        is_drawn = (draws ^ SIGN) < self._thresholds
        x = torch.where(is_drawn.float() @ self._effects > 0, x.clamp(*self._limits), x)
        for feature, at in self._later.blurred:
            shifts = draws[:, -1].double() * (2 / self._later.threshold) - 1
            is_blurred = is_drawn[:, -1:] & x[:, at].any(1, keepdim=True)  # a missing time stays missing
            x[:, at] = torch.where(is_blurred, _blur_dates(feature, x[:, at], shifts, c), x[:, at])
        return x


def mix_signed(z: Tensor) -> Tensor:
    """Compute `mix64` on int64 values, whose right shift fills in the sign."""
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, None)):
        z = z ^ ((z >> shift) & ((1 << 64 - shift) - 1))
        z = z if factor is None else z * (factor - 2**64)
    return z


def _blur_dates(feature: TimeFeatureEncoder, values: Tensor, shifts: Tensor, c: Pass) -> Tensor:
    """Do as `TimeFeatureEncoder.blur_dates` does, for times that are not missing."""
    half = float(np.ptp(np.quantile(feature.knots, [0.25, 0.75])))
    hides_year = feature.marks_later and half >= YEAR
    offsets = season_offsets = shifts * (YEAR if hides_year else min(MAX_BLUR, half))
    if hides_year or (feature.marks_later and half < YEAR / 3):
        season_offsets = (2 * (1024 * shifts % 1) - 1) * (SEASON_BLUR if hides_year else YEAR / 2)
    ranks = np.asarray(feature.trend_values_at_quantiles, np.float64)
    knots = np.asarray(feature.knots, np.float64)
    columns = list(values.unbind(1))
    columns[-1] = _interpolate(_interpolate(columns[-1].contiguous(), ranks, knots, c) + offsets, knots, ranks, c)
    if feature.marks_later:
        columns[-2] = torch.ones_like(shifts)
    for i, part in enumerate(cast(Time, feature.column.kind).parts):
        if part in ("yearday", "month"):
            angles = season_offsets * (2 * np.pi / YEAR)
            sin, cos = angles.sin(), angles.cos()
            own_sin, own_cos = columns[2 * i : 2 * i + 2]
            columns[2 * i : 2 * i + 2] = own_sin * cos + own_cos * sin, own_cos * cos - own_sin * sin
    return torch.stack(columns, 1)


def _interpolate(x: Tensor, xp: Array, fp: Array, c: Pass) -> Tensor:
    """Compute `np.interp`. The segments before the first and after the last point are flat."""
    slopes = np.divide(np.diff(fp), np.diff(xp), out=np.zeros(len(xp) - 1), where=np.diff(xp) > 0)
    segments = np.stack([np.r_[xp[0], xp], np.r_[fp[0], fp], np.r_[0, slopes, 0]], axis=1)
    at = torch.searchsorted(c.tensor(xp, torch.float64), x, right=True)
    start, value, slope = c.tensor(segments, torch.float64)[at].unbind(1)
    return torch.addcmul(value, slope, x - start)
