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


def grow_batches(fit_spec: FitSpec, replicas: int, *, adds_epochs: bool = True) -> FitSpec:
    """Return a synchronous fit with the batch size, the rate and the epochs for `replicas`, if its defaults allow."""
    training = fit_spec.training
    may_grow = fit_spec.has_default_optimizer and isinstance(fit_spec.optimizer, Muon)
    policy = fit_spec.local_steps.plan_batches(
        training.batch_size, fit_spec.steps_per_epoch, replicas if may_grow else 1
    )
    if policy.batch_factor == 1:
        return replace(fit_spec, _local_steps=policy)
    batch_size = policy.batch_factor * training.batch_size
    steps = min(round(fit_spec.steps_per_epoch / policy.batch_factor), math.ceil(fit_spec.info.train_rows / batch_size))
    epochs = round(policy.epoch_factor * training.epochs) if adds_epochs else training.epochs
    lr = fit_spec.optimizer.lr * policy.derive_batch_rate(training.batch_size)
    schedule = fit_spec.schedule
    if isinstance(schedule, WarmUp):
        schedule = replace(schedule, epochs=schedule.epochs * epochs / training.epochs)
    grown = replace(training, batch_size=batch_size, steps_per_epoch=steps, epochs=epochs)
    optimizer = replace(cast(Muon, fit_spec.optimizer), lr=lr)
    return replace(fit_spec, training=grown, optimizer=optimizer, schedule=schedule, _local_steps=policy)


def stretch_patience(callbacks: Sequence[Callback], given: Sequence[Callback], factor: float) -> Sequence[Callback]:
    """Make the default early stopping wait for `factor` times the epochs. `given` are the user's callbacks."""
    if factor == 1 or any(isinstance(each, EarlyStopping) for each in given):
        return callbacks
    return [
        replace(each, patience=round(factor * each.patience)) if isinstance(each, EarlyStopping) else each
        for each in callbacks
    ]
