"""Calling `fit` with the arguments from a configuration."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, replace
from typing import Any

import pyarrow as pa

from sparkdl._base.sources import USER, Decision, SettingSource
from sparkdl.api.model import TrainedModel
from sparkdl.api.specs import resolve_spec
from sparkdl.config import Config
from sparkdl.data.spec import list_guesses
from sparkdl.fitting.arguments.request import list_given_values
from sparkdl.fitting.arguments.settings import FitSettings, resolve_training_options
from sparkdl.fitting.arguments.short_form import Call
from sparkdl.fitting.fit import run_fit
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.guesses.config import InferredConfig
from sparkdl.read.source.opening import open_source
from sparkdl.train import FitSpec
from sparkdl.train.callbacks.base import Callback


def fit_from_config(
    config: Config,
    rows: Any,
    *,
    valid: Any = None,
    weights: str | None = None,
    checkpoints: CheckpointPlan | None = None,
    callbacks: Sequence[Callback] = (),
    on_start: Callable[[FitSpec], None] | None = None,
    overrides: Mapping[str, Any] | None = None,
    source: SettingSource = USER,
    inferred: InferredConfig | None = None,
    value_counts: Mapping[str, pa.Table] | None = None,
) -> TrainedModel:
    """Train on `rows` with the model and hyperparameters of `config`.

    The keyword arguments, result and errors are those of `fit`. `callbacks` run after the configured ones. An interrupt
    returns the partially trained model. `overrides` replace arguments of `fit`, by name, and the model reports `source`
    for them. See `FitRequest` for `inferred` and `value_counts`.
    """
    section = config.training
    spec = config.resolve_spec()
    if "image" in list_guesses(spec):  # which has served only to open the files
        spec = replace(spec, image="none")
    settings = build_fit_settings(config)
    configured = Decision(USER, list_given_values(spec, settings, config.strategy, section.workers))
    arguments: dict[str, Any] = {
        "classes": config.data.classes,
        "strategy": config.strategy,
        "callbacks": [*settings.callbacks, *callbacks],
        "on_start": on_start,
        "checkpoints": checkpoints,
        "weights": weights,
        "freeze": config.model.freeze,
        "workers": section.workers,
        "backend": "processes" if section.backend == "processes" else "threads",
        "on_interrupt": "return",  # the command reports the interrupt and sets the exit code
        **(overrides or {}),
    }
    spec = resolve_spec(arguments.pop("spec", spec))
    settings = replace(settings, **{f.name: arguments.pop(f.name) for f in fields(settings) if f.name in arguments})
    training = resolve_training_options(settings.training, arguments.pop("effort", None), arguments.pop("device", None))
    settings = replace(settings, training=training)
    valid = arguments.pop("valid", valid)
    call = Call(open_source(rows), settings.net, spec, settings.loss, inferred, [configured], valid=valid)
    return run_fit(call, settings, source=source, value_counts=value_counts, **arguments)


def build_fit_settings(config: Config) -> FitSettings:
    """Return the network and the hyperparameters that a configuration sets."""
    section = config.training
    loss, optimizer, schedule = map(config.get_user_specified_section, ("loss", "optimizer", "schedule"))
    return FitSettings(
        config.model, loss, optimizer, schedule, section.settings, section.metrics, section.callbacks, section.scale_lr
    )


def build_checkpoint_config(config: Config, folder: str) -> CheckpointPlan:
    """Build a `CheckpointPlan` for `folder` from a configuration's [checkpoint] section."""
    section = config.checkpoint
    intervals = section.every_steps or None, section.every_epochs or None
    return CheckpointPlan(folder, *intervals, section.keep_last, section.keep_best, section.mode, section.resume)
