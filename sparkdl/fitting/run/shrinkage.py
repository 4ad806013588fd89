"""Shrinking the outputs of a network that has trained on few rows.

A network that has memorized its rows is overconfident on new ones. Its outputs z become c + s (z - c), where s <= 1
minimizes the loss on held-out rows, and the output layer absorbs that map. For a classifier, c is 0, which keeps
the predicted classes (temperature scaling; Guo et al., arXiv:1706.04599). For a regression, and for a classifier whose
loss is far lower that way, c gives the baseline's prediction.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from sparkdl import nn
from sparkdl._base.logs import inform
from sparkdl._base.stopping import get_stop_request
from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.fitting.run.baseline import find_constant_outputs, predict_constant
from sparkdl.fitting.run.finishing import FinishedLoop, assess
from sparkdl.fitting.run.held_out import HeldOut, predict_held_out, read_rows
from sparkdl.fitting.run.verdict import add_warnings
from sparkdl.fitting.shards.sample import MAX_SCORED_VALUES, Rows
from sparkdl.train import TrainState
from sparkdl.train.interrupt import INTERRUPTED, stop_on_interrupt

log = logging.getLogger(__name__)

SCALES = np.linspace(1, 0.02, 50)  # never 0, which would lose the ranking
STANDARD_ERRORS = 1.0  # by which a scale must lower the loss
GROUPS = 20  # of rows, from which that standard error is estimated
MUCH_WORSE = 1.25  # times the baseline's loss. Then any gain counts, also one from a few rows of a rare class
CLASS_CHANGE_GAIN = 0.1  # the share of the loss that justifies predicting other classes
LOW_SCALE = 0.5  # gets a warning
VERIFIED_ROWS = 16


class Shrinkage(NamedTuple):
    """The map from outputs z to `center + scale * (z - center)`, and its loss on the held-out rows."""

    center: Array
    scale: float
    loss: float


def shrink_and_assess(model: TrainedModel, loop: FinishedLoop, *, is_changed: bool = False) -> TrainedModel:
    """Shrink an overfitted model's outputs toward a constant prediction, then calibrate it and add its verdict.

    If the shrinking fails, log a warning and continue with the unchanged model.
    """
    if not _can_shrink(model) or loop.planned.teacher is not None:
        return assess(model, loop, is_changed=is_changed)
    stopped = replace(model, stop_reason=INTERRUPTED)
    loop.keep(stopped)
    signals = TrainState(np.zeros(0))
    try:
        with stop_on_interrupt(signals, cancels_jobs=True), single_threaded_blas(), np.errstate(all="ignore"):
            shrunk, warnings = _shrink(model, loop, signals)
    except Exception as error:
        get_stop_request().abort_if_cancelled(error)
        inform(log, "the model is trained, but was not checked for overfitting: %s: %s", type(error).__name__, error)
        shrunk, warnings = model, ()
    if signals.stop_reason is not None:
        return stopped
    return add_warnings(assess(shrunk, loop, is_changed=is_changed or shrunk is not model), warnings)


def _can_shrink(model: TrainedModel) -> bool:
    """Return whether a model's outputs can be shrunk toward a constant prediction to counter overfitting.

    The model must predict one label per row, its task must not calibrate it later, and its training rows must fit in
    the driver's memory.
    """
    info = model.data
    task = model.bound_task
    predicts_rows = task.needs_label and not info.spec.label_position
    is_suited = predicts_rows and not task.calibrates and model.model.loss.comparable
    values = info.train_rows * (math.prod(info.shape) + math.prod(model.model.out_shape))
    return is_suited and values <= MAX_SCORED_VALUES


def _shrink(model: TrainedModel, loop: FinishedLoop, signals: TrainState) -> tuple[TrainedModel, tuple[str, ...]]:
    train = read_rows(model, loop, "train")
    constant = find_constant_outputs(model.model, _predict_smoothed_constant(model, train))
    held_out = None if constant is None else predict_held_out(model, loop, train, signals)
    if constant is None or held_out is None:
        return model, ()
    shrinkage = choose_shrinkage(model.model.loss, held_out, constant, model.bound_task.is_classification)
    if shrinkage.scale == 1:
        return model, ()
    params = _scale_output_layers(model, train.x[:VERIFIED_ROWS], shrinkage.center, shrinkage.scale)
    finding = f"the network overfits its {model.data.train_rows:,} training rows"
    if params is not None:
        model = replace(model, params=params)
        toward = " toward the baseline's" if shrinkage.center is constant else ""
        finding += f", so its outputs were shrunk{toward} by a factor of {shrinkage.scale:.2g}"
    if shrinkage.scale > LOW_SCALE:
        log.info("%s", finding)
        return model, ()
    return model, (f"{finding}. Add rows, remove uninformative features, or try a smaller network",)


def _predict_smoothed_constant(model: TrainedModel, train: Rows) -> Array:
    """Return the baseline's constant prediction, with class probabilities clipped to at least 0.5 / number of rows."""
    prediction = predict_constant(model.model, model.data, train.y, train.w)
    floor = 0.5 / len(train.y)
    if not model.bound_task.is_classification or floor <= prediction.min() <= prediction.max() <= 1 - floor:
        return prediction
    clipped = prediction.clip(floor, 1 - floor)
    return clipped / clipped.sum() if model.classes and len(clipped) > 1 else clipped


def choose_shrinkage(loss: nn.Loss, rows: HeldOut, constant: Array, is_classifier: bool = False) -> Shrinkage:
    """Choose the center and the scale. `constant` (1, ...) holds the outputs that give the baseline's prediction."""
    baseline = loss(np.broadcast_to(constant, rows.z.shape).astype(rows.z.dtype), rows.y, rows.w)[0]
    errors = 0.0 if loss(*rows)[0] > MUCH_WORSE * baseline > 0 else STANDARD_ERRORS
    toward_baseline = _choose_scale(loss, rows, constant, errors)
    if not is_classifier:
        return toward_baseline
    tempered = _choose_scale(loss, rows, np.zeros_like(constant), errors)
    return toward_baseline if toward_baseline.loss < (1 - CLASS_CHANGE_GAIN) * tempered.loss else tempered


def _choose_scale(loss: nn.Loss, rows: HeldOut, center: Array, errors: float) -> Shrinkage:
    """Return the `Shrinkage` of the outputs toward `center` that minimizes the loss on the held-out rows.

    The scale is 1, which means no shrinkage, if the improvement is within `errors` standard errors.
    """

    def sum_losses(scale: float, part: Array | slice = slice(None)) -> float:
        z = center + scale * (rows.z[part] - center)
        return loss(z.astype(rows.z.dtype), rows.y[part], rows.w[part])[0]

    best = min(SCALES.tolist(), key=sum_losses)
    groups = np.array_split(np.arange(len(rows.y)), min(GROUPS, len(rows.y)))  # copies follow each other
    gains = np.array([sum_losses(1, group) - sum_losses(best, group) for group in groups])
    chance = errors * gains.std(ddof=1) * math.sqrt(len(groups))
    scale = best if gains.sum() > chance else 1.0
    return Shrinkage(center, scale, sum_losses(scale))


def _list_output_layers(model: nn.Model) -> list[str]:
    """Return the path of the last trainable layer, or one such path per branch if the output sums branches."""
    paths = [segment.name.rpartition("/")[0] for segment in model.layout.trainable_segments]
    nodes = model.net.nodes if isinstance(model.net, nn.Graph) else ()
    branches = nodes[-1].inputs if nodes and nodes[-1].merge == "add" and nodes[-1].layer is None else ()
    last_paths = {path.partition("/")[0]: "/".join(path.split("/")[:2]) for path in paths}
    return [last_paths[branch] for branch in branches if branch in last_paths] or paths[-1:]


def _scale_output_layers(trained: TrainedModel, x: Array, constant: Array, scale: float) -> Array | None:
    """Fold the shrinkage into the output layers. Return the parameters, or None if a check on x shows a mismatch."""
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
