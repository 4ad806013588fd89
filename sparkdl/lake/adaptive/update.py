"""The short fits with which a model learns new partitions.

The slow network trains on all remembered partitions alike, the fast one mostly on the latest, and the third is a moving
average of the slow one, which removes the noise of its steps.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.omissions import apply_defaults
from sparkdl._base.sources import SettingSource
from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.columns.text.encoders import encoders_to_tensors, list_pretrained_features
from sparkdl.config import Config
from sparkdl.config.sections import TrainingConfig
from sparkdl.data.info import get_statistics, replace_statistics
from sparkdl.fitting.defaults.constraints import name_length_setting
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.lake.adaptive.mixture import widen
from sparkdl.lake.adaptive.refit import LastRefit
from sparkdl.lake.adaptive.rehearsal import Rehearsal
from sparkdl.lake.partitions.rows import repeat_partitions
from sparkdl.lake.run.warm_start import fit_unless_interrupted
from sparkdl.nn.codec import encode
from sparkdl.optim import Cosine, WarmUp
from sparkdl.strategies import Strategy
from sparkdl.strategies.traits import get_traits
from sparkdl.tasks.groups import Frame
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.checkpoint.warm_start import SavedWeights, VocabularyGrowth
from sparkdl.train.config import Training


class Memory(NamedTuple):
    """How a network is updated.

    Attributes:
        name: Names its checkpoints and seeds its sample.
        half_life: Age in partitions at which half of the rows are sampled.
        lr: Highest learning rate. A lower one of the first fit is kept.
        old_rows: The earlier partitions give this many rows, or `old_ratio` times the new rows if that is more.
        old_ratio: See `old_rows`.
    """

    name: str
    half_life: float
    lr: float
    old_rows: int = 50_000
    old_ratio: float = 3.0


SOURCE = SettingSource("short updates in retraining", __name__)
SLOW = Memory("slow", math.inf, 0.0015)
FAST = Memory("fast", 0.8, 0.005)
SINGLE = Memory("single", math.inf, 0.0015, old_rows=2_000, old_ratio=2.0)
STEPS = 48  # for each new partition, unless one epoch has more
MAX_STEP_FACTOR = 4
PULL = 0.25  # of the fast network toward the slow one, before each update
AVERAGING_RATE = 0.2
MAX_MIXED_PARAMETERS = 4_000_000
WARM_UP_SHARE = 0.05


def can_mix(training: TrainingConfig, strategy: Strategy, model: TrainedModel) -> bool:
    """Return whether three networks are cheap to keep, their updates are short, and no calibration depends on them."""
    is_large = model.params.size > MAX_MIXED_PARAMETERS or bool(list_pretrained_features(model.data))
    return not (model.bound_task.calibrates or is_large or has_own_length(training, strategy))


def has_own_length(training: TrainingConfig, strategy: Strategy) -> bool:
    """Return whether the user has decided how long a fit trains."""
    is_sized = name_length_setting(training.settings) is not None
    return is_sized or bool(training.callbacks) or get_traits(strategy).is_full_batch


@dataclass(frozen=True)
class Updater:
    """Trains networks on the remembered partitions of one run.

    Attributes:
        config: The user's settings, which take precedence over the defaults of an update.
        rows: The training rows.
        sizes: Row count of each partition, oldest first.
        fresh: The partitions that are trained on in full.
        refit: Supplies the learning rate and the batch size.
        counts: Counts of the categories, from which the vocabularies grow.
        plan_checkpoints: Returns the checkpoints of the fit with a given name.
        progress: Displays the fits.
    """

    config: Config
    rows: Frame
    sizes: Mapping[str, int]
    fresh: Collection[str]
    refit: LastRefit
    counts: Mapping[str, pa.Table]
    plan_checkpoints: Callable[[str], CheckpointPlan | None]
    progress: Callback

    def update_single(self, model: TrainedModel) -> TrainedModel:
        """Update a model that consists of one network."""
        return self._update(model, model.params, SINGLE)

    def rehearse(self, model: TrainedModel, history_rows: int) -> TrainedModel:
        """Update one network with the recipe of its last fit from scratch. `history_rows` counts all partitions."""
        coverage = min(sum(self.sizes.values()) / max(history_rows, 1), 1.0)
        given = self.config.training.settings
        refit = replace(self.refit, recipe=None) if given.recipe is False else self.refit
        rehearsal = Rehearsal(model, refit, self.sizes, self.fresh, coverage)
        copies = rehearsal.choose_copies(given)
        complete = partial(rehearsal.complete_training, rows=self._count_rows(copies))
        settings = self._choose_settings(model, "rehearsal", complete, rehearsal.choose_optimizer())
        if refit.recipe is not None:
            settings.pop("schedule", None)
        params = rehearsal.decay_weights() if "optimizer" in settings else model.params
        updated = self._fit(model, params, "rehearsal", copies, settings)
        if max(copies.values()) > 1 and (statistics := get_statistics(model.data)) is not None:
            return replace(updated, data=replace_statistics(updated.data, statistics))  # the fit has counted copies
        return updated

    def update_networks(self, model: TrainedModel, networks: Array) -> tuple[TrainedModel, Array]:
        """Update the weights (3, P) of three networks like `model`. Return the slow model, and the new weights."""
        slow = self._update(model, networks[0], SLOW)
        start, average = (widen(params, model, slow) for params in networks[1:])
        fast = self._update(slow, start + PULL * (slow.params - start), FAST)
        # The fast network's rows are not a subset of the slow one's, so they may have added a class or bins.
        slow_params, average = (widen(params, slow, fast) for params in (slow.params, average))
        average += AVERAGING_RATE * (slow_params - average)
        has_new_bins = bool(VocabularyGrowth.measure(slow.data, fast.data).bins)
        described = fast if has_new_bins or fast.model.layout.size != slow.model.layout.size else slow
        return described, np.stack([slow_params, fast.params, average])

    def _update(self, model: TrainedModel, params: Array, memory: Memory) -> TrainedModel:
        fractions = self._choose_fractions(memory)
        shorten = partial(self._shorten, model, self._count_rows(fractions))
        settings = self._choose_settings(model, memory.name, shorten, {"lr": min(memory.lr, self.refit.lr)})
        return self._fit(model, params, memory.name, fractions, settings)

    def _fit(
        self, model: TrainedModel, params: Array, name: str, copies: Mapping[str, float], settings: Mapping[str, Any]
    ) -> TrainedModel:
        tensors = dict(model.model.layout.view_by_name(params))
        data = model.data.to_json()
        net = encode(model.model.net)
        encoders = encoders_to_tensors(model.data)
        weights = SavedWeights("the previous version", tensors, zlib.crc32(params.data), data, net, encoders)
        return fit_unless_interrupted(
            self.config,
            repeat_partitions(self.rows, copies, self._make_salt(name)),
            value_counts=self.counts,
            source=SOURCE,
            checkpoints=self.plan_checkpoints(name),
            callbacks=[self.progress],
            overrides={**settings, "weights": weights},
        )

    def _make_salt(self, name: str) -> str:
        return f"{name} {[*self.sizes][-1]}"

    def _count_rows(self, copies: Mapping[str, float]) -> int:
        return max(1, round(sum(self.sizes[value] * count for value, count in copies.items())))

    def _choose_fractions(self, memory: Memory) -> dict[str, float]:
        """Return the share of each partition's rows to train on."""
        ages = {value: age for age, value in enumerate(reversed([*self.sizes]))}
        shares = {value: 0.5 ** (age / memory.half_life) for value, age in ages.items()}
        new = sum(self.sizes[value] for value in self.fresh)
        old = sum(self.sizes[value] * share for value, share in shares.items() if value not in self.fresh)
        thinning = min(1.0, max(memory.old_rows, memory.old_ratio * new) / max(old, 1))
        return {value: share * (1.0 if value in self.fresh else thinning) for value, share in shares.items()}

    def _shorten(self, model: TrainedModel, rows: int, training: Training) -> Training:
        if not model.model.loss.compared_rows:
            batch_size = max(32, min(rows // 16, 256), rows // 400)
            training = apply_defaults(training, batch_size=min(batch_size, self.refit.batch_size))
        steps = STEPS * min(len(self.fresh), MAX_STEP_FACTOR)
        return apply_defaults(training, epochs=max(1, round(steps * min(training.resolved_batch_size / rows, 1))))

    def _choose_settings(
        self, model: TrainedModel, name: str, complete: Callable[[Training], Training], optimizer: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return the arguments of `fit` for an update. `optimizer` applies unless the user has set [optimizer]."""
        config = self.config
        spec = config.data.spec
        if model.data.spec.tags and not spec.tags:  # a new tag starts a fit from scratch, once it has enough rows
            spec = replace(spec, tags=model.data.spec.tags)
        monitors = config.training.callbacks or config.checkpoint.keep_best or config.schedule.monitored_metric
        if not (monitors or model.bound_task.calibrates):
            spec = apply_defaults(spec, valid_fraction=0.0)
        if get_traits(config.strategy).is_full_batch:
            return {"spec": spec}
        training = config.training.settings
        training = complete(replace(training, seed=zlib.crc32(f"{training.seed} {self._make_salt(name)}".encode())))
        settings: dict[str, Any] = {"spec": spec, "training": training}
        if config.get_user_specified_section("optimizer") is None:
            settings["optimizer"] = optimizer
        if config.get_user_specified_section("schedule") is None:
            settings["schedule"] = WarmUp(epochs=WARM_UP_SHARE * training.resolved_epochs, then=Cosine())
        return settings
