"""A fit as a configuration asks for it, on rows that its caller has found."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from sparkdl.api.model import TrainedModel
from sparkdl.api.training.fit import fit
from sparkdl.api.training.resume import CheckpointPlan
from sparkdl.config import Config
from sparkdl.train import Callback, Task

__all__ = ["checkpoint_plan", "fit_config"]


def fit_config(
    config: Config,
    rows: Any,
    *,
    valid: Any = None,
    weights: str | None = None,
    checkpoints: CheckpointPlan | None = None,
    callbacks: Sequence[Callback] = (),
    on_start: Callable[[Task], None] | None = None,
) -> TrainedModel:
    """Train on these rows as the configuration says. The arguments are those of `fit`, and so are the errors.

    callbacks: beside those of the configuration, and called after them.
    """
    settings = config.training
    return fit(
        rows,
        config.model,
        config.data.spec,
        valid=valid,
        classes=config.data.classes,
        loss=config.chosen("loss"),
        optimizer=config.chosen("optimizer"),
        schedule=config.chosen("schedule"),
        training=settings.settings,
        strategy=config.strategy,
        metrics=settings.metrics,
        callbacks=[*settings.callbacks, *callbacks],
        on_start=on_start,
        checkpoints=checkpoints,
        weights=weights,
        freeze=config.model.freeze,
        workers=settings.workers,
        master="processes" if settings.master == "processes" else "threads",
        scale_lr=settings.scale_lr,
        on_interrupt="return",  # a job ends in its own way
    )


def checkpoint_plan(config: Config, folder: str) -> CheckpointPlan:
    """The checkpoints that a configuration asks for, in this folder."""
    c = config.checkpoint
    return CheckpointPlan(
        folder,
        c.every_steps or None,
        c.every_epochs or None,
        c.keep_last,
        c.keep_best,
        c.mode,
        c.resume,
    )
