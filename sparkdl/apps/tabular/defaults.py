"""Defaults of the "tabular" network, tuned on data sets of 5,000 to 130,000 rows and of 1 to 3 million."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from sparkdl._base.omissions import apply_default, apply_defaults
from sparkdl._base.sources import SettingSource
from sparkdl.columns.encoder import TableEncoder
from sparkdl.data import DataInfo, Number, Time
from sparkdl.data.info import get_statistics
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.defaults import large_batch
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.holdout import fill_validation
from sparkdl.fitting.defaults.large_batch import MANY_ROWS, MIN_LAST_BATCH, BatchRule, scale_bag_rates
from sparkdl.nn import Loss, MemberMean, Model, SoftmaxCrossEntropy
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.optim import AdamW, Cosine, Muon, Optimizer, WarmUp
from sparkdl.optim.rule import Rule
from sparkdl.tasks import Task
from sparkdl.tasks.registry import MULTILABEL, REGRESSION, get_task
from sparkdl.train import Metric
from sparkdl.train.callbacks.base import EarlyStopping
from sparkdl.train.config import Training
from sparkdl.train.metrics import LogLoss
from sparkdl.train.metrics.metric_set import find_metric_for_loss

SOURCE = SettingSource("the tabular network, by rows and columns", __name__)
LARGE_BATCHES = large_batch.SOURCE._replace(module=__name__)
MIN_BAGGED_ROWS = 500
FEW_ROWS = 10_000
WIDENING_ROWS = 2_000_000
MAX_WIDENING = 2.0
MANY_COLUMNS = 64
TABLE_BATCH = 4096
TABLE_EMA_DECAY = 0.98
MANY_CLASSES = 10
NUMBERS = "table_embedding_*/numbers"
FREQUENCIES_AND_PHASES = (f"{NUMBERS}/f", f"{NUMBERS}/p")  # of periodic embeddings; they have no weight decay
LR = 0.015  # with small batches
LOW_LR = 0.003  # the same for many columns or rows
LARGE_BATCH_LR = 0.04  # at TABLE_BATCH
FREQUENCY_SCALE = 0.3  # of the periodic embeddings on small tables
EVENT_DECAY = 45.0  # the weight decay with events, times the square root of the rows
GROWTH_ROWS = 1_000_000  # above this many training rows, the network and the number of updates follow the rows


class Hyperparameters(NamedTuple):
    """Hyperparameters for one data set.

    `updates` is the step budget from which the epochs are derived, `rates` holds learning rate multipliers by parameter
    name, and `patience_share` is the patience of early stopping as a share of the epochs.
    """

    members: int
    hidden: int
    batch_size: int
    lr: float
    updates: int
    dim: int
    dropout: float
    rates: Mapping[str, float]
    weight_decay: float
    beta2: float
    max_epochs: int
    min_epochs: int = 3
    patience_share: float = 0.0
    frequency_scale: float = 0.0


def select_hyperparameters(info: DataInfo) -> Hyperparameters:
    """Choose the tabular network's hyperparameters from the numbers of rows, columns and classes.

    The high learning rate and Adam's low beta2 follow arXiv:2407.04491.
    """
    rows = info.train_rows + info.valid_rows
    wide = len(info.spec.features) > MANY_COLUMNS
    classes = get_task(info).count_classes(info)
    scale = min(1.0, MANY_ROWS / rows)  # beyond MANY_ROWS, the number of updates grows with the rows
    # A history is so detailed that the network would memorize few rows by it.
    has_events = any(kind.fields for kind in info.spec.columns.values())
    decay = min(max(EVENT_DECAY / math.sqrt(rows), 0.1), 1.0) if has_events else 0.1
    preset = Hyperparameters(
        members=4 if rows < FEW_ROWS else 2,
        hidden=192 if classes > MANY_CLASSES else 128,
        batch_size=512 if rows > MANY_ROWS else min(max(32 * (rows // 512), 32), 256),
        lr=LOW_LR if wide or rows > MANY_ROWS else LR,
        updates=500 if rows < FEW_ROWS else 800 if classes == 2 or wide else 1200,
        dim=4 if wide else 8,
        dropout=0.1 if classes else 0.0,
        # A fast output bias learns the class frequencies. Otherwise the hidden units do, and die on a rare class.
        rates={f"{NUMBERS}/w": 1.0 if wide else 2.0, f"{NUMBERS}/l": 10.0 if wide else 5.0, "member_dense_*/b": 10.0},
        weight_decay=decay * scale,
        beta2=0.95,
        max_epochs=30,
        patience_share=0.4,  # much of the gain comes late, when the learning rate has decayed
    )
    if info.train_rows > GROWTH_ROWS:
        return _grow_network(preset, info)
    is_small = rows >= MIN_BAGGED_ROWS and info.train_rows <= MANY_ROWS
    return _add_periodic_embeddings(preset) if is_small else preset


def _add_periodic_embeddings(preset: Hyperparameters) -> Hyperparameters:
    """Enable periodic embeddings of numeric columns, with the learning rates that were tuned for them."""
    bins = f"{NUMBERS}/w"
    # The members' scales select the features, so they learn fast.
    rates = {**preset.rates, bins: preset.rates[bins] / 2, "members_*": 4.0, "member_dense_*/W": 0.3}
    return preset._replace(frequency_scale=FREQUENCY_SCALE, lr=0.8 * preset.lr, rates=rates)


def _grow_network(preset: Hyperparameters, info: DataInfo) -> Hyperparameters:
    """Spend the time of the second member on one network that widens with the rows, which regularize it themselves.

    A time whose date is never blurred keeps the dropout, or the network would learn single days.
    """
    growth = min(max(info.train_rows / WIDENING_ROWS, 1.0) ** (1 / 3), MAX_WIDENING)
    statistics = get_statistics(info)
    is_blurred = statistics is not None and bool(statistics.columns_with_periods)
    columns = info.preprocess.columns if isinstance(info.preprocess, TableEncoder) else ()
    has_time = any(isinstance(column.kind, Time) for column in columns)
    dropout = preset.dropout if has_time and not is_blurred else 0.0
    return preset._replace(members=1, hidden=32 * round(growth * preset.hidden / 32), dropout=dropout)


def fill_preprocessing(spec: DataSpec, has_validation_set: bool) -> DataSpec:
    """Bin numeric features by quantile, and hold out 15 % of the rows if there is no other validation data."""
    spec = fill_validation(apply_defaults(spec, min_category_count=10, category_dropout=10.0), has_validation_set)
    bins = Number(scale="bins", bins=128 if len(spec.features) > MANY_COLUMNS else 256, adaptive=True)
    return replace(spec, numbers=spec.numbers or bins)


def fill_components(info: DataInfo, components: FitComponents) -> FitComponents:
    """Add the default loss, optimizer, schedule, batch size, epochs and early stopping where the user set none."""
    preset = select_hyperparameters(info)
    training = _fill_batch_size_and_epochs(components.training, info, preset)
    loss = components.loss or SoftmaxCrossEntropy()
    optimizer = AdamW(
        preset.lr, beta2=preset.beta2, weight_decay=preset.weight_decay, exclude=("members_*",), rates=preset.rates
    )
    patience = max(8, round(preset.patience_share * training.resolved_epochs))
    monitor = choose_monitored_metric(get_task(info, loss), loss)
    stopping = EarlyStopping(monitor, patience=patience)
    can_stop = info.valid_rows and info.can_select_epoch
    keep_callbacks = not can_stop or any(isinstance(c, EarlyStopping) for c in components.callbacks)
    schedule = components.schedule or WarmUp(epochs=0.05 * training.resolved_epochs, then=Cosine())
    callbacks = components.callbacks if keep_callbacks else (*components.callbacks, stopping)
    return FitComponents(MemberMean(loss), components.optimizer or optimizer, schedule, training, callbacks)


def choose_monitored_metric(task: Task, loss: Loss) -> str:
    """Name the validation metric that selects the best epoch."""
    metric = find_metric_matching_loss(task, loss)
    return "val_loss" if metric is None or getattr(loss, "class_weights", None) is not None else f"val_{metric.name}"


def choose_search_metric(task: Task, loss: Loss, varies_loss: bool) -> str:
    """Name the metric that ranks trials. If their losses differ, it is one that all of them compute."""
    if varies_loss and find_metric_matching_loss(task, loss) in (None, LogLoss()):
        is_weighted = getattr(loss, "class_weights", None) is not None
        metric = (REGRESSION if task is MULTILABEL else task).primary_metric
        return "val_loss" if metric is None or is_weighted else f"val_{metric.name}"
    return choose_monitored_metric(task, loss)


def choose_metrics(info: DataInfo, requested: Sequence[Metric], loss: Loss) -> Sequence[Metric]:
    """Return the requested or default metrics, plus the one that early stopping monitors."""
    task = get_task(info, loss)
    monitored = find_metric_matching_loss(task, unwrap_loss(loss))
    metrics = tuple(requested) or task.choose_metrics(loss)
    return metrics if monitored is None or monitored in metrics else (*metrics, monitored)


def find_metric_matching_loss(task: Task, loss: Loss) -> Metric | None:
    """Return the metric that computes the training loss from final predictions, or None if there is none."""
    return task.primary_metric if type(loss) is type(task.default_loss) else find_metric_for_loss(loss)


def _fill_batch_size_and_epochs(training: Training, info: DataInfo, preset: Hyperparameters) -> Training:
    """Fill in the batch size and number of epochs unless the user set them.

    Also drop each epoch's last minibatch if it is so small that its gradient would be mostly noise.
    """
    rows = apply_default(training.batch_size, preset.batch_size)
    epochs = min(max(round(preset.updates * rows / info.train_rows), preset.min_epochs), preset.max_epochs)
    full_steps, rest = divmod(info.train_rows, rows * training.accumulate)
    if full_steps and 0 < rest < MIN_LAST_BATCH * rows:
        training = replace(training, steps_per_epoch=training.steps_per_epoch or full_steps)
    return apply_defaults(training, batch_size=rows, epochs=epochs)


def choose_batch_rule(info: DataInfo) -> BatchRule:
    """Return the large-batch rule of the tabular network."""
    steps = 128.0 * max(info.train_rows / GROWTH_ROWS, 1.0) ** (1 / 4)  # a wider network needs more updates
    scalings = _scale_for_tables, _scale_for_trained_tables
    return BatchRule(steps, 1024, 1 << 17, *scalings, TABLE_EMA_DECAY, TABLE_BATCH, source=LARGE_BATCHES)


def _scale_for_tables(small: Rule, batch_size: int, model: Model) -> Optimizer:
    """Use Muon at a high rate. Strong decay keeps the embeddings of rare categories from overfitting at that rate."""
    lr = _choose_table_lr(batch_size)
    decay = large_batch.TABLE_DECAY * LARGE_BATCH_LR / lr if batch_size > TABLE_BATCH else large_batch.TABLE_DECAY
    rates = scale_bag_rates(small, lr, batch_size)
    return Muon(lr, beta2=large_batch.BETA2, weight_decay=decay, exclude=small.exclude, rates=rates)


def _scale_for_trained_tables(small: Rule, batch_size: int, model: Model) -> Optimizer:
    """Use half the rate and the small-batch decay, so that categories absent from the new rows are not forgotten."""
    lr = _choose_table_lr(batch_size) / 2
    rates = scale_bag_rates(small, lr, batch_size)
    return Muon(lr, beta2=large_batch.BETA2, weight_decay=small.weight_decay, exclude=small.exclude, rates=rates)


def _choose_table_lr(batch_size: int) -> float:
    """Return a rate that peaks at TABLE_BATCH. Beyond it, gradients have too little noise to prevent memorizing."""
    ratio = batch_size / TABLE_BATCH
    return LARGE_BATCH_LR * math.pow(ratio, 1 / 2 if ratio < 1 else -1 / 3)
