"""Rehearsal: an update that reuses the optimizer and the augmentations of the last fit from scratch.

Models of images, sequences and texts need a rehearsal in every run, because plain steps undo the gains of their recipe.
Any model needs one for a new class, whose weights start from random values. The learning rate warms up and decays
again, and earlier rows are replayed beside the new ones (Ibrahim et al. 2024, arXiv:2403.08763).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import Any

from sparkdl._base.inputs import Inputs
from sparkdl._base.omissions import apply_defaults
from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.columns.text.encoders import list_finetuned_encoders, list_pretrained_features
from sparkdl.config.load import convert_argument_to_config
from sparkdl.fitting.defaults import networks
from sparkdl.fitting.defaults.constraints import name_length_setting
from sparkdl.fitting.defaults.large_batch import BAGS
from sparkdl.lake.adaptive.refit import LastRefit
from sparkdl.train.config import Training

# The passes over a partition are these shares of the last fit's epochs. The second halves with each later partition.
OLD_SHARE = 0.1
NEW_SHARE = 0.5
ASSUMED_EPOCHS = 20  # if the last fit did not record its epochs
MIN_STEPS = 48
RECIPE_RATE_SHARE = 0.5
MAX_PLAIN_RATE = 0.005
# Nothing decays the weights of a linear model on n-grams, so they shrink before each update (Ash and Adams 2020).
N_GRAM_RATE_FACTOR = 1.5
N_GRAM_DECAY = 0.3


def reads_signals(model: TrainedModel) -> bool:
    """Return whether a model's inputs are images, sequences or texts, instead of a table or a vector of numbers."""
    info = model.data
    if not isinstance(info.shape, Inputs):
        return networks.reads_signals(info, model.model)
    kinds = [info.spec.columns.get(name) for name in info.spec.features]
    return bool(list_finetuned_encoders(info)) or all(kind is not None and kind.is_variable_length for kind in kinds)


@dataclass(frozen=True)
class Rehearsal:
    """The row mix and the hyperparameters of one rehearsal update.

    Attributes:
        model: The model to update.
        refit: Facts about the model's last fit from scratch.
        sizes: Number of rows available for replay from each partition, oldest first.
        fresh: The new partitions.
        coverage: The fraction of the history's rows that is available for replay. At a high learning rate, the model
            forgets the other rows.
    """

    model: TrainedModel
    refit: LastRefit
    sizes: Mapping[str, int]
    fresh: Collection[str]
    coverage: float

    def choose_copies(self, training: Training) -> dict[str, float]:
        """Return each partition's number of copies per row in one epoch. A value below 1 is a sampling probability."""
        passes = self._count_passes()
        epochs = self._count_epochs(training)
        copies = {value: count / epochs for value, count in passes.items()}
        return {
            value: max(round(count), 1) if count > 1 or value in self.fresh else count
            for value, count in copies.items()
        }

    def complete_training(self, training: Training, rows: int) -> Training:
        """Fill in the batch size, the epochs and the augmentations that the user omitted, for `rows` rows per epoch."""
        if not self.model.model.loss.compared_rows:
            training = apply_defaults(training, batch_size=min(self.refit.batch_size, max(32, rows // MIN_STEPS)))
        shortest = round(MIN_STEPS * min(training.resolved_batch_size / rows, 1))
        training = apply_defaults(training, epochs=max(round(self._count_epochs(training)), shortest, 1))
        if self.refit.recipe is None:
            return training
        stored = convert_argument_to_config(Training, {"augment": self.refit.recipe["augment"]}, "training")
        return replace(apply_defaults(training, augment=stored.augment), recipe=True)

    def choose_optimizer(self) -> dict[str, Any]:
        """Return the update's learning rate and, with the recipe of deep networks, its weight decay."""
        lr = self.refit.lr * math.sqrt(self.coverage)
        if self.refit.recipe is not None:
            return {"lr": RECIPE_RATE_SHARE * lr, "weight_decay": self.refit.recipe["weight_decay"]}
        return {"lr": N_GRAM_RATE_FACTOR * lr if self._is_linear_on_n_grams else min(lr, MAX_PLAIN_RATE)}

    def decay_weights(self) -> Array:
        """Return the initial weights of the update: a copy of the model's, shrunk for a linear model on n-grams."""
        params = self.model.params.copy()
        if self._is_linear_on_n_grams:
            params *= 1 - N_GRAM_DECAY * self.coverage
        return params

    @property
    def _is_linear_on_n_grams(self) -> bool:
        others = [name for name in self.model.model.layout.shapes() if not fnmatchcase(name, BAGS)]
        has_bags = len(others) < len(self.model.model.layout.shapes())
        return has_bags and self.refit.recipe is None and [name[-2:] for name in others] == ["/W", "/b"]

    def _count_passes(self) -> dict[str, float]:
        earlier = [value for value in self.sizes if value not in self.fresh]
        ages = dict.fromkeys(self.fresh, 0) | {value: age for age, value in enumerate(reversed(earlier), 1)}
        epochs = self.refit.epochs or ASSUMED_EPOCHS
        return {value: epochs * (OLD_SHARE + NEW_SHARE * 0.5 ** ages[value]) for value in self.sizes}

    def _count_epochs(self, training: Training) -> float:
        """Return the number of epochs into which the passes over each partition are divided."""
        passes = self._count_passes().values()
        has_own_length = name_length_setting(training) is not None
        is_embedded = any(not feature.kind.is_fine_tuned for feature in list_pretrained_features(self.model.data))
        if has_own_length or is_embedded:  # a frozen encoder would run again for each copy
            return max(passes)
        return max(round(OLD_SHARE * (self.refit.epochs or ASSUMED_EPOCHS)), 1)
