"""The parts of a fit that have defaults, and the values for any network without a specific rule."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, replace
from typing import NamedTuple

from sparkdl.data.spec import DataSpec
from sparkdl.defaults.omissions import apply_defaults, is_omitted
from sparkdl.defaults.sources import SettingSource
from sparkdl.defaults.versions import VersionTable
from sparkdl.nn import Loss, SoftmaxCrossEntropy
from sparkdl.optim import Adam, ConstantRate, Optimizer, Schedule
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Training

SOURCE = SettingSource("general defaults of networks", __name__)


class PlainDefaults(NamedTuple):
    """Adam's constant learning rate, the batch size and the epochs."""

    lr: float = 1e-3
    batch_size: int = 32
    epochs: int = 10


PLAIN = VersionTable(PlainDefaults(), {})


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


def fill_plain_defaults(components: FitComponents, spec: DataSpec) -> FitComponents:
    """Fill in every component that neither the user nor a recipe has chosen."""
    plain = PLAIN.select(spec)
    training = apply_defaults(components.training, batch_size=plain.batch_size, epochs=plain.epochs)
    return components._replace(optimizer=components.optimizer or Adam(plain.lr), training=training).with_defaults()


def merge_training(given: Training, defaults: Training) -> Training:
    """Return the user's options, with the values of `defaults` for those that the user has not set."""
    plain = Training()
    pairs = ((f.name, getattr(given, f.name), getattr(plain, f.name)) for f in fields(Training) if f.compare)
    unset = [name for name, value, default in pairs if value == default and is_omitted(value) == is_omitted(default)]
    return replace(given, **{name: getattr(defaults, name) for name in unset})
