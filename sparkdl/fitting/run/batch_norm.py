"""Measuring BatchNorm's statistics with the final weights (Wu and Johnson, arXiv:2105.07576).

The running statistics average over the last updates. They fit the final weights only if those updates were small.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.backends import Backend, Shards
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.data.info import encode_out_of_fold
from sparkdl.fitting.shards.sample import count_scorable_rows, read_spaced_rows
from sparkdl.nn import Ctx, Model
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.nn.transforms.running_statistics import iter_running_statistics
from sparkdl.train import FitSpec

MAX_ROWS = 1024
BATCH_SIZE = 32
SETTLED_STEPS = 200
SETTLED_RATE = 0.02  # of the peak rate


def settle_statistics(model: TrainedModel, fit_spec: FitSpec, shards: Shards, backend: Backend) -> TrainedModel:
    """Re-estimate BatchNorm's running statistics, unless the model has trained long and ended at a low rate."""
    record = model.saved_record
    has_settled = record.get("step", 0) >= SETTLED_STEPS and record["lr"] <= SETTLED_RATE * fit_spec.optimizer.lr
    return model if has_settled else remeasure_statistics(model, shards, backend)


def may_measure_statistics(model: TrainedModel, fit_spec: FitSpec) -> bool:
    """Return whether BatchNorm's running statistics may be re-estimated after training.

    They may not if the network is imported or partly frozen, or if the user has turned off `training.recipe`.
    """
    is_imported = any(layer.is_imported for layer, _ in iter_layers(model.model.net, model.model.in_shape))
    return not is_imported and fit_spec.training.recipe is not False and not fit_spec.model.layout.constants


def remeasure_statistics(model: TrainedModel, shards: Shards, backend: Backend) -> TrainedModel:
    """Re-estimate BatchNorm's running statistics on training rows. Return `model` itself if it has none."""
    if not _find_momentums(model.model):
        return model
    x, y, _ = read_spaced_rows(shards, backend, min(MAX_ROWS, count_scorable_rows(model)))
    params = measure_statistics(model.model, model.params, x, y, partial(encode_out_of_fold, model.data))
    return replace(model, params=params)


def _find_momentums(model: Model) -> dict[str, float]:
    """Return the momentum of each running statistic, or {} if the statistics cannot be measured."""
    updates = list(iter_running_statistics(model.net, model.in_shape))
    momentums = dict(updates)
    # A layer that runs twice in a pass has no single set of statistics.
    return momentums if len(updates) == len(momentums.keys() & model.layout.shapes().keys()) else {}


def measure_statistics(
    model: Model, trained: Array, x: Array, y: Array, encode: Callable[[Array], Array] = np.asarray
) -> Array:
    """Return the parameters `trained` with BatchNorm's running statistics re-estimated on the inputs `encode(x)`."""
    momentums = _find_momentums(model)
    if not momentums or len(x) < 2:
        return trained
    params = trained.copy()
    sums = np.zeros_like(params)
    values = model.layout.view_by_name(params)
    # From zero, a training pass reports (1 - momentum) times the batch's statistics for each row.
    for name in momentums:
        values[name][...] = 0
    ctx = Ctx(train=True, rng=np.random.default_rng(0))
    order = np.random.default_rng(0).permutation(len(x))  # neighbors may be copies or share a key
    with single_threaded_blas(), np.errstate(all="ignore"):
        for rows in np.array_split(order, -(-len(x) // BATCH_SIZE)):
            model.accumulate_gradients(params, sums, encode(x[rows]), y[rows], None, ctx)
    totals = model.layout.view_by_name(sums)
    for name in momentums:
        values[name][...] = totals[name] / (len(x) * (1 - momentums[name]))
    return params if all(np.isfinite(values[name]).all() for name in momentums) else trained
