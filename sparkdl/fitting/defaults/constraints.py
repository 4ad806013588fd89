"""What the user's settings and the strategy leave to the rules."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from sparkdl._base.sources import SettingSource
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.optim import Muon
from sparkdl.strategies import Strategy
from sparkdl.strategies.compatibility import TrainingSetup, find_conflicts
from sparkdl.train import FitSpec, StopAtValue, TimeBudget
from sparkdl.train.config import ResolvedTraining, Training

SOURCE = SettingSource("not supported by the strategy", __name__)


class Constraints(NamedTuple):
    """The constraints that the user's settings and the strategy put on a recipe's defaults.

    Attributes:
        given: The components that the user has set.
        budget: The name of a setting that limits the work of the fit, if any.
        batch_setting: The name of a setting that fixes the batch size or requires the small default batch, if any.
        fixes_length: Whether the user has set the epochs or the schedule.
        has_default_split: Whether the validation rows are the default share of the training data.
        allows_average: Whether the strategy supports a moving average of the weights.
        allows_muon: Whether the strategy supports Muon.
        overrides_optimizer: Whether the user has set single keys of the default optimizer, as with {"lr": 0.01}.
        separates_networks: Whether a model of several networks may train them one by one.
        has_size_limit: Whether a search limits the size of the model.
        small_batch_setting: The name of a setting that suits only the small default batch, if any.
        suits_large_batches: Whether the strategy and the checkpoint allow large batches, Muon and bagging.
    """

    given: FitComponents
    budget: str | None
    batch_setting: str | None
    fixes_length: bool
    has_default_split: bool
    allows_average: bool
    allows_muon: bool = True
    overrides_optimizer: bool = False
    separates_networks: bool = True
    has_size_limit: bool = False
    small_batch_setting: str | None = None
    suits_large_batches: bool = True


def find_constraints(
    given: FitComponents,
    given_spec: DataSpec,
    strategy: Strategy,
    *,
    small_batch_setting: str | None,
    has_validation_set: bool,
) -> Constraints:
    """Derive the constraints from the user's components and spec, and from the strategy."""
    training = given.training
    return Constraints(
        given,
        budget=name_budget(given),
        batch_setting=small_batch_setting if training.batch_size is None else "training.batch_size",
        fixes_length=given.schedule is not None or training.epochs is not None,
        has_default_split=not has_validation_set and given_spec.valid_fraction is None,
        allows_average=explain_conflict(strategy, Training(ema_decay=0.5), "ema_decay") is None,
        small_batch_setting=small_batch_setting,
    )


def name_budget(given: FitComponents) -> str | None:
    """Name the option or the callback with which the user has limited the work of a fit, if any."""
    limits = (type(each).__name__ for each in given.callbacks if isinstance(each, TimeBudget | StopAtValue))
    return name_length_setting(given.training) or next(limits, None)


def fixes_batches(given: FitComponents) -> bool:
    """Return whether the user has set the size of the minibatches or limited their number."""
    return given.training.batch_size is not None or name_budget(given) is not None


def name_length_setting(training: Training) -> str | None:
    """Name the option with which the user has decided how long a fit trains, if any."""
    if training.epochs is not None:
        return "training.epochs"
    return None if training.steps_per_epoch is None else "training.steps_per_epoch"


def drop_conflicting_defaults(planned: ResolvedTraining, given: Training, strategy: Strategy) -> ResolvedTraining:
    """Unset the training options that the user did not give and that the strategy rejects."""
    for name in ("microbatch_size", "ema_decay"):
        if getattr(given, name) is None and explain_conflict(strategy, planned, name):
            planned = replace(planned, **{name: None})  # type: ignore[arg-type]
    return planned


def explain_conflict(strategy: Strategy, planned: Training, name: str) -> str | None:
    """Return why the strategy rejects the planned value of a training option, or None if it does not."""
    conflicts = find_conflicts(TrainingSetup(strategy, Training(**{name: getattr(planned, name)})))
    return next((conflict.reason for conflict, option in conflicts if option.label.startswith(name)), None)


def explain_conflict_with_muon(strategy: Strategy, fit_spec: FitSpec) -> str | None:
    """Return why the strategy rejects the planned Muon, or would lose its sparse updates to it."""
    if not isinstance(fit_spec.optimizer, Muon):
        return None
    training = Training(embedding_updates="auto" if fit_spec.sparse_embeddings is None else "sparse")
    conflicts = find_conflicts(TrainingSetup(strategy, training, fit_spec.optimizer))
    return next((conflict.reason for conflict, option in conflicts if option.label == "Muon"), None)
