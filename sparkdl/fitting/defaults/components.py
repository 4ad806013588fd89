"""The parts of a fit that have defaults, and the values for any network without a specific rule."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, replace
from typing import NamedTuple

from sparkdl._base.omissions import apply_defaults
from sparkdl._base.sources import SettingSource
from sparkdl.nn import Loss, SoftmaxCrossEntropy
from sparkdl.optim import Adam, ConstantRate, Optimizer, Schedule
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Training

SOURCE = SettingSource("general defaults of networks", __name__)
LR = 1e-3  # Adam's, which stays constant
BATCH_SIZE = 32
EPOCHS = 10


class FitComponents(NamedTuple):
    """The loss, optimizer, schedule, training options and callbacks of a fit. None means not specified."""

    loss: Loss | None
    optimizer: Optimizer | None
    schedule: Schedule | None
    training: Training
    callbacks: Sequence[Callback]

    def with_defaults(self) -> FitComponents:
        """Replace unspecified components with softmax cross-entropy, Adam and a constant learning rate."""
        return self._replace(
            loss=self.loss or SoftmaxCrossEntropy(),
            optimizer=self.optimizer or Adam(),
            schedule=self.schedule or ConstantRate(),
        )


def fill_plain_defaults(components: FitComponents) -> FitComponents:
    """Fill in every component that neither the user nor a recipe has chosen."""
    training = apply_defaults(components.training, batch_size=BATCH_SIZE, epochs=EPOCHS)
    return components._replace(optimizer=components.optimizer or Adam(LR), training=training).with_defaults()


def merge_training(given: Training, defaults: Training) -> Training:
    """Return the user's options, with the values of `defaults` for those that the user has not set."""
    plain = Training()
    unset = [f.name for f in fields(Training) if getattr(given, f.name) == getattr(plain, f.name)]
    return replace(given, **{name: getattr(defaults, name) for name in unset})
