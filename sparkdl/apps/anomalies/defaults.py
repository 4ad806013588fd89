"""Defaults of the networks "anomaly" and "autoencoder"."""

from __future__ import annotations

from sparkdl._base.omissions import apply_default, apply_defaults
from sparkdl._base.sources import SettingSource
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.defaults.holdout import fill_validation
from sparkdl.optim import AdamW, Cosine, WarmUp
from sparkdl.tasks.network_task import Defaults
from sparkdl.train.config import Training

SOURCE = SettingSource("denoising networks, by rows", __name__)
UPDATES = 1000
MIN_EPOCHS, MAX_EPOCHS = 2, 300
MIN_BATCH, MAX_BATCH = 256, 4096
STEPS_PER_EPOCH = 1000  # beyond which the batch size grows
MIN_CATEGORY_COUNT = 3  # in columns with many values, so that ids are not memorized
LR = 4e-3


def fill_preprocessing(spec: DataSpec, has_validation_set: bool, valid_fraction: float) -> DataSpec:
    """Add the validation share and the threshold of rare categories."""
    spec = fill_validation(spec, has_validation_set, valid_fraction)
    return apply_defaults(spec, min_category_count=MIN_CATEGORY_COUNT)


def choose_defaults(info: DataInfo, is_warm_start: bool, given: Training) -> Defaults:
    """Return the hyperparameters, which spend a fixed number of updates on all but large tables."""
    rows = info.train_rows
    batch_size = min(max(1 << (rows // STEPS_PER_EPOCH).bit_length(), MIN_BATCH), MAX_BATCH)
    batch_size = apply_default(given.batch_size, batch_size)
    steps = given.steps_per_epoch or max(1, round(rows / batch_size / given.accumulate))
    epochs = apply_default(given.epochs, min(max(round(UPDATES / steps), MIN_EPOCHS), MAX_EPOCHS))
    # A last minibatch of a few rows would be mostly noise.
    has_small_rest = given.accumulate == 1 and steps * batch_size < rows
    training = Training(epochs=epochs, batch_size=batch_size, steps_per_epoch=steps if has_small_rest else None)
    optimizer = AdamW(LR / 2 if is_warm_start else LR, weight_decay=0.01)
    return Defaults(optimizer, WarmUp(epochs=0.05 * epochs, then=Cosine()), training)
