"""Warnings for arguments that mean something else in other libraries. They never change the fit."""

from __future__ import annotations

import math
from collections.abc import Iterator
from fnmatch import fnmatchcase

from sparkdl.fitting.arguments.full_tuning import MAX_FULL_LR, SAMPLED_STEPS
from sparkdl.fitting.arguments.request import FitRequest
from sparkdl.optim.rule import Rule
from sparkdl.train import FitSpec
from sparkdl.train.update import learning_rate_at


def list_habit_warnings(request: FitRequest, fit_spec: FitSpec) -> Iterator[str]:
    """Yield the warnings about the learning rate and the metrics that the user has set."""
    written = [decision.values for decision in request.decisions if not decision.source.module]
    is_set = any(values.get("optimizer") or values.get("schedule") for values in written)
    if is_set and 0 < (lr := _find_peak_adapter_rate(fit_spec)) <= MAX_FULL_LR:
        yield (
            f"the learning rate {lr:.3g} suits the fine-tuning of all weights, but this fit trains LoRA adapters, "
            "which need at least ten times as much. Omit optimizer.lr"
        )
    yield from fit_spec.evaluation_metrics.list_warnings(fit_spec.info.spec.weight is not None)


def _find_peak_adapter_rate(fit_spec: FitSpec) -> float:
    """Return the highest learning rate that the schedule gives to a LoRA adapter, or 0 if there are no adapters."""
    optimizer = fit_spec.optimizer
    adapters = [segment for segment in fit_spec.model.layout.segments if fnmatchcase(segment.name, "*/lora_?")]
    if not adapters:
        return 0.0
    factor = max(map(optimizer.get_lr_multiplier, adapters)) if isinstance(optimizer, Rule) else 1.0
    steps = range(0, fit_spec.total_steps, math.ceil(fit_spec.total_steps / SAMPLED_STEPS))
    return factor * max(learning_rate_at(fit_spec, step, fit_spec.schedule.init()) for step in steps)
