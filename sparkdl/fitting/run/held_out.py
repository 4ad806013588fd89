"""Held-out predictions for a fit on few rows.

The validation rows are used if there are enough. Otherwise additional networks are trained with one fold held out each,
as in cross-validation, so that the model itself keeps all its training rows.
"""

from __future__ import annotations

import logging
import math
import pickle
from collections import Counter
from dataclasses import replace
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from sparkdl import nn
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.fitting.run.batch_norm import measure_statistics
from sparkdl.fitting.run.finishing import FinishedLoop
from sparkdl.fitting.run.in_memory import Stop, initialize_network, train_in_memory
from sparkdl.fitting.shards.sample import Rows, read_weighted_rows
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.callbacks.base import Callbacks
from sparkdl.train.divided_muon import divide_orthogonalization

log = logging.getLogger(__name__)

FOLDS = 4
ENOUGH_ROWS = 80  # held out, after which no further fold gets a network
MIN_ROWS = 40  # distinct ones, that validate or are divided into folds
MIN_STEPS = 16  # a fit with fewer updates does not memorize its rows
MAX_WORK = 2e12  # forward operations of the further networks, which take the driver a few minutes
MAX_CONFLICTS = 0.05  # the share of repeated inputs with several labels, up to which repeated rows count as copies


class HeldOut(NamedTuple):
    """Outputs z (N, ...) for rows that the network has not trained on, with their targets y and weights w (N,)."""

    z: Array
    y: Array
    w: Array


def read_rows(model: TrainedModel, loop: FinishedLoop, split: str) -> Rows:
    """Return the network inputs, the targets and the weights of a split's rows with a positive weight."""
    x, y, w = read_weighted_rows(loop.shards, loop.backend, model.data.train_rows, split=split, info=model.data)
    return Rows(x[w > 0], y[w > 0], w[w > 0])


def predict_held_out(model: TrainedModel, loop: FinishedLoop, train: Rows, signals: TrainState) -> HeldOut | None:
    """Return outputs for held-out rows, or None if the fit is too small, too costly or has been stopped."""
    info = model.data
    originals = find_originals(train)
    # A random split keeps equal rows together. If rows repeat by chance, new rows are then easier than validation rows.
    is_representative = originals is not None or not info.spec.random_valid_fraction
    if originals is None:
        originals = np.arange(len(train.y))
    distinct = int(originals.max()) + 1
    if is_representative and info.valid_rows * distinct / len(originals) >= MIN_ROWS:
        x, y, w = read_rows(model, loop, "valid")
        return HeldOut(model.model.predict_raw(model.params, x), y, w)
    # The rows of a key follow each other, and stay together.
    folds = originals * FOLDS // distinct if info.spec.key else originals % FOLDS
    share = (model.saved_epoch or loop.fit_spec.training.epochs) / loop.fit_spec.training.epochs
    count = _count_networks(loop.planned, distinct, share)
    if not count:
        return None
    Callbacks(loop.callbacks).start_phase("checking for overfitting")
    z = np.zeros((len(folds), *loop.planned.model.out_shape), model.params.dtype)
    for fold in range(count):
        z[folds == fold] = _predict_fold(loop, train, folds == fold, share, signals)
        if signals.stop_reason is not None:
            return None
    return HeldOut(*(part[folds < count] for part in (z, train.y, train.w)))


def find_originals(rows: Rows) -> Array | None:
    """Return a group index (N,) that duplicate rows share, or None if inputs repeat only by chance.

    Duplicates, as from oversampling, must be held out together. Inputs that repeat by chance, such as a few categories,
    recur in new rows too. Chance repeats are recognized by conflicting labels, or by columns with too little entropy to
    identify a row.
    """
    flat = rows.x.reshape(len(rows.x), -1)
    cells = np.frompyfunc(pickle.dumps, 1, 1)(flat) if flat.dtype == object else flat
    numbers: dict[object, int] = {}
    keys = (tuple(row) if cells.dtype == object else row.tobytes() for row in cells)
    originals = np.array([numbers.setdefault(key, len(numbers)) for key in keys])
    repeated = np.count_nonzero(np.bincount(originals) > 1)
    if len(numbers) > (1 - MAX_CONFLICTS) * len(originals):
        return originals
    pairs = {(number, y.tobytes()) for number, y in zip(originals.tolist(), rows.y, strict=True)}
    conflicts = len(pairs) - len(numbers)
    distinct = cells[np.unique(originals, return_index=True)[1]]
    entropies = accumulate(map(_measure_entropy, distinct.T))
    is_identified = any(total > 2 * math.log(len(distinct)) for total in entropies)
    return originals if is_identified and conflicts <= MAX_CONFLICTS * repeated else None


def _measure_entropy(values: Array) -> float:
    shares = np.array([*Counter(values.tolist()).values()]) / len(values)
    return float(-shares @ np.log(shares))


def _count_networks(planned: FitSpec, rows: int, share: float) -> int:
    """Return how many cross-validation networks to train within the work limit, which may be 0.

    Each network trains for the fraction `share` of the planned epochs.
    """
    if planned.total_steps < MIN_STEPS or rows < MIN_ROWS:
        return 0
    passes = share * planned.training.epochs * planned.info.train_rows
    work = passes * planned.model.net.estimate_cost(planned.model.in_shape).work
    if work > MAX_WORK:
        inform(log, "a check for overfitting would take the driver too long. Set data.valid_fraction = 0.2 to get one")
    return min(FOLDS, math.ceil(ENOUGH_ROWS * FOLDS / rows), int(MAX_WORK / max(work, 1)))


def _predict_fold(loop: FinishedLoop, rows: Rows, is_held_out: Array, share: float, signals: TrainState) -> Array:
    """Train on the rows outside a fold for the fraction `share` of the planned updates. Return the fold's outputs."""
    x, y, w = (part[~is_held_out] for part in rows)
    task, run = initialize_network(_adapt_to_fold(loop.planned, len(y)), loop.freeze)
    batch = x, y, w if task.info.spec.weight else None
    train_in_memory(task, run, batch, (x[:0], y[:0], None), [Stop(signals, share * task.total_steps)])
    network, params = nn.unfreeze(task.model, run.params)
    return network.predict_raw(measure_statistics(network, params, x, y), rows.x[is_held_out])


def _adapt_to_fold(planned: FitSpec, rows: int) -> FitSpec:
    """Return the planned fit, adapted to train on one worker with only `rows` training rows."""
    training = replace(planned.training, virtual_workers=None, profile=False)
    if training.steps_per_epoch is not None:
        training = replace(training, steps_per_epoch=max(1, training.steps_per_epoch * rows // planned.info.train_rows))
    info = replace(planned.info, train_counts=(rows,), valid_counts=(0,))
    return divide_orthogonalization(replace(planned, info=info, training=training))
