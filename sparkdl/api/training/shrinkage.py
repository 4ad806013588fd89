"""Shrinking the outputs of a network that has trained on few rows toward the best constant.

A network that has memorized its rows is overconfident on new ones. Its outputs z become c + s (z - c), where c gives
the baseline's prediction, and s <= 1 minimizes the loss on held-out rows. For a classifier, this is temperature scaling
(Guo et al., arXiv:1706.04599) with the class frequencies as its limit. The output layer absorbs the map.

Without validation rows, further networks hold out one fold each, so that the model itself trains on all rows.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from sparkdl import nn
from sparkdl._stopping import get_stop_request
from sparkdl._typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.api.training.baseline import find_constant_outputs, predict_constant
from sparkdl.api.training.batch_norm import measure_statistics
from sparkdl.api.training.finishing import FinishedLoop
from sparkdl.api.training.in_memory import Stop, initialize_network, train_in_memory
from sparkdl.api.training.sample import MAX_SCORED_VALUES, Rows, read_weighted_rows
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.train import INTERRUPTED, FitSpec, TrainState
from sparkdl.train.callbacks.base import Callbacks
from sparkdl.train.divided_muon import divide_orthogonalization
from sparkdl.train.interrupt import stop_on_interrupt

log = logging.getLogger(__name__)

FOLDS = 4
MAX_NETWORKS = 2  # each holds out one fold. More networks choose no better scale
ENOUGH_ROWS = 100  # held out, after which no further network trains
MIN_ROWS = 20  # held out in all
MIN_STEPS = 16  # a fit with fewer updates does not memorize its rows
MAX_WORK = 2e11  # forward operations of the folds, which take the driver some seconds
SCALES = np.linspace(1, 0.02, 50)  # never 0, which would lose the ranking
STANDARD_ERRORS = 1.0  # by which a scale must lower the loss
GROUPS = 20  # of rows, from which that standard error is estimated
LOW_SCALE = 0.5


class HeldOut(NamedTuple):
    """Outputs z (N, ...) for rows that the network has not trained on, with their targets y and weights w (N,)."""

    z: Array
    y: Array
    w: Array


def shrink_outputs(model: TrainedModel, loop: FinishedLoop) -> tuple[TrainedModel, tuple[str, ...]]:
    """Return the model with shrunken outputs, and a warning if it overfits. After a failure, return it unchanged."""
    info = model.data
    task = model._task
    is_suited = task.needs_label and not task.calibrates and model.model.loss.comparable and not info.spec.has_masks
    is_small = info.train_rows * (math.prod(info.shape) + math.prod(model.model.out_shape)) <= MAX_SCORED_VALUES
    if not is_suited or not is_small or loop.planned.teacher is not None:
        return model, ()
    signals = TrainState(np.zeros(0))
    try:
        with stop_on_interrupt(signals, cancels_jobs=True), single_threaded_blas(), np.errstate(all="ignore"):
            shrunk, warnings = _shrink(model, loop, signals)
    except Exception as error:
        get_stop_request().abort_if_cancelled(error)
        log.warning("the model is trained, but was not checked for overfitting: %s: %s", type(error).__name__, error)
        shrunk, warnings = model, ()
    return (shrunk, warnings) if signals.stop_reason is None else (replace(model, stop_reason=INTERRUPTED), ())


def _shrink(model: TrainedModel, loop: FinishedLoop, signals: TrainState) -> tuple[TrainedModel, tuple[str, ...]]:
    info = model.data
    train = _read_rows(model, loop, "train", info.train_rows)
    constant = find_constant_outputs(model.model, _predict_smoothed_constant(model, train))
    if constant is None:
        return model, ()
    if info.valid_rows:
        x, y, w = _read_rows(model, loop, "valid", min(info.valid_rows, info.train_rows))
        held_out = HeldOut(model.model.predict_raw(model.params, x), y, w)
    else:
        held_out = _cross_validate(loop, train, signals)
    if len(held_out.y) < MIN_ROWS or (scale := choose_scale(model.model.loss, held_out, constant)) == 1:
        return model, ()
    params = _scale_output_layers(model, train.x[:GROUPS], constant, scale)
    finding = f"the network overfits its {info.train_rows:,} training rows"
    if params is not None:
        model = replace(model, params=params)
        finding += f", so its outputs were shrunk toward the baseline's by a factor of {scale:.2g}"
    if scale > LOW_SCALE:
        log.info("%s", finding)
        return model, ()
    return model, (f"{finding}. Add rows, remove uninformative features, or try a smaller network",)


def _read_rows(model: TrainedModel, loop: FinishedLoop, split: str, count: int) -> Rows:
    """Return the network inputs, the targets and the weights of a split's rows that have a weight."""
    x, y, w = read_weighted_rows(loop.shards, loop.backend, count, split=split, info=model.data)
    return Rows(x[w > 0], y[w > 0], w[w > 0])


def _predict_smoothed_constant(model: TrainedModel, train: Rows) -> Array:
    """Return the baseline's prediction. A class without a training row keeps the probability of half a row."""
    prediction = predict_constant(model.model, model.data, train.y, train.w)
    floor = 0.5 / len(train.y)
    if not model._task.is_classification or floor <= prediction.min() <= prediction.max() <= 1 - floor:
        return prediction
    clipped = prediction.clip(floor, 1 - floor)
    return clipped / clipped.sum() if model.classes and len(clipped) > 1 else clipped


def _cross_validate(loop: FinishedLoop, rows: Rows, signals: TrainState) -> HeldOut:
    """Train a network without each of some folds, and return their outputs for those folds."""
    planned = loop.planned
    count = len(rows.y)
    folds = _count_folds(planned, count)
    # The rows of a key follow each other, and must stay together. Copies do too, but with few distinct rows a fold that
    # took all copies of a row would take a whole combination of features and label.
    fold_of = np.arange(count) * FOLDS // count if planned.info.spec.key else np.arange(count) % FOLDS
    z = np.zeros((count, *planned.model.out_shape), planned.training.dtype)
    if folds:
        Callbacks(loop.callbacks).start_phase("checking for overfitting")
    for fold in range(folds):
        is_held_out = fold_of == fold
        x, y, w = (part[~is_held_out] for part in rows)
        task, run = initialize_network(_adapt_to_fold(planned, len(y)), loop.freeze)
        batch = x, y, w if task.info.spec.weight else None
        train_in_memory(task, run, batch, (x[:0], y[:0], None), [Stop(signals)])
        if signals.stop_reason is not None:
            return HeldOut(z[:0], y[:0], w[:0])
        network, params = nn.unfreeze(task.model, run.params)
        z[is_held_out] = network.predict_raw(measure_statistics(network, params, x, y), rows.x[is_held_out])
    return HeldOut(*(part[fold_of < folds] for part in (z, rows.y, rows.w)))


def _count_folds(planned: FitSpec, rows: int) -> int:
    """Return the number of folds that get a network."""
    if planned.total_steps < MIN_STEPS or MAX_NETWORKS * rows < FOLDS * MIN_ROWS:
        return 0
    work = rows * planned.training.epochs * planned.model.net.estimate_cost(planned.model.in_shape).work
    return min(MAX_NETWORKS, math.ceil(ENOUGH_ROWS * FOLDS / rows), int(MAX_WORK / max(work, 1)))


def _adapt_to_fold(planned: FitSpec, rows: int) -> FitSpec:
    """Return the fit on one worker and fewer rows."""
    training = replace(planned.training, virtual_workers=None, profile=False)
    if training.steps_per_epoch is not None:
        training = replace(training, steps_per_epoch=max(1, training.steps_per_epoch * rows // planned.info.train_rows))
    info = replace(planned.info, train_counts=(rows,), valid_counts=(0,))
    return divide_orthogonalization(replace(planned, info=info, training=training))


def choose_scale(loss: nn.Loss, rows: HeldOut, constant: Array) -> float:
    """Return the scale with the lowest loss, or 1 if chance explains that gain."""

    def sum_losses(scale: float, part: slice = slice(None)) -> float:
        z = constant + scale * (rows.z[part] - constant)
        return loss(z.astype(rows.z.dtype), rows.y[part], rows.w[part])[0]

    best = min(SCALES.tolist(), key=sum_losses)
    groups = [slice(group, None, GROUPS) for group in range(GROUPS)]
    gains = np.array([sum_losses(1, group) - sum_losses(best, group) for group in groups])
    return float(best) if gains.mean() > STANDARD_ERRORS * gains.std(ddof=1) / math.sqrt(GROUPS) else 1.0


def _list_output_layers(model: nn.Model) -> list[str]:
    """Return the path of the last layer with parameters, or of that layer in each branch that the output sums."""
    paths = [segment.name.rpartition("/")[0] for segment in model.layout.trainable_segments]
    nodes = model.net.nodes if isinstance(model.net, nn.Graph) else ()
    branches = nodes[-1].inputs if nodes and nodes[-1].merge == "add" and nodes[-1].layer is None else ()
    last_paths = {path.partition("/")[0]: "/".join(path.split("/")[:2]) for path in paths}
    return [last_paths[branch] for branch in branches if branch in last_paths] or paths[-1:]


def _scale_output_layers(trained: TrainedModel, x: Array, constant: Array, scale: float) -> Array | None:
    """Return parameters whose outputs for x are shrunk, or None if the output layers cannot absorb that map."""
    model = trained.model
    params = trained.params.copy()
    views = model.layout.view_by_name(params)
    layers = _list_output_layers(model)
    bias = views.get(f"{layers[-1]}/b")
    if bias is None or bias.size != constant.size:
        return None
    for name, values in views.items():
        if name.startswith(tuple(f"{layer}/" for layer in layers)):
            values *= scale
    bias += (1 - scale) * constant.reshape(bias.shape)
    z = model.predict_raw(trained.params, x)
    expected = constant + scale * (z - constant)
    is_exact = np.abs(model.predict_raw(params, x) - expected).max() <= 0.01 * np.abs(z - constant).max()
    return params if is_exact else None
