"""Defaults for data that has only hashed n-grams, sparse vectors and the outputs of frozen encoders."""

from __future__ import annotations

import math
from dataclasses import replace

from sparkdl._base.omissions import apply_defaults
from sparkdl._base.sources import SettingSource
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.kinds.sparse_vectors import has_vector_numbers
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.defaults import large_batch
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.large_batch import (
    BAG_BATCH,
    BAGS,
    MAX_BAG_GROWTH,
    BatchRule,
    grow_rate,
    scale_bag_rates,
)
from sparkdl.nn import Model
from sparkdl.optim import Adam, Cosine, Optimizer
from sparkdl.optim.rule import Rule
from sparkdl.tasks.registry import get_task
from sparkdl.train import FitSpec

SOURCE = SettingSource("text, images and sparse vectors, by rows and classes", __name__)
LARGE_BATCHES = large_batch.SOURCE._replace(module=__name__)
BAG_LR = 0.01
FROZEN_HIDDEN = 512
FROZEN_LR = 3e-3
UPDATES = 750  # the step budget, from which the epochs are derived
MIN_EPOCHS, MAX_EPOCHS = 3, 20
MIN_BATCH = 16
MIN_STEPS_PER_EPOCH = 30
MANY_CLASSES = 64  # with fewer classes each output gets more updates, so the learning rate is reduced
HOLDOUT = 0.05
MIN_STOPPING_ROWS = 30  # fewer validation rows are too noisy to select an epoch


def add_embedding_bag_rates(optimizer: Rule, info: DataInfo) -> Rule:
    """Adapt the tabular network's optimizer to a table that also has text or sparse vector columns."""
    rates = {f"*{pattern}": rate for pattern, rate in optimizer.rates.items()}  # the layers are now inside a Graph
    bags = {BAGS: BAG_LR * _compute_lr_factor_from_class_count(info) / optimizer.lr}
    return replace(optimizer, rates=bags | rates)


def has_finetuned_encoder(spec: DataSpec) -> bool:
    """Return whether the pretrained encoder of any column is trained with the network."""
    return any(kind.is_fine_tuned for kind in select_pretrained(spec.columns).values())


def needs_text_defaults(spec: DataSpec) -> bool:
    """Return whether the data has a fine-tuned encoder, or nothing but text, images and sparse vectors.

    Histories of events, and the numbers in a sparse vector, count as other columns.
    """
    kinds = [spec.columns.get(name) for name in spec.features]
    has_others = any(kind is None or not kind.is_unstructured for kind in kinds)
    return has_finetuned_encoder(spec) or not (has_others or has_vector_numbers(spec.columns))


def starts_from_prior(fit_spec: FitSpec) -> bool:
    """Return whether the output bias starts at the labels' prior, as it does with only n-grams and sparse vectors.

    Training hardly moves that bias, and it alone scores a row that is blank or has only unknown words. After a
    short training the embeddings are still small, and the prior would outweigh them.
    """
    spec = fit_spec.info.spec
    is_short = fit_spec.training.epochs < MAX_EPOCHS / 2 and fit_spec.total_steps < UPDATES / 2
    has_only_bags = needs_text_defaults(spec) and not select_pretrained(spec.columns)
    return spec.reading.summarizes_labels and has_only_bags and not is_short


def fill_components(components: FitComponents, info: DataInfo, lr: float) -> FitComponents:
    """Fill in Adam with cosine decay, and a batch size and number of epochs that suit the data."""
    training = components.training
    rows = info.train_rows
    training = apply_defaults(training, batch_size=min(max(rows // MIN_STEPS_PER_EPOCH, MIN_BATCH), BAG_BATCH))
    epochs = round(UPDATES * training.resolved_batch_size / rows)
    training = apply_defaults(training, epochs=min(max(epochs, MIN_EPOCHS), MAX_EPOCHS))
    optimizer = components.optimizer or Adam(lr * _compute_lr_factor_from_class_count(info), rates={BAGS: BAG_LR / lr})
    return components._replace(optimizer=optimizer, schedule=components.schedule or Cosine(), training=training)


def _compute_lr_factor_from_class_count(info: DataInfo) -> float:
    """Return a learning rate multiplier that grows with the class count, up to 1. Regression counts as 2 classes."""
    return math.sqrt(min(1.0, (get_task(info).count_classes(info) or 2) / MANY_CLASSES))


def _scale_for_n_grams(small: Rule, batch_size: int, model: Model) -> Optimizer:
    return replace(small, lr=small.lr * grow_rate(batch_size, BAG_BATCH, MAX_BAG_GROWTH))


def _scale_for_frozen_encoders(small: Rule, batch_size: int, model: Model) -> Optimizer:
    lr = small.lr * grow_rate(batch_size, BAG_BATCH, 2.0)
    return replace(small, lr=lr, rates=scale_bag_rates(small, lr, batch_size))


def _scale_for_fine_tuning(small: Rule, batch_size: int, model: Model) -> Optimizer:
    return replace(small, lr=small.lr * grow_rate(batch_size, 32, 4.0))


N_GRAMS = BatchRule(128, 512, 1 << 15, _scale_for_n_grams, _scale_for_n_grams, source=LARGE_BATCHES)
FROZEN_ENCODERS = BatchRule(
    128, 512, 1 << 15, _scale_for_frozen_encoders, _scale_for_frozen_encoders, source=LARGE_BATCHES
)
FINE_TUNING = BatchRule(
    256, 128, 1 << 12, _scale_for_fine_tuning, _scale_for_fine_tuning, keeps_schedule=True, source=LARGE_BATCHES
)
