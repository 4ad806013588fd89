"""The recipe of deep networks: Muon with a linear decay, and a batch size and epochs that follow from the rows.

The values were chosen on validation rows of the data in `bench/deep/networks.py`. At MANY_ROWS, the batch size and the
epochs reach those of the large-batch rule, which they follow from there on.
"""

from __future__ import annotations

import glob
import math
from collections.abc import Callable
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import NamedTuple

from sparkdl._base.inputs import Inputs
from sparkdl._base.omissions import apply_default, apply_defaults
from sparkdl._base.sources import SettingSource
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.defaults import large_batch
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.constraints import Constraints
from sparkdl.fitting.defaults.large_batch import BETA2, EMBEDDINGS, MANY_ROWS, WARM_UP_FRACTION
from sparkdl.nn import Embedding, Model
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.nn.transforms.running_statistics import iter_running_statistics
from sparkdl.optim import Muon, Polynomial, WarmUp
from sparkdl.optim.muon import is_weight_name
from sparkdl.train.callbacks.base import BestModel, EarlyStopping
from sparkdl.train.callbacks.overfitting import UndoOverfitting
from sparkdl.train.config import Training
from sparkdl.train.matrices import bind_to_model

SOURCE = SettingSource("the recipe of deep networks", __name__)
MIN_BATCH = 32
MAX_DEPTH = 20  # deeper networks have shortcuts
MIN_RATE_SHARE = 0.3  # on few rows
# A classifier of vectors gets the full rate from this many rows per input, divided by (classes - 1)^2.
RATE_ROWS_PER_INPUT = 200
# A regression on vectors has a weight decay of 1 up to this many rows, and rows per input.
DECAY_ROWS = 300
DECAY_ROWS_PER_INPUT = 10
MAX_ACTIVATIONS = 1 << 27  # of one forward pass, beyond which a minibatch is divided
# Orthogonalizing may cost about as much as the gradients of a minibatch, counted up to MUON_ROWS rows. Costs are
# parameters times the shorter side of their matrix.
MUON_ROWS = 128
MUON_COST_PER_WORK = 0.5
MIN_MUON_COST_PER_ROW = 250_000
MAX_MATRIX_COST = 2e9  # one worker orthogonalizes a matrix while the others wait


class Regularization(NamedTuple):
    """The default regularization for one type of input.

    Attributes:
        max_weight_decay: Upper limit of the weight decay.
        total_decay: The product of the rate, the weight decay and the number of updates (Wang and Aitchison,
            arXiv:2405.13698). Small data therefore gets a stronger decay.
        full_rate_rows: Below this many rows, the learning rate scales with the square root of the row count.
        error_ratio: The last epoch is kept if its error rate is at most this factor times that of the epoch that
            `UndoOverfitting` would restore. A value below 1 favors calibrated probabilities over a small gain in
            accuracy.
        min_weight_decay: Lower limit of the weight decay. It takes precedence over `max_weight_decay`.
    """

    max_weight_decay: float
    total_decay: float = 6.0
    full_rate_rows: int = 1
    error_ratio: float = 1.0
    min_weight_decay: float = 0.0


class NetworkDefaults(NamedTuple):
    """The hyperparameters of the deep network recipe.

    Attributes:
        lr: Peak learning rate.
        signals: The regularization for images and sequences.
        vectors: The regularization for numeric vectors, whose small networks tend to underfit.
        tables: The regularization for tabular data, whose embeddings memorize noise quickly.
        momentum: Muon's momentum.
        iterations: Muon's Newton-Schulz iterations.
        fan_in: If a matrix that AdamW updates has more inputs than this, its learning rate is scaled by fan_in /
            inputs.
        plain_depth: Without normalization, the updates of all layers compound, so the rate falls in proportion to the
            hidden matrices beyond this number.
        embedding_lr: Learning rate of embedding tables.
        warm_start_share: Factor on the learning rate and the weight decay for a warm start. The full values would erase
            the stored weights.
        batch_factor: The batch size is about this factor times the square root of the rows.
        pixel_batch_share: Factor on the batch size for per-pixel labels, which make a row's gradient less noisy.
        min_epochs: Epochs for MANY_ROWS rows or more. Below that, epochs grow with the fourth root of MANY_ROWS / rows.
        max_epochs: Upper limit of the epochs, which small data reaches.
        min_augmented_epochs: Minimum epochs for augmentation. A shorter fit does not overfit, so augmentation would
            only slow it.
        valid_fraction: Share of the rows that is held out.
        min_validated_rows: Minimum number of rows for a validation split.
        max_valid_rows: Maximum number of validation rows.
        max_shrunk_rows: Maximum number of training rows at which the outputs are shrunk against overfitting.
    """

    lr: float = 0.01
    signals: Regularization = Regularization(max_weight_decay=1.0)
    vectors: Regularization = Regularization(max_weight_decay=0.2, full_rate_rows=4000, error_ratio=0.85)
    tables: Regularization = Regularization(max_weight_decay=1.0, full_rate_rows=8000, error_ratio=0.85)
    momentum: float = 0.9
    iterations: int = 3
    fan_in: int = 128
    plain_depth: int = 4
    embedding_lr: float = 0.02
    warm_start_share: float = 0.2
    batch_factor: float = 1.2
    pixel_batch_share: float = 0.25
    min_epochs: int = 10
    max_epochs: int = 20
    min_augmented_epochs: int = 5
    valid_fraction: float = 0.05
    min_validated_rows: int = 1000
    max_valid_rows: int = 20_000
    max_shrunk_rows: int = 4000


NETWORKS = NetworkDefaults()


def is_followed(training: Training, is_named: bool, is_warm_start: bool) -> bool:
    """Return whether a fit follows the recipe, as far as the user's other settings allow."""
    if training.recipe is not None:
        return training.recipe
    return is_named and not is_warm_start


def shrinks_outputs(info: DataInfo, constraints: Constraints, is_warm_start: bool) -> bool:
    """Return whether a fit shrinks its outputs against overfitting, which applies to new networks on few rows.

    With a user-specified optimizer or schedule, that requires `training.recipe`.
    """
    is_own = constraints.given.training.recipe or constraints.small_batch_setting is None
    return bool(is_own) and not is_warm_start and info.train_rows <= NETWORKS.max_shrunk_rows


def fill_validation(spec: DataSpec, count_rows: Callable[[], int]) -> DataSpec:
    """Hold out some rows if there are enough. The share is rounded, so that a few more rows keep the split."""
    # A count misses the skipped rows and the values of `key`.
    is_countable = not spec.key and spec.handle_invalid != "skip" and (spec.unlabelled is None or spec.has_masks)
    if spec.valid_fraction is not None or spec.valid_column is not None or not is_countable:
        return spec
    rows = count_rows()
    if rows < NETWORKS.min_validated_rows:
        return spec
    return replace(spec, valid_fraction=min(NETWORKS.valid_fraction, float(f"{NETWORKS.max_valid_rows / rows:.1g}")))


def fill_components(given: FitComponents, info: DataInfo, model: Model, is_warm_start: bool) -> FitComponents:
    """Add the optimizer, the schedule, the training options and the choice of the epoch where the user set none."""
    training = _fill_training(given.training, info, model)
    # A smaller batch than the default has noisier gradients and more updates.
    share = large_batch.grow_rate(training.resolved_batch_size * training.accumulate, _choose_batch_size(info), 1.0)
    limits = _choose_regularization(info, model)
    caution = max(large_batch.grow_rate(info.train_rows, limits.full_rate_rows, 1.0), MIN_RATE_SHARE)
    caution = min(caution * max(_choose_epochs(info) / training.resolved_epochs, 1.0), 1.0)  # short fits do not overfit
    share *= caution
    share *= NETWORKS.plain_depth / max(_measure_plain_depth(model), NETWORKS.plain_depth)
    steps = _choose_epochs(info) * info.train_rows / _choose_batch_size(info)
    decay = min(limits.total_decay / (NETWORKS.lr * steps), limits.max_weight_decay)
    decay = max(decay, limits.min_weight_decay)
    if is_warm_start:
        share *= NETWORKS.warm_start_share
        decay *= NETWORKS.warm_start_share
    base = _build_optimizer(model, training)
    optimizer = replace(base, lr=_round(share * NETWORKS.lr), weight_decay=_round(decay))
    guard = UndoOverfitting(info.valid_rows, limits.error_ratio)
    # More epochs may be a limit for early stopping.
    warm_up = WARM_UP_FRACTION * min(training.resolved_epochs, NETWORKS.max_epochs)
    selects_epoch = any(isinstance(each, EarlyStopping | BestModel) for each in given.callbacks)
    is_guarded = info.valid_rows and info.can_select_epoch and not selects_epoch
    schedule = given.schedule or WarmUp(epochs=warm_up, then=Polynomial())
    callbacks = (guard, *given.callbacks) if is_guarded else given.callbacks
    return FitComponents(given.loss, given.optimizer or optimizer, schedule, training, callbacks)


def reads_signals(info: DataInfo, model: Model) -> bool:
    """Return whether a network's input array is an image or a sequence, as opposed to a numeric vector."""
    return len(info.shape) > 1 or any(isinstance(layer, Embedding) for layer, _ in iter_layers(model.net, info.shape))


def _choose_regularization(info: DataInfo, model: Model) -> Regularization:
    first = next(iter(getattr(model.net, "layers", ())), None)
    if isinstance(info.shape, Inputs) and not isinstance(first, Embedding):  # which reads one list of tokens
        return NETWORKS.tables
    if reads_signals(info, model):
        return NETWORKS.signals
    limits = NETWORKS.vectors
    (width,) = info.shape or (1,)
    if info.classes or model.loss.from_logits:
        rows = math.ceil(RATE_ROWS_PER_INPUT * width / max(len(info.classes) - 1, 1) ** 2)
        return limits._replace(full_rate_rows=min(limits.full_rate_rows, rows))
    # At a low rate, the random initial weights would remain as noise in the predictions. The decay removes them.
    decay = min(DECAY_ROWS, DECAY_ROWS_PER_INPUT * width) / info.train_rows
    return limits._replace(full_rate_rows=1, min_weight_decay=min(decay, 1.0))


def _measure_plain_depth(model: Model) -> int:
    """Count the hidden matrices of a network without normalization layers, up to MAX_DEPTH."""
    segments = model.layout.trainable_segments
    if any(s.name.endswith("gamma") for s in segments) or any(iter_running_statistics(model.net, model.in_shape)):
        return 0
    return min(len(bind_to_model(Muon(), model).list_matrices(segments)), MAX_DEPTH)


def _round(value: float) -> float:
    return float(f"{value:.2g}")


def _choose_epochs(info: DataInfo) -> int:
    epochs: float = NETWORKS.min_epochs * max(MANY_ROWS / info.train_rows, 1.0) ** (1 / 4)
    return min(round(epochs), NETWORKS.max_epochs)


def _choose_batch_size(info: DataInfo) -> int:
    rule = large_batch.choose_network_rule(info)
    rows = max(NETWORKS.batch_factor * math.sqrt(info.train_rows), info.train_rows / rule.steps_per_epoch, MIN_BATCH)
    if info.spec.has_masks:
        rows *= NETWORKS.pixel_batch_share
    return min(1 << round(math.log2(rows)), rule.max_batch)


def _fill_training(given: Training, info: DataInfo, model: Model) -> Training:
    training = apply_defaults(given, epochs=_choose_epochs(info))
    if info.profile is not None and training.resolved_epochs >= NETWORKS.min_augmented_epochs:
        training = apply_defaults(training, augment=info.profile.augmentations)
    if given.accumulate > 1 or given.steps_per_epoch is not None:  # which count minibatches of the plain size
        return training
    batch_size = apply_default(given.batch_size, _choose_batch_size(info))
    is_large = info.train_rows > MANY_ROWS and batch_size >= large_batch.choose_network_rule(info).min_batch
    if not is_large and (batch_size <= MIN_BATCH or given.batch_size is not None):
        return replace(training, batch_size=batch_size)
    training = large_batch.set_batch_size(training, batch_size, info, model)
    cost = model.net.estimate_cost(model.in_shape)
    if is_large or batch_size * (cost.moved - cost.parameters) > MAX_ACTIVATIONS:
        return training
    return replace(training, microbatch_size=given.microbatch_size)  # so that workers can share batch statistics


def _build_optimizer(model: Model, training: Training) -> Muon:
    """Return Muon, with AdamW for the matrices whose orthogonalization would dominate a step."""
    optimizer = Muon(NETWORKS.lr, beta2=BETA2, momentum=NETWORKS.momentum, iterations=NETWORKS.iterations)
    segments = model.layout.trainable_segments
    costs = {stack.segment.name: sum(stack.costs) for stack in bind_to_model(optimizer, model).list_matrices(segments)}
    per_row = max(MUON_COST_PER_WORK * model.net.estimate_cost(model.in_shape).work, MIN_MUON_COST_PER_ROW)
    excluded = []
    budget = per_row * min(training.resolved_batch_size * training.accumulate, MUON_ROWS)
    while sum(costs.values()) > budget or max(costs.values(), default=0) > MAX_MATRIX_COST:
        costliest = max(costs, key=costs.__getitem__)
        excluded.append(f"!{glob.escape(costliest)}")
        del costs[costliest]
    rates = {}
    for segment in segments:
        is_matrix = is_weight_name(segment.name) or model.net.is_imported
        fan_in = math.prod(segment.shape[1:] if model.net.is_imported else segment.shape[:-1])
        if fnmatchcase(segment.name, EMBEDDINGS):
            rates[EMBEDDINGS] = NETWORKS.embedding_lr / NETWORKS.lr
        elif is_matrix and segment.name not in costs and fan_in > NETWORKS.fan_in:
            # AdamW moves all weights of a unit by the rate, so its output moves in proportion to the inputs.
            rates[glob.escape(segment.name)] = NETWORKS.fan_in / fan_in
    return replace(optimizer, matrices=tuple(excluded), rates=rates)
