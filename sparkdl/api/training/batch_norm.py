"""Measuring BatchNorm's statistics with the final weights (Wu and Johnson, arXiv:2105.07576).

The running statistics average over the last updates. They fit the final weights only if those updates were small.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from sparkdl._typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.api.training.finishing import FinishedLoop, Finisher, assess
from sparkdl.api.training.sample import count_scorable_rows, read_spaced_rows
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.data.info import encode_out_of_fold
from sparkdl.nn import Ctx
from sparkdl.nn.transforms.running_statistics import iter_running_statistics
from sparkdl.train import INTERRUPTED

MAX_ROWS = 1024
BATCH_SIZE = 32
SETTLED_STEPS = 200
SETTLED_RATE = 0.02  # of the peak rate


class BatchNormFinisher(Finisher):
    """Replaces running statistics that lag behind the weights."""

    def finish(self, model: TrainedModel, loop: FinishedLoop) -> TrainedModel:
        updates = list(iter_running_statistics(model.model.net, model.model.in_shape))
        momentums = dict(updates)
        # A layer that runs twice in a pass has no single set of statistics.
        is_measurable = 0 < len(updates) == len(momentums.keys() & model.model.layout.shapes().keys())
        if not is_measurable or loop.freeze or model.stop_reason == INTERRUPTED or _has_settled(model, loop):
            return assess(model, loop)
        loop.keep(model)
        x, y, _ = read_spaced_rows(loop.shards, loop.backend, min(MAX_ROWS, count_scorable_rows(model)))
        if len(x) < 2:
            return assess(model, loop)
        return assess(replace(model, params=_measure_statistics(model, x, y, momentums)), loop, is_changed=True)


def _has_settled(model: TrainedModel, loop: FinishedLoop) -> bool:
    record = model.saved_record
    return record.get("step", 0) >= SETTLED_STEPS and bool(record["lr"] <= SETTLED_RATE * loop.fit_spec.optimizer.lr)


def _measure_statistics(trained: TrainedModel, x: Array, y: Array, momentums: dict[str, float]) -> Array:
    """Return the parameters with the mean batch statistics of the stored rows x and their targets y."""
    model = trained.model
    params = trained.params.copy()
    sums = np.zeros_like(params)
    values = model.layout.view_by_name(params)
    # From zero, a training pass reports (1 - momentum) times the batch's statistics for each row.
    for name in momentums:
        values[name][...] = 0
    ctx = Ctx(train=True, rng=np.random.default_rng(0))
    order = np.random.default_rng(0).permutation(len(x))  # neighbors may be copies or share a key
    with single_threaded_blas(), np.errstate(all="ignore"):
        for rows in np.array_split(order, -(-len(x) // BATCH_SIZE)):
            model.accumulate_gradients(params, sums, encode_out_of_fold(trained.data, x[rows]), y[rows], None, ctx)
    totals = model.layout.view_by_name(sums)
    for name in momentums:
        values[name][...] = totals[name] / (len(x) * (1 - momentums[name]))
    return params if all(np.isfinite(values[name]).all() for name in momentums) else trained.params
