"""On large data, the batch size grows with the rows, and the optimizer follows.

The number of updates then stays in the hundreds per epoch, and each update has enough rows for many workers.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import NamedTuple

from sparkdl._base.inputs import Inputs
from sparkdl._base.sources import SettingSource
from sparkdl.data import DataInfo
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.nn import Model
from sparkdl.optim import AdamW, Cosine, Muon, Optimizer, WarmUp
from sparkdl.optim.muon import is_weight_name
from sparkdl.optim.rule import Rule
from sparkdl.train.config import Training

MANY_ROWS = 100_000
SOURCE = SettingSource(f"large batches above {MANY_ROWS:,} rows", __name__)
MIN_LAST_BATCH = 0.25  # an epoch skips its last minibatch if that is a smaller share of the batch size
BAGS = "*_bag/E"  # the tables of all embedding bags
BAG_BATCH = 128  # at which their rate is tuned
WARM_UP_FRACTION = 0.05
BETA2 = 0.95
TABLE_LR = 0.04  # of embedding tables
TABLE_DECAY = 0.3
EMBEDDINGS = "*/E"
MAX_BAG_GROWTH = 8.0
# The cost of Muon, in parameters times the shorter side of their matrix, is acceptable below either bound.
SMALL_MATRICES = 2e7
MUON_WORK_RATIO = 2000  # forward operations of a minibatch per unit of that cost
MICROBATCH_VALUES = 1 << 23  # activations of one forward pass
MICROBATCH_WORK = 10**10  # its operations, which also bound layers that do not report their inner activations
MIN_MICROBATCH, MAX_MICROBATCH = 32, 2048
NETWORK_LR = 0.01  # Muon's, for networks without a specific rule


class BatchRule(NamedTuple):
    """The large-batch rule for one family of models.

    Attributes:
        steps_per_epoch: The batch size is the power of two that comes closest to this many updates per epoch.
        min_batch: Smallest batch size. A smaller one that the user sets keeps the small-batch optimizer.
        max_batch: Largest batch size.
        scale_optimizer: Derives the optimizer from the small-batch default, the batch size and the model.
        scale_warm_start: The same for stored weights, which a high rate and strong decay would erase.
        ema_decay: Decay of the weights' moving average in a new model whose batch size is at most `max_ema_batch`.
        max_ema_batch: Largest batch size with that average.
        keeps_schedule: Whether the small-batch schedule stays, instead of a warm-up and cosine decay.
        source: The rule as a model reports it.
    """

    steps_per_epoch: float
    min_batch: int
    max_batch: int
    scale_optimizer: Callable[[Rule, int, Model], Optimizer]
    scale_warm_start: Callable[[Rule, int, Model], Optimizer]
    ema_decay: float | None = None
    max_ema_batch: int = 0
    keeps_schedule: bool = False
    source: SettingSource = SOURCE


def scale_to_large_batches(
    chosen: FitComponents, given: FitComponents, info: DataInfo, model: Model, rule: BatchRule, is_warm_start: bool
) -> FitComponents:
    """Replace the small-batch defaults in `chosen` if the data is large. `given` holds the user's own settings."""
    if info.train_rows <= MANY_ROWS:
        return chosen
    batch_size = given.training.batch_size
    if batch_size is None:
        batch_size = 1 << round(math.log2(info.train_rows / rule.steps_per_epoch))
        batch_size = min(max(batch_size, rule.min_batch), rule.max_batch)
    elif batch_size < rule.min_batch:
        return chosen
    training_base = replace(chosen.training, microbatch_size=given.training.microbatch_size)
    training = set_batch_size(training_base, batch_size, info, model)
    if batch_size <= rule.max_ema_batch and not is_warm_start and training.ema_decay is None:
        # Early stopping may keep an epoch whose weights are still noisy from the high rate.
        training = replace(training, ema_decay=rule.ema_decay)
    assert isinstance(chosen.optimizer, Rule)
    scale = rule.scale_warm_start if is_warm_start else rule.scale_optimizer
    optimizer = scale(chosen.optimizer, batch_size, model)
    schedule = WarmUp(epochs=WARM_UP_FRACTION * training.resolved_epochs, then=Cosine())
    kept_schedule = chosen.schedule if rule.keeps_schedule else schedule
    return chosen._replace(optimizer=optimizer, schedule=kept_schedule, training=training)


def set_batch_size[T: Training](training: T, batch_size: int, info: DataInfo, model: Model) -> T:
    """Return the options with a batch size, with microbatches, and without a tiny last minibatch."""
    full_steps, rest = divmod(info.train_rows, batch_size)
    steps = full_steps if full_steps and 0 < rest < MIN_LAST_BATCH * batch_size else None
    microbatch_size = training.microbatch_size or _choose_microbatch_size(model)
    return replace(training, batch_size=batch_size, steps_per_epoch=steps, microbatch_size=microbatch_size)


def grow_rate(batch_size: int, reference: int, most: float) -> float:
    """Return the factor for a rate that was tuned at the `reference` batch size (Malladi et al., arXiv:2205.10287)."""
    return min(math.sqrt(batch_size / reference), most)


def _scale_for_networks(small: Rule, batch_size: int, model: Model) -> Optimizer:
    """Use Muon, unless orthogonalizing the matrices would take a large share of each step."""
    shapes = [s.shape for s in model.layout.trainable_segments if len(s.shape) > 1 and is_weight_name(s.name)]
    size = sum(math.prod(shape) * min(shape[-1], math.prod(shape[:-1])) for shape in shapes)
    work = batch_size * model.net.estimate_cost(model.in_shape).work
    optimizer: Rule = Muon(NETWORK_LR, beta2=BETA2)
    if size > max(SMALL_MATRICES, work / MUON_WORK_RATIO):
        optimizer = _scale_for_trained_networks(small, batch_size, model)
    has_embeddings = any(fnmatchcase(s.name, EMBEDDINGS) for s in model.layout.trainable_segments)
    if isinstance(model.in_shape, Inputs) and has_embeddings:  # few updates must move them as far as many did
        return replace(optimizer, weight_decay=TABLE_DECAY, rates={EMBEDDINGS: TABLE_LR / optimizer.lr})
    return optimizer


def _scale_for_trained_networks(small: Rule, batch_size: int, model: Model) -> Rule:
    return AdamW(small.lr * grow_rate(batch_size, 32, 4.0), beta2=BETA2)


def scale_bag_rates(small: Rule, lr: float, batch_size: int) -> dict[str, float]:
    """Return the rate multipliers for a new base rate `lr`. Embedding bags get their rate in text models."""
    rates = dict(small.rates)
    if BAGS in rates:
        rates[BAGS] *= small.lr / lr * grow_rate(batch_size, BAG_BATCH, MAX_BAG_GROWTH)
    return rates


def _choose_microbatch_size(model: Model) -> int | None:
    """Choose how many rows a worker processes at once, so that memory does not grow with the batch size."""
    if model.loss.compared_rows:
        return None  # they would split its groups, or repeat forward passes
    cost = model.net.estimate_cost(model.in_shape)
    rows = min(MICROBATCH_VALUES // max(1, cost.moved - cost.parameters), MICROBATCH_WORK // max(1, cost.work))
    return min(max(rows, MIN_MICROBATCH), MAX_MICROBATCH)


def choose_network_rule(info: DataInfo) -> BatchRule:
    """Return the large-batch rule for networks without a specific one."""
    return BatchRule(256, 256, 1 << 13, _scale_for_networks, _scale_for_trained_networks)
