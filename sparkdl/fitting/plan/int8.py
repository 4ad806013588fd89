"""Checking on a fit's own rows that int8 base weights keep the direction of its gradient.

The result depends neither on timings nor on the workers. Checkpoints store it with the other training options.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from sparkdl._base.sources import SettingSource
from sparkdl._base.typing import Array
from sparkdl.backends import Shards
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.fitting.recipes.inputs import choose_input_recipe
from sparkdl.fitting.shards.dataset import Dataset
from sparkdl.fitting.shards.sample import read_weighted_rows
from sparkdl.nn import Ctx, Model
from sparkdl.nn.layers.encoders import find_encoders
from sparkdl.nn.layout import FrozenParameters
from sparkdl.nn.transforms.frozen_int8 import quantize_frozen_weights
from sparkdl.nn.transforms.transfer import match_parameters
from sparkdl.train import FitSpec

log = logging.getLogger(__name__)

OUTLIERS = SettingSource("the outliers of the model's family", __name__)
SHORT_FIT = SettingSource("a fit that is too short to check int8", __name__)
CHECK = SettingSource("the gradient in int8", __name__)
MIN_COSINE = 0.95  # on each batch. The worst of four is about 0.99 for MiniLM, and 0.92 for RoBERTa
BATCHES = 4
BATCH_TOKENS = 32
MAX_SHARE = 0.05  # of the fit's work
# The costs of the check, in tokens of training in int8.
TOKEN_COST = 3
BATCH_COST = 150
QUANTIZING_COST = 500

_cosines = WeakKeyDictionary[Shards, dict[str, list[float]]]()  # a search plans many fits on the same shards


class Int8Choice(NamedTuple):
    """The result of the int8 check.

    `objection` is the reason to train in float32, or None. `quantized` holds the int8 base weights, for reuse.
    """

    objection: SettingSource | None
    quantized: FrozenParameters | None = None


def check_int8(fit_spec: FitSpec, dataset: Dataset) -> Int8Choice:
    """Decide whether the fit of a pretrained model may multiply its base weights in int8."""
    info = fit_spec.info
    training = fit_spec.training
    encoders = find_encoders(fit_spec.model.net, info.shape).values()
    # Such encoders pass on some batches and fail on others. Every language model has the flag, and is measured.
    has_outliers = any(getattr(each.layer, "has_outliers", False) for each in encoders)
    if has_outliers and get_label_kind(info.spec).modality != "chat":
        return Int8Choice(OUTLIERS)
    tokens = (info.lengths and info.lengths.mean_tokens) or BATCH_TOKENS
    rows = math.ceil(BATCH_TOKENS / tokens)
    is_new = dataset.start.weights is None  # stored weights may be converted while they are loaded
    cost = BATCHES * (TOKEN_COST * rows * tokens + BATCH_COST) + (0 if is_new else QUANTIZING_COST)
    epoch_rows = min(info.train_rows, fit_spec.steps_per_epoch * training.batch_size * training.accumulate)
    if cost > MAX_SHARE * training.epochs * epoch_rows * tokens:
        return Int8Choice(SHORT_FIT)
    known = _cosines.setdefault(dataset.shards, {})
    key = repr((fit_spec.model.net, fit_spec.model.loss, training.seed))
    quantized = None
    if key not in known:
        known[key], quantized = _measure_cosines(fit_spec, dataset, rows)
        log.info("the gradients in int8 have cosines of %s with those in float32", np.round(known[key], 3))
    if not known[key] or not all(cosine >= MIN_COSINE for cosine in known[key]):
        return Int8Choice(CHECK)
    return Int8Choice(None, quantized if is_new else None)


def _measure_cosines(fit_spec: FitSpec, dataset: Dataset, rows: int) -> tuple[list[float], FrozenParameters | None]:
    """Return the cosine similarities of the adapters' gradients with float and with int8 base weights.

    There is one per batch of `rows` rows. The int8 base weights are returned too.
    """
    exact = _freeze_base_weights(fit_spec, dataset)
    rounded = quantize_frozen_weights(exact)
    params = exact.init(np.random.default_rng(fit_spec.training.seed), fit_spec.training.dtype)
    sample = read_weighted_rows(dataset.shards, dataset.backend, BATCHES * rows)
    cosines = []
    for k in range(BATCHES):
        x, y, _ = (part[k::BATCHES] for part in sample)
        a, b = (_compute_adapter_gradient(model, params, x, y) for model in (exact, rounded))
        if a.any():  # a row may have nothing to learn from
            cosines.append(float(a @ b / (np.linalg.norm(a) * np.linalg.norm(b))))
    return cosines, rounded.constants


def _freeze_base_weights(fit_spec: FitSpec, dataset: Dataset) -> Model:
    """Return the model with the pretrained or stored base weights as its constants."""
    inputs = choose_input_recipe(fit_spec.info)
    stored = dataset.start.weights
    _, values, _ = inputs.initialize(fit_spec, stored is not None, None)
    shapes = fit_spec.model.layout.shapes()
    if stored is not None:
        values |= {name: value for name, value in stored.tensors.items() if shapes.get(name) == value.shape}
    names = match_parameters(shapes, inputs.list_frozen_patterns(fit_spec))
    constants = {name: np.ascontiguousarray(values[name], fit_spec.training.dtype) for name in names if name in values}
    return replace(fit_spec.model, constants=FrozenParameters(constants, copy=False))


def _compute_adapter_gradient(model: Model, params: Array, x: Array, y: Array) -> Array:
    grad = np.zeros_like(params)
    model.accumulate_gradients(params, grad, x, y, None, Ctx(), first=True)
    views = model.layout.view_by_name(grad)
    return np.concatenate([view.ravel() for name, view in views.items() if "/lora_" in name], dtype=np.float64)
