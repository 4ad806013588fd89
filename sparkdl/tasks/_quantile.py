"""Quantile regression: several quantiles of one target, calibrated on the validation rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from sparkdl._base.limits import check_memory
from sparkdl._base.typing import Array, Shape
from sparkdl.data import DataInfo
from sparkdl.nn import AsinhScaled, Layer, Loss, MemberMean, Model
from sparkdl.nn.losses.regression import Quantile
from sparkdl.nn.losses.standardized import replace_innermost_loss, unwrap_loss
from sparkdl.tasks.base import Task
from sparkdl.tasks.decoders import Decoder, ValueDecoder
from sparkdl.train import Metric
from sparkdl.train.metrics import Pinball

MIN_TAIL_ROWS = 10  # with fewer validation rows expected beyond a quantile, its shift would be mostly noise
TOLERANCE = 1e-6  # relative; in floating point, 100 * (1 - 0.9) is below 10 and 100 * 0.07 is above 7
EDGES = 1e-8 * np.sinh(np.linspace(-40, 40, 8001))  # in standard deviations; neighbors differ by 1 %


class QuantileRegression(Task):
    """Predicts the quantiles that the `Quantile` loss lists."""

    name = "quantile"
    default_loss = Quantile()
    primary_metric = Pinball()

    def accepts_loss(self, loss: Loss) -> bool:
        return isinstance(unwrap_loss(loss), Quantile)

    def adapt_loss(self, loss: Loss, net: Layer, data: DataInfo) -> tuple[Loss, DataInfo]:
        inner = _unwrap_quantile_loss(loss)
        if inner.calibrate and data.valid_rows:
            needed = 2 * len(inner.levels) * EDGES.nbytes  # the histograms and their cumulative sums
            remedy = "List fewer in loss.quantiles, or set loss.calibrate = false."
            check_memory(needed, f"The calibration of {len(inner.levels):,} quantiles", remedy)
        return super().adapt_loss(loss, net, data)

    def draw_examples(self, rng: np.random.Generator, model: Model, data: DataInfo) -> tuple[Array, Array]:
        return super().draw_examples(rng, model, data)[0], rng.random((data.train_rows, 1))

    def calibrate(self, loss: Loss, valid_rows: int, measure: Callable[[Metric], Any]) -> Loss:
        # A network fits its training rows better than new rows, so its outer quantiles tend to be too narrow. As in
        # conformalized quantile regression (Romano et al. 2019), quantile q is shifted by the q-quantile of its
        # validation residuals.
        inner = _unwrap_quantile_loss(loss)
        if not inner.calibrate:
            return loss
        is_reliable = [valid_rows * min(q, 1 - q) >= MIN_TAIL_ROWS * (1 - TOLERANCE) for q in inner.levels]
        shifts = np.where(is_reliable, measure(_ResidualQuantiles(inner, _find_transform(loss))) or 0.0, 0.0)
        shifted = replace(inner, offsets=(shifts + (inner.offsets or 0.0)).tolist())
        return replace_innermost_loss(loss, shifted)

    def create_decoder(self, loss: Loss, data: DataInfo, shape: Shape) -> Decoder:
        return ValueDecoder(shape, targets=_unwrap_quantile_loss(loss).levels)

    def describe_prediction(self, loss: Loss, data: DataInfo) -> str:
        levels = _unwrap_quantile_loss(loss).levels
        listed = f"the quantiles {', '.join(map(str, levels))}" if len(levels) <= 5 else f"{len(levels):,} quantiles"
        return f"predicts {listed} of {data.spec.label_name!r}"

    def predict_baseline(self, loss: Loss, data: DataInfo, y: Array, w: Array) -> Array:
        return compute_weighted_quantiles(y.reshape(-1), w, _unwrap_quantile_loss(loss).levels)


def compute_weighted_quantiles(values: Array, w: Array, levels: Sequence[float]) -> Array:
    """For each level q, find the smallest of N values at which their cumulative weight reaches the share q."""
    order = np.argsort(values)
    return np.asarray(values[order][_locate_shares(w[order].cumsum(), levels)])


def _locate_shares(cumulative: Array, levels: float | Sequence[float]) -> Array:
    """Find the first positions at which cumulative weights reach these shares of their total."""
    return np.asarray(np.searchsorted(cumulative, np.multiply(levels, cumulative[-1] * (1 - TOLERANCE))))


def _find_transform(loss: Loss) -> AsinhScaled | None:
    loss = loss.loss if isinstance(loss, MemberMean) else loss
    return loss if isinstance(loss, AsinhScaled) else None


def _unwrap_quantile_loss(loss: Loss) -> Quantile:
    inner = unwrap_loss(loss)
    assert isinstance(inner, Quantile)
    return inner


@dataclass(frozen=True)
class _ResidualQuantiles(Metric):
    """Estimates quantiles of the residual `y - prediction` from histograms that are summed over the workers."""

    name = "shifts"
    target = "values"

    loss: Quantile
    transform: AsinhScaled | None  # in whose units the shifts apply

    def accumulator_size(self, out_shape: Shape) -> int:
        return len(self.loss.levels) * len(EDGES)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        if self.transform is not None:
            y = self.transform._transform(y)
            pred = self.transform._transform(pred)
        bins = np.searchsorted(EDGES[:-1], (y.reshape(-1, 1) - pred) / self.loss.std)
        np.add.at(acc, (bins + len(EDGES) * np.arange(pred.shape[1])).ravel(), np.repeat(w, pred.shape[1]))

    def result(self, acc: Array) -> list[Any]:
        pairs = zip(self.loss.levels, acc.reshape(-1, len(EDGES)).cumsum(axis=1), strict=True)
        return [self.loss.std * float(EDGES[_locate_shares(counts, q)]) for q, counts in pairs]
