"""Model averaging and gossip spend computation to save communication: larger batches, more epochs, a higher rate.

The batch size and the epochs grow in the plan, and checkpoints store those factors. The period and the rates follow at
launch, when the number of replicas is known.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from sparkdl.optim import Muon, WarmUp
from sparkdl.train import FitSpec
from sparkdl.train.callbacks.base import Callback, EarlyStopping


def grow_batches(task: FitSpec, replicas: int, *, adds_epochs: bool = True) -> FitSpec:
    """Return a synchronous fit with the batch size, the rate and the epochs for `replicas`, if its defaults allow."""
    training = task.training
    may_grow = task.has_default_optimizer and isinstance(task.optimizer, Muon)
    policy = task.local_steps.plan_batches(training.batch_size, task.steps_per_epoch, replicas if may_grow else 1)
    if policy.batch_factor == 1:
        return replace(task, _local_steps=policy)
    batch_size = policy.batch_factor * training.batch_size
    steps = min(round(task.steps_per_epoch / policy.batch_factor), math.ceil(task.info.train_rows / batch_size))
    epochs = round(policy.epoch_factor * training.epochs) if adds_epochs else training.epochs
    lr = task.optimizer.lr * policy.derive_batch_rate(training.batch_size)
    schedule = task.schedule
    if isinstance(schedule, WarmUp):
        schedule = replace(schedule, epochs=schedule.epochs * epochs / training.epochs)
    grown = replace(training, batch_size=batch_size, steps_per_epoch=steps, epochs=epochs)
    optimizer = replace(cast(Muon, task.optimizer), lr=lr)
    return replace(task, training=grown, optimizer=optimizer, schedule=schedule, _local_steps=policy)


def stretch_patience(callbacks: Sequence[Callback], given: Sequence[Callback], factor: float) -> Sequence[Callback]:
    """Make the default early stopping wait for `factor` times the epochs. `given` are the user's callbacks."""
    if factor == 1 or any(isinstance(each, EarlyStopping) for each in given):
        return callbacks
    return [
        replace(each, patience=round(factor * each.patience)) if isinstance(each, EarlyStopping) else each
        for each in callbacks
    ]
