"""The choice of a fit's hyperparameters: the recipe's defaults, unless a setting or the strategy rules them out."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from sparkdl._base.sources import CHECKPOINT, Decision
from sparkdl.data import DataInfo
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.request import FitRequest
from sparkdl.fitting.defaults import constraints as limits
from sparkdl.fitting.defaults.constraints import Constraints
from sparkdl.fitting.defaults.large_batch import MANY_ROWS
from sparkdl.fitting.defaults.resuming import RuleValues
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.fitting.recipes.base import Choice, Recipe
from sparkdl.strategies import Strategy
from sparkdl.train import TimeBudget
from sparkdl.train.local_steps import LocalStepPolicy


class Departure(NamedTuple):
    """A log record about a default that a fit does without."""

    level: int
    message: str


def find_constraints(request: FitRequest, start: StartingPoint, strategy: Strategy) -> Constraints:
    """Derive the constraints on a recipe's defaults from the user's arguments, the checkpoint and the strategy."""
    settings = request.settings
    constraints = limits.find_constraints(
        settings._user_specified_components,
        request.spec,
        strategy,
        small_batch_setting=settings._small_batch_setting,
        has_validation_set=request.valid is not None,
    )
    return constraints._replace(
        overrides_optimizer=isinstance(settings.optimizer, Mapping),
        separates_networks=request.separates_networks,
        has_size_limit=request.has_size_limit,
        suits_large_batches=request.suits_large_batches
        and (start.stored_values or {}).get("suits_large_batches", True),
    )


def choose_hyperparameters(
    request: FitRequest, info: DataInfo, strategy: Strategy, start: StartingPoint, constraints: Constraints
) -> tuple[Choice, RuleValues, list[Departure]]:
    """Build the network, and choose how to train it. A resumed fit keeps the values of its checkpoint."""
    recipe = request.recipe.specialize(info, request.settings.resolved_components.loss)
    choice = _apply_recipe(recipe, request, info, start, constraints)
    name = type(strategy).__name__
    departures = [Departure(logging.INFO, note) for note in choice.notes]
    departures += [Departure(logging.WARNING, warning) for warning in choice.warnings]
    if not constraints.suits_large_batches:
        choice = choice._replace(fit_spec=replace(choice.fit_spec, _local_steps=LocalStepPolicy()))
        if start.is_from_scratch and request.encoding is None:
            departures.append(Departure(logging.INFO, f"{name} trains without large batches, Muon and bagging."))
    elif constraints.given.optimizer is None and (
        reason := limits.explain_conflict_with_muon(strategy, choice.fit_spec)
    ):
        choice = _apply_recipe(recipe, request, info, start, constraints._replace(allows_muon=False))
        departures.append(Departure(logging.WARNING, f"{name} trains with Adam and small batches: {reason}."))
    wants_best = request.settings.training.effort == "best" and request.separates_networks and start.weights is None
    if wants_best and not choice.finisher.selects and start.checkpoint is None:
        raise ConfigError(
            f'effort "best" needs validation rows, at most {MANY_ROWS:,} training rows and 33 million input values, '
            f"and a small network without n-grams or encoders; got {info.train_rows:,} training and "
            f'{info.valid_rows:,} validation rows. Set effort="default".'
        )
    values = RuleValues(choice.fit_spec, choice.callbacks, constraints.given, recipe.chooses_network)
    if (stored := start.get_stored_values(info)) is not None:
        values = values.restore_values(stored)
        choice = _adopt_checkpoint(choice, values, stored.get("finisher"))
    planned = choice.fit_spec.training
    training = limits.drop_conflicting_defaults(planned, request.settings.training, strategy)
    if training.ema_decay != planned.ema_decay:
        reason = limits.explain_conflict(strategy, planned, "ema_decay")
        departures.append(Departure(logging.WARNING, f"{name} keeps no moving average of the weights: {reason}."))
    fit_spec = replace(choice.fit_spec, training=training, teacher=request.teacher)
    decisions = [*choice.decisions, Decision(limits.SOURCE, {"training": training})]
    return choice._replace(fit_spec=fit_spec, decisions=decisions), values, departures


def _apply_recipe(
    recipe: Recipe, request: FitRequest, info: DataInfo, start: StartingPoint, constraints: Constraints
) -> Choice:
    settings = request.settings
    origin = start.origin
    obstacle = _name_need_for_many_updates(request)

    def follow(recipe: Recipe) -> Choice:
        grows = constraints.allows_muon and constraints.suits_large_batches
        return settings._follow_recipe(recipe, info, origin, grows_batches=grows, few_updates=obstacle is None)

    choice = recipe.choose(info, origin, constraints, follow)
    if not constraints.suits_large_batches or start.checkpoint is not None:
        return choice._replace(notes=())
    setting = settings._small_batch_setting
    if setting and recipe.follows_network_rules(settings.training, info.spec, origin.is_warm_start):
        note = (
            f"training with small batches and their optimizer, without the recipe of deep networks: {setting} is set. "
            "To combine both, set training.recipe = true"
        )
        return choice if settings.training.recipe else choice._replace(notes=(note,))
    if info.train_rows <= MANY_ROWS:
        setting = setting or obstacle
    if setting and recipe.prefers_large_batches(info, settings.training, origin):
        note = f"training with small batches and their optimizer, without Muon or averaged weights: {setting} is set"
        return choice._replace(notes=(note, *choice.notes))
    return choice


def _name_need_for_many_updates(request: FitRequest) -> str | None:
    """Return the name of a setting that rules out large batches with few updates, or None if there is none.

    A time budget may end the fit after a few steps. With `freeze`, unfrozen base weights would get the high learning
    rate of a new head.
    """
    if any(isinstance(callback, TimeBudget) for callback in request.settings.callbacks):
        return "a TimeBudget"
    return "model.freeze" if request.freeze else None


def _adopt_checkpoint(choice: Choice, restored: RuleValues, finisher_values: Mapping[str, object] | None) -> Choice:
    fit_spec = restored.fit_spec
    finisher = choice.finisher.restore_values(finisher_values) if finisher_values else choice.finisher
    sections = {name: getattr(fit_spec, name) for name in ("optimizer", "schedule", "training")}
    decision = Decision(CHECKPOINT, sections | {"loss": fit_spec.model.loss, "callbacks": restored.callbacks})
    return Choice(fit_spec, restored.callbacks, finisher, choice.notes, [*choice.decisions, decision])
