"""The scaling of real-valued targets, including those that span orders of magnitude."""

from __future__ import annotations

import logging
from dataclasses import replace

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.data import DataInfo
from sparkdl.data.stats.quantiles import hide_rare_numbers
from sparkdl.nn import MAE, AsinhScaled, Loss, MemberMean, Quantile
from sparkdl.nn.losses.standardized import adapt_to_target_scale, unwrap_loss

log = logging.getLogger(__name__)

DENSE_SHARE = 0.1  # of the distinct values; the shortest interval that holds them is the linear range
MIN_DENSE_VALUES = 4
MAX_SPREAD = 50.0  # a standard deviation of more linear ranges leaves standardized targets too close to tell apart
TAIL_SHARE = 0.01
MAX_TAIL_FACTOR = 10.0  # warn if the tails multiply the standard deviation by more


def scale_targets(loss: Loss, data: DataInfo) -> tuple[Loss, DataInfo]:
    """Wrap a loss so that the network learns targets of unit scale. Record the scaling in the returned `DataInfo`."""
    if isinstance(loss, MemberMean):
        inner, data = scale_targets(loss.loss, data)
        return replace(loss, loss=inner), data
    assert data.target_scale is not None
    spec = data.spec
    sample = data._target_sample  # None if the mean and the standard deviation are given
    if sample is not None and spec.target_center is None and spec.reading.transforms_targets:
        std = np.array(data.target_scale[1])
        center, width = np.array([_find_densest_interval(column, spec.min_stored_rows) for column in sample.T]).T
        if not isinstance(unwrap_loss(loss), MAE | Quantile):  # only quantiles survive a monotonic transform
            _warn_of_extreme_targets(loss, spec.label_name, sample, std)
        elif (std > MAX_SPREAD * width).any():
            width = np.where(np.isfinite(width), width, std)
            spec = replace(spec, target_center=tuple(center), target_width=tuple(width))
    if spec.target_center is None or spec.target_width is None:
        return adapt_to_target_scale(loss, *data.target_scale), data
    transform = AsinhScaled(loss, spec.target_center, spec.target_width)
    scale = data.target_scale
    if sample is not None:
        t = transform._transform(sample)
        scale = tuple(t.mean(axis=0).tolist()), tuple(np.where(t.std(axis=0) > 0, t.std(axis=0), 1.0).tolist())
    return replace(transform, loss=adapt_to_target_scale(loss, *scale)), replace(data, spec=spec, target_scale=scale)


def _find_densest_interval(values: Array, min_rows: int) -> tuple[float, float]:
    """Return the center and the width of the shortest interval with DENSE_SHARE of the distinct values.

    A frequent value, such as 0, thus cannot shrink the interval to a point. With too few values, the width is infinite.
    Neither end is the value of fewer than `min_rows` rows.
    """
    values = np.nan_to_num(hide_rare_numbers(values, min_rows))
    distinct = np.unique(values)
    gaps = max(MIN_DENSE_VALUES, round(DENSE_SHARE * len(distinct))) - 1
    if len(distinct) <= gaps:
        return float(np.median(values)), np.inf
    widths = distinct[gaps:] - distinct[:-gaps]
    first = int(widths.argmin())
    return float(distinct[first] + widths[first] / 2), float(widths[first])


def _warn_of_extreme_targets(loss: Loss, label: str, sample: Array, std: Array) -> None:
    """Warn if the few most extreme targets account for nearly all of the standard deviation `std`."""
    tail = max(1, round(TAIL_SHARE * len(sample)))
    if len(sample) < 2 * tail + MIN_DENSE_VALUES or not loss.of_errors:
        return
    for column, total in zip(np.sort(sample, axis=0).T, std, strict=True):
        core = column[tail:-tail]
        if 0 < MAX_TAIL_FACTOR * core.std() < total:
            inform(
                log,
                "label %r: a few extreme values dominate %s. Nearly all rows lie between %.4g and %.4g, but the "
                'standard deviation is %.4g. Remove them if they are errors, or predict the median with loss "mae".',
                label,
                type(loss).__name__,
                core[0],
                core[-1],
                total,
            )
            return
