"""Measuring BatchNorm's statistics with the final weights (Wu and Johnson, arXiv:2105.07576).

The running statistics average over the last updates. They fit the final weights only if those updates were small.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.api.model import TrainedModel
from sparkdl.api.training.finishing import FinishedLoop, Finisher, assess
from sparkdl.api.training.sample import count_scorable_rows, read_spaced_rows
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.data.info import encode_out_of_fold
from sparkdl.nn import BatchNorm, Ctx, Layer
from sparkdl.nn.containers.sequential import Container
from sparkdl.train import INTERRUPTED

MAX_ROWS = 1024
BATCH_SIZE = 32
SETTLED_STEPS = 200
SETTLED_RATE = 0.02  # of the peak rate


class BatchNormFinisher(Finisher):
    """Replaces running statistics that lag behind the weights."""

    def finish(self, model: TrainedModel, loop: FinishedLoop) -> TrainedModel:
        momentums = dict(_list_statistics(model.model.net, model.model.in_shape))
        if not momentums or loop.freeze or model.stop_reason == INTERRUPTED or _has_settled(model, loop):
            return assess(model, loop)
        loop.keep(model)
        x, y, _ = read_spaced_rows(loop.shards, loop.backend, min(MAX_ROWS, count_scorable_rows(model)))
        if len(x) < 2:
            return assess(model, loop)
        return assess(replace(model, params=_measure_statistics(model, x, y, momentums)), loop, is_changed=True)


def _has_settled(model: TrainedModel, loop: FinishedLoop) -> bool:
    record = model.saved_record
    return record.get("step", 0) >= SETTLED_STEPS and bool(record["lr"] <= SETTLED_RATE * loop.fit_spec.optimizer.lr)


def _list_statistics(layer: Layer, in_shape: Shape, prefix: str = "") -> Iterator[tuple[str, float]]:
    """Yield the name and the momentum of each running statistic."""
    if isinstance(layer, BatchNorm) and layer.momentum < 1:
        yield from ((prefix + name, layer.momentum) for name in ("mean", "var"))
    elif isinstance(layer, Container):
        for child in layer.children(in_shape):
            yield from _list_statistics(child.layer, child.in_shape, f"{prefix}{child.name}/")


def _measure_statistics(trained: TrainedModel, x: Array, y: Array, momentums: dict[str, float]) -> Array:
    """Return the parameters with the mean batch statistics of the stored rows x and their targets y."""
    model = trained.model
    params = trained.params.copy()
    sums = np.zeros_like(params)
    values = model.layout.view_by_name(params)
    names = momentums.keys() & values.keys()
    # From zero, a training pass reports (1 - momentum) times the batch's statistics for each row.
    for name in names:
        values[name][...] = 0
    ctx = Ctx(train=True, rng=np.random.default_rng(0))
    with single_threaded_blas(), np.errstate(all="ignore"):
        for rows in np.array_split(np.arange(len(x)), -(-len(x) // BATCH_SIZE)):
            model.accumulate_gradients(params, sums, encode_out_of_fold(trained.data, x[rows]), y[rows], None, ctx)
    totals = model.layout.view_by_name(sums)
    for name in names:
        values[name][...] = totals[name] / (len(x) * (1 - momentums[name]))
    return params if all(np.isfinite(values[name]).all() for name in names) else trained.params
