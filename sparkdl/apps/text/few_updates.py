"""LoRA fine-tuning with large batches and few optimizer steps, so that each minibatch has rows for many workers.

With so few steps AdamW loses accuracy, and Muon does not. `bench/deep/updates.py` compares both. The batch size depends
only on the number of rows, and not on the cluster.
"""

from __future__ import annotations

import math
import statistics
from abc import abstractmethod
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import ClassVar

from sparkdl._base.omissions import apply_default
from sparkdl._base.sources import Decision, SettingSource
from sparkdl.apps.text.finetuning_defaults import Rates, build_finetuning_schedule, choose_finetuning_lr
from sparkdl.columns.text.encoders import list_pretrained_features
from sparkdl.data import DataInfo
from sparkdl.fitting.defaults.large_batch import set_batch_size
from sparkdl.fitting.recipes.base import Choice, Origin, Recipe
from sparkdl.nn.layers.encoders import find_encoders
from sparkdl.optim import Muon
from sparkdl.train import FitSpec
from sparkdl.train.config import ResolvedTraining, Training

SOURCE = SettingSource("few, large updates of adapters", __name__)
ADAPTERS = "*/lora_?"
MAX_BATCH = 4096
GROWTH_ROWS = 10_000  # beyond this many rows, the updates grow with the cube root of the rows
RATE_UPDATES = 100  # the length of a fit that gets the rates as they are
MAX_RATE_FACTOR = 2.0
WEIGHT_RMS = 0.06  # of the base matrices for which the rates were chosen
MEASURED_ROWS = 64  # of each matrix
MOMENTUM = 0.8  # few updates cannot average over many
MICROBATCH = 16  # a larger pass over long texts would recompute its activations


class AdapterRecipe(Recipe):
    """Base class of LoRA recipes, which switch from AdamW to Muon with large batches on enough training rows.

    Attributes:
        default_epochs: The epochs of a default fit on many rows.
        min_updates: The minimum number of updates at which batches of `min_batch` rows are as accurate as small
            batches.
        min_batch: The smallest batch size used with Muon. A dataset too small for it keeps small batches and AdamW.
        larger_batch_updates: The minimum number of updates of a fit whose batch size exceeds `min_batch`.
    """

    default_epochs: ClassVar[int]
    min_updates: ClassVar[int]
    min_batch: ClassVar[int]
    larger_batch_updates: ClassVar[int]

    @abstractmethod
    def choose_muon_rates(self, info: DataInfo, origin: Origin) -> Rates:
        """Return Muon's learning rates for a fit of `RATE_UPDATES` updates. The caller rescales them for other fits."""

    def prefers_large_batches(self, info: DataInfo, given: Training, origin: Origin) -> bool:
        return super().prefers_large_batches(info, given, origin) or bool(self._choose_batch_size(info, given, origin))

    def adapt_to_large_batches(self, choice: Choice, given: Training, origin: Origin) -> Choice:
        small = choice.fit_spec
        batch_size = self._choose_batch_size(small.info, given, origin)
        if batch_size is None:
            return choice
        training = replace(small.training, microbatch_size=given.microbatch_size or MICROBATCH)
        training = set_batch_size(training, batch_size, small.info, small.model)
        large = _switch_to_muon(small, training, self.choose_muon_rates(small.info, origin))
        sections = {name: getattr(large, name) for name in ("optimizer", "schedule", "training")}
        return choice._replace(fit_spec=large, decisions=[*choice.decisions, Decision(SOURCE, sections)])

    def _choose_batch_size(self, info: DataInfo, given: Training, origin: Origin) -> int | None:
        """Return the batch size for large-batch fine-tuning with Muon, or None if the fit keeps small batches."""
        has_adapters = list_pretrained_features(info)[0].kind.tune == "lora"
        if not has_adapters or origin.is_warm_start:
            return None
        rows = info.train_rows
        if rows * self.default_epochs < self.min_updates * self.min_batch:
            return None
        samples = rows * min(apply_default(given.epochs, self.default_epochs), self.default_epochs)
        growth = max(rows / GROWTH_ROWS, 1.0) ** (1 / 3)
        largest = 1 << int(math.log2(max(samples / (self.larger_batch_updates * growth), 1)))
        if samples >= self.min_updates * growth * self.min_batch:
            largest = max(largest, self.min_batch)
        batch_size = apply_default(given.batch_size, min(largest, MAX_BATCH))
        return batch_size if batch_size >= self.min_batch else None


def _switch_to_muon(small: FitSpec, training: ResolvedTraining, own: Rates) -> FitSpec:
    """Return the small-batch fit `small` with the options `training`, and with Muon on its encoder's LoRA adapters.

    `own` holds the learning rates for a fit of `RATE_UPDATES` updates. Muon's updates all have the same size, so their
    noise adds up like a random walk. The rates therefore fall with the square root of the number of updates.
    """
    updates = replace(small, training=training).total_steps
    factor = min(math.sqrt(RATE_UPDATES / updates), MAX_RATE_FACTOR)
    (encoder,) = find_encoders(small.model.net, small.info.shape).values()
    lr = choose_finetuning_lr(encoder.layer, own) * _measure_weight_scale(small.info)
    rates = {ADAPTERS: 1.0, "*": own.others / lr}
    return replace(
        small,
        optimizer=Muon(factor * lr, weight_decay=0.0, momentum=MOMENTUM, matrices=(ADAPTERS,), rates=rates),
        schedule=build_finetuning_schedule(training),
        training=training,
        update_settings=(small.optimizer.lr, small.training.batch_size),
        _local_steps=small.local_steps._replace(batch_factor=1),  # a larger batch would leave too few updates
    )


def _measure_weight_scale(info: DataInfo) -> float:
    """Return the typical RMS of the pretrained matrices divided by `WEIGHT_RMS`, capped at 1, to scale Muon's rate.

    The size of Muon's update does not depend on the size of the gradient, so the full learning rate would overwrite
    small weights such as DINOv2's.
    """
    weights = list_pretrained_features(info)[0].kind.get_encoder().weights
    samples = [W[:MEASURED_ROWS] for name, W in weights.items() if fnmatchcase(name, "*block_*/W")]
    rms = statistics.median([float(W.std(dtype="float64")) for W in samples] or [WEIGHT_RMS])
    return min(float(f"{rms / WEIGHT_RMS:.2g}"), 1.0)
