"""The choice of a fit's hyperparameters: the recipe's defaults, unless a setting or the strategy rules them out."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from sparkdl.api.training.defaults.large_batch import MANY_ROWS
from sparkdl.api.training.recipes.base import Choice, Constraints, Recipe
from sparkdl.api.training.request import FitRequest
from sparkdl.api.training.resume import StartingPoint
from sparkdl.data import DataInfo
from sparkdl.data.rules import NEWEST_VERSION, SMALL_BATCH_VERSION, get_rules
from sparkdl.fields import is_omitted
from sparkdl.optim import Muon
from sparkdl.strategies import Strategy
from sparkdl.strategies.compatibility import TrainingSetup, find_conflicts
from sparkdl.train import FitSpec, Training


class Departure(NamedTuple):
    """A log record about a default that a fit does without."""

    level: int
    message: str


def choose_hyperparameters(
    request: FitRequest, info: DataInfo, strategy: Strategy, start: StartingPoint
) -> tuple[Choice, list[Departure]]:
    """Build the network, and choose how to train it."""
    choice = _apply_recipe(request, info, strategy, start, allows_muon=True)
    name = type(strategy).__name__
    departures = [Departure(logging.INFO, note) for note in choice.notes]
    if get_rules(info.spec).keeps_recipe and isinstance(request.settings.optimizer, Mapping | None):
        if reason := _explain_conflict_with_muon(strategy, choice.fit_spec):
            choice = _apply_recipe(request, info, strategy, start, allows_muon=False)
            departures.append(Departure(logging.WARNING, f"{name} trains with Adam and small batches: {reason}."))
    elif info.spec.defaults_version == SMALL_BATCH_VERSION and _is_new_model(request, start):
        message = (
            f"{name} follows version {SMALL_BATCH_VERSION} of the defaults, without large batches, Muon and bagging. "
            f"Set data.defaults_version = {NEWEST_VERSION} if the strategy can use them."
        )
        departures.append(Departure(logging.INFO, message))
    wants_best = request.settings.training.effort == "best" and request.separates_networks and start.weights is None
    if wants_best and not choice.finisher.selects:
        message = (
            f'effort "best" has no effect, because it needs validation rows, at most {MANY_ROWS:,} training rows '
            "and 33 million input values, and a small network without n-grams or encoders."
        )
        departures.append(Departure(logging.WARNING, message))
    training = drop_conflicting_defaults(choice.fit_spec.training, request.settings.training, strategy)
    if training.ema_decay != choice.fit_spec.training.ema_decay:
        reason = _explain_conflict(strategy, choice.fit_spec.training, "ema_decay")
        departures.append(Departure(logging.WARNING, f"{name} keeps no moving average of the weights: {reason}."))
    fit_spec = replace(choice.fit_spec, training=training, teacher=request.teacher)
    return choice._replace(fit_spec=fit_spec), departures


def drop_conflicting_defaults(planned: Training, given: Training, strategy: Strategy) -> Training:
    """Unset the training options that the user did not give and that the strategy rejects."""
    for name in ("microbatch_size", "ema_decay"):
        if getattr(given, name) is None and _explain_conflict(strategy, planned, name):
            planned = replace(planned, **{name: None})  # type: ignore[arg-type]
    return planned


def name_batch_size_constraint(request: FitRequest, info: DataInfo) -> str | None:
    """Name the user's setting that keeps large data from getting the large default batch, if any."""
    if info.train_rows <= MANY_ROWS:
        return None
    if not is_omitted(request.settings.training.batch_size):
        return "training.batch_size"
    return request.settings._setting_against_large_batches


def _apply_recipe(
    request: FitRequest, info: DataInfo, strategy: Strategy, start: StartingPoint, allows_muon: bool
) -> Choice:
    settings = request.settings
    origin = start.origin
    setting = settings._setting_against_large_batches
    constraints = Constraints(
        given=settings._user_specified_components,
        overrides_optimizer=isinstance(settings.optimizer, Mapping),
        has_small_batch_setting=setting is not None,
        has_default_split=request.valid is None and is_omitted(request.spec.valid_fraction),
        allows_muon=allows_muon,
        allows_average=_explain_conflict(strategy, Training(ema_decay=0.5), "ema_decay") is None,
        separates_networks=request.separates_networks,
        has_size_limit=request.has_size_limit,
    )

    def follow(recipe: Recipe) -> Choice:
        return Choice(*settings._follow_recipe(recipe, info, origin, grows_batches=allows_muon))

    recipe = request.recipe.specialize(info, settings.resolved_components.loss)
    choice = recipe.choose(info, origin, constraints, follow)
    if not get_rules(info.spec).keeps_recipe or start.checkpoint is not None:
        return choice._replace(notes=())
    if setting and info.train_rows > MANY_ROWS and recipe.supports("large batches"):
        note = f"training with small batches and their optimizer, without Muon or averaged weights: {setting} is set"
        return choice._replace(notes=(note, *choice.notes))
    return choice


def _is_new_model(request: FitRequest, start: StartingPoint) -> bool:
    return start.is_from_scratch and request.encoding is None and is_omitted(request.spec.defaults_version)


def _explain_conflict(strategy: Strategy, planned: Training, name: str) -> str | None:
    """Return why the strategy rejects the planned value of a training option, or None if it does not."""
    conflicts = find_conflicts(TrainingSetup(strategy, Training(**{name: getattr(planned, name)})))
    return next((conflict.reason for conflict, option in conflicts if option.label.startswith(name)), None)


def _explain_conflict_with_muon(strategy: Strategy, fit_spec: FitSpec) -> str | None:
    """Return why the strategy rejects the planned Muon, or would lose its sparse updates to it."""
    if not isinstance(fit_spec.optimizer, Muon):
        return None
    training = Training(embedding_updates="auto" if fit_spec.sparse_embeddings is None else "sparse")
    conflicts = find_conflicts(TrainingSetup(strategy, training, fit_spec.optimizer))
    return next((conflict.reason for conflict, option in conflicts if option.label == "Muon"), None)
