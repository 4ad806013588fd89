"""Tuning all weights of a pretrained model if the user's learning rate is far too low for LoRA adapters."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from sparkdl._base.sources import SettingSource
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.config.settings import get_run_options
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.presets import RECIPES, Preset
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.arguments.stored import read_resumed_settings
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.guesses.parents import read_stored_spec
from sparkdl.optim import Schedule

SOURCE = SettingSource("the learning rate", __name__)
MAX_FULL_LR = 7e-5  # scripts that tune all weights use up to 5e-5, and those with adapters at least 1e-4
MIN_FULL_LR = 1e-6  # a lower rate is meant to leave the model as it is
SAMPLED_STEPS = 1000


def choose_tuning(
    settings: FitSettings, spec: DataSpec, weights: object, freeze: Sequence[str], plan: CheckpointPlan | None
) -> FitSettings:
    """Set an omitted `model.tune` to "full" if the user's learning rate is too low for LoRA adapters.

    A model in `weights` is tuned fully only if it was tuned fully before.

    Raises:
        ConfigError: If the rate is that low for a new language model that can only train adapters.
    """
    preset = settings.hyperparameter_preset
    if preset is None or preset.name in RECIPES or preset.args.get("tune") or preset.args.get("lora_rank"):
        return settings
    optimizer = settings.optimizer or {}
    given = optimizer if isinstance(optimizer, Mapping) else vars(optimizer)
    names_adapters = any("lora" in pattern for pattern in (*given.get("rates", ()), *freeze))
    peak = given.get("lr", math.inf) * _find_peak_factor(settings.schedule)
    if names_adapters or peak > MAX_FULL_LR or not get_run_options(read_resumed_settings(plan)).rate_chooses_tuning:
        return settings
    if not (peak >= MIN_FULL_LR if weights is None else _is_fully_tuned(read_stored_spec(weights))):
        return settings
    if get_label_kind(spec).modality == "chat" and weights is None and not _allows_full_tuning(preset):
        raise ConfigError(
            f"A language model trains LoRA adapters, which need a learning rate of at least 1e-4; got {given['lr']:g}. "
            'Omit optimizer.lr, or set model.tune = "lora" to keep that rate.'
        )
    return replace(settings, net=replace(preset, args={**preset.args, "tune": "full"}))


def _allows_full_tuning(language_model: Preset) -> bool:
    from sparkdl.pretrained.loading import read_architecture

    family = read_architecture(language_model.name, language_model.args.get("revision") or "")
    return family.modality == "chat" and bool(family.generator_classes)


def _is_fully_tuned(stored: DataSpec | None) -> bool:
    return stored is not None and any(kind.tune == "full" for kind in select_pretrained(stored.columns).values())


def _find_peak_factor(schedule: object) -> float:
    """Return the largest factor, at least 1, that a schedule applies to the learning rate in a typical fit."""
    if not isinstance(schedule, Schedule):
        return 1.0
    factors = (schedule.compute_lr_factor(step, 100, SAMPLED_STEPS, schedule.init()) for step in range(SAMPLED_STEPS))
    return max(1.0, *factors)
