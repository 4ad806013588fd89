"""The recommender's hyperparameters, which follow from the number of events."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from sparkdl._base.omissions import apply_default
from sparkdl._base.sources import SettingSource
from sparkdl.data import DataInfo
from sparkdl.nn.layers.next_item import ITEM_TABLE
from sparkdl.optim import AdamW, ConstantRate
from sparkdl.tasks.network_task import Defaults
from sparkdl.train.callbacks.base import EarlyStopping
from sparkdl.train.config import Training

SOURCE = SettingSource("the recommender, by events", __name__)
MIN_STOPPING_ROWS = 100
BATCH_EVENTS = 1500
DECAY_EPOCHS = 16  # in which weight decay alone would shrink the weights by a factor of e
MAX_WEIGHT_DECAY = 0.3
EMA_DECAY = 0.998
MIN_STEPS = 16  # per epoch, below which the batch shrinks
MAX_STEPS = 2000  # per epoch, above which it grows
MAX_TUNED_EVENTS = 24_000  # per batch. The rate and the number of epochs do not follow a larger one.
PATIENCE_STEPS = 400
MAX_PATIENCE = 12
STEP_BUDGET = 20_000
LR = 0.003  # for a batch of BATCH_EVENTS
MAX_BATCH_EVENTS = 500_000


def choose_defaults(state: Mapping[str, Any], info: DataInfo, given: Training | None) -> Defaults:
    """Choose the hyperparameters for a task's `state`.

    A large batch consists of microbatches of `BATCH_EVENTS` with their own negatives, and only the embeddings' rate
    grows with it. A checkpoint whose state lacks "groups_negatives" resumes with one group and one rate.
    """
    events = state["events"]
    rows_per_event = state["rows"] / events
    is_grouped = state.get("groups_negatives", False)
    wanted_events = min(max(BATCH_EVENTS, events / MAX_STEPS), events / MIN_STEPS)
    tuned_events = min(wanted_events, MAX_TUNED_EVENTS)
    batch_events = min(wanted_events, MAX_BATCH_EVENTS) if is_grouped else tuned_events
    batch_size = math.ceil(batch_events * state["rows"] / events)
    steps = math.ceil(info.train_rows / batch_size)
    stops_early = info.valid_rows >= MIN_STOPPING_ROWS
    tuned_steps = round(steps * batch_events / tuned_events)
    epochs = min(max(STEP_BUDGET // tuned_steps, 3), 100 if stops_early else 30)
    stopping = EarlyStopping("val_ndcg", patience=min(max(math.ceil(PATIENCE_STEPS / steps), 2), MAX_PATIENCE))
    if is_grouped and given is not None and (given_rows := apply_default(given.batch_size, 0)):
        tuned_events = min(given_rows / rows_per_event, MAX_TUNED_EVENTS)
    growth = math.sqrt(max(1, tuned_events / BATCH_EVENTS))
    decay = min(1 / (LR * growth * DECAY_EPOCHS * steps), MAX_WEIGHT_DECAY)
    if is_grouped and growth > 1:
        optimizer = AdamW(lr=LR, weight_decay=decay, rates={ITEM_TABLE: growth})
        microbatch_size = math.ceil(BATCH_EVENTS * rows_per_event)
    else:
        optimizer = AdamW(lr=LR * growth, weight_decay=decay)
        microbatch_size = None
    training = Training(epochs=epochs, batch_size=batch_size, ema_decay=EMA_DECAY, microbatch_size=microbatch_size)
    return Defaults(optimizer, ConstantRate(), training, [stopping] if stops_early else [])
