"""On a small table, the "tabular" network is a bagged ensemble, trained with Muon."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from numbers import Integral
from typing import Any

from sparkdl._base.limits import MAX_BAGS
from sparkdl._base.sources import CHECKPOINT, Decision, SettingSource
from sparkdl.apps.tabular.bags import Bagging
from sparkdl.apps.tabular.defaults import MIN_BAGGED_ROWS
from sparkdl.apps.tabular.variants import BEST_VARIANTS, DEFAULT_VARIANTS, OPTIMIZER_FACTORS, Variant
from sparkdl.columns.kinds.sparse_vectors import has_vector_numbers
from sparkdl.data import DataInfo
from sparkdl.fitting.arguments.presets import SAVED_BAGS
from sparkdl.fitting.defaults.constraints import Constraints
from sparkdl.fitting.defaults.large_batch import MANY_ROWS
from sparkdl.fitting.recipes.base import Choice, Origin
from sparkdl.optim import AdamW, Muon
from sparkdl.tasks.registry import get_task
from sparkdl.train import FitSpec
from sparkdl.train.callbacks.base import Callback, EarlyStopping
from sparkdl.train.config import Training

SOURCE = SettingSource("bagging on small tables", __name__)
BEST_BAGS = 12
MAX_VALUES = 1 << 25  # of the preprocessed rows, which the driver and each task hold
MAX_PARAMETERS = 2_000_000  # of one network; embeddings of n-grams or of very many ids exceed it
EMA_DECAY = 0.99
MIN_PATIENCE = 4
PATIENCE_SHARE = 0.13  # of the epochs
BAGS = 5
SLOW_BAGS = 3
MANY_EVENTS = 50  # per row, from which they about double the time of a network
MAX_SHRUNK_ROWS = 200  # of training, at which the outputs are shrunk against overfitting


@dataclass(frozen=True)
class BaggingRules:
    """Decides on the bags of one fit. `args` are the network's arguments that the user has set."""

    args: Mapping[str, Any]
    info: DataInfo
    origin: Origin
    constraints: Constraints

    def count_bags(self) -> int:
        """Return the number of networks to train separately, or 0 if that depends on the network's size.

        With 1, any bags train together as one network.
        """
        stored = self.origin.resumed_networks
        if not self._may_bag or self._effort == "fast":
            return 1
        if "bags" in self.args:
            bags = self.args["bags"]
            is_count = isinstance(bags, Integral) and 1 < int(bags) <= MAX_BAGS  # the network rejects other values
            is_separate = (
                is_count
                and fits_in_one_task(self.info)
                and (self.constraints.suits_large_batches or self._effort == "best")
            )
            return int(bags) if is_separate and stored != 1 else 1
        if stored is not None:
            return stored
        constraints = self.constraints
        is_limited = constraints.has_size_limit and (self.args or constraints.batch_setting)
        return 1 if constraints.budget or is_limited else 0

    def apply(self, choice: Choice) -> Choice:
        """Adapt the hyperparameters of the first network to bagging, and plan the other networks."""
        fit_spec = choice.fit_spec
        callbacks = choice.callbacks
        constraints = self.constraints
        default_bags = self._count_default_bags(fit_spec)
        selects = self._effort == "best" and self._can_select(fit_spec)
        bags = int(self.args.get("bags", BEST_BAGS)) if selects else self.count_bags() or default_bags
        # A network trains as those of a bagged model do, even if a setting leaves only one.
        if bags > 1 or (default_bags > 1 and self._may_bag):
            is_set = constraints.given.optimizer is not None
            fit_spec = adapt_to_bagging(fit_spec, keeps_optimizer=is_set or not constraints.allows_muon)
            if constraints.allows_average:
                callbacks = shorten_patience(callbacks, constraints.given.callbacks, fit_spec.training)
        rotates = self._can_rotate_folds(fit_spec)
        variants = self._list_variants(selects)
        finisher = Bagging(bags, rotates, variants=variants, selects=selects, uses_all_rows=True)
        finisher = replace(finisher, backtests=not self.origin.is_warm_start, shrinks=self._shrinks)
        changed = {"optimizer": fit_spec.optimizer, "training": fit_spec.training, "callbacks": callbacks}
        decisions = [*choice.decisions, Decision(SOURCE, changed)]
        if "bags" not in self.args and SAVED_BAGS not in (self.origin.network_config or {}):
            decisions.append(Decision(self._name_source(bags, default_bags), {"model.bags": bags}))
        notes = self._explain_single_network(fit_spec) if bags == 1 else ()
        return Choice(fit_spec, callbacks, finisher, notes, decisions)

    def _name_source(self, bags: int, default_bags: int) -> SettingSource:
        """Return the source of the number of networks."""
        if self.origin.resumed_networks:
            return CHECKPOINT
        if bags < default_bags and self.constraints.budget:
            return SOURCE._replace(name=f"no bagging, because {self.constraints.budget} limits the work")
        return SOURCE

    def _count_default_bags(self, fit_spec: FitSpec) -> int:
        """Count the networks of a new model whose hyperparameters are all left to the defaults."""
        info = fit_spec.info
        has_enough_rows = info.train_rows + info.valid_rows >= MIN_BAGGED_ROWS
        events = sum(each.mean_length for each in getattr(info.preprocess, "features", ()))
        bags = BAGS if events < MANY_EVENTS else SLOW_BAGS
        return bags if self.constraints.suits_large_batches and is_small_fit(fit_spec) and has_enough_rows else 1

    @property
    def _may_bag(self) -> bool:
        return self.constraints.separates_networks and not self.origin.is_warm_start

    @property
    def _shrinks(self) -> bool:
        """Whether to shrink the outputs toward a constant prediction to counter overfitting.

        This applies to a fit with default settings and too few rows to select the best epoch reliably.
        """
        constraints = self.constraints
        is_default = self._may_bag and not (constraints.budget or constraints.small_batch_setting)
        return is_default and constraints.suits_large_batches and self.info.train_rows <= MAX_SHRUNK_ROWS

    @property
    def _effort(self) -> str:
        return self.constraints.given.training.effort

    def _can_select(self, fit_spec: FitSpec) -> bool:
        """Return whether effort = "best" applies: a new model on a small table that has validation rows."""
        is_joined = "bags" in self.args and self.count_bags() == 1
        return self._may_bag and not is_joined and is_small_fit(fit_spec) and self.info.valid_rows > 0

    def _list_variants(self, selects: bool) -> list[Variant]:
        """List the hyperparameters of the other networks, which keep every value that the user has set."""
        given = self.constraints.given
        fixed = [name for name in Variant._fields if name in self.args]
        if given.optimizer is not None or self.constraints.overrides_optimizer:
            fixed += OPTIMIZER_FACTORS
        if self.constraints.fixes_length:
            fixed.append("epochs")
        return [variant.without(fixed) for variant in (BEST_VARIANTS if selects else DEFAULT_VARIANTS)]

    def _can_rotate_folds(self, fit_spec: FitSpec) -> bool:
        """Return whether other networks may train on the validation rows: only if nothing else relies on those rows."""
        info = fit_spec.info
        has_own_split = info.spec.valid_column or info.spec.valid_time or info.spec.key
        is_random = self.constraints.has_default_split and not has_own_split
        return is_random and not get_task(info, fit_spec.model.loss).calibrates and info.valid_rows > 0

    def _explain_single_network(self, fit_spec: FitSpec) -> list[str]:
        """Say why the user's settings leave one network, unless they ask for one."""
        if "bags" in self.args or self._effort != "default" or not self._may_bag:
            return []
        parameters = fit_spec.model.layout.num_trainable
        if (bags := self._count_default_bags(fit_spec)) > 1:
            budget = self.constraints.budget or "the search"
            remedy = f"Set model.bags = {bags} for the default number"
            return [f"training one network, because {budget} limits the work. {remedy}"]
        if self.args and fits_in_one_task(self.info) and parameters > MAX_PARAMETERS:
            return [f"training one network with AdamW, because Muon and bagging are slow for {parameters:,} parameters"]
        return []


def fits_in_one_task(info: DataInfo) -> bool:
    """Return whether the table is small enough to be copied to every task."""
    rows = info.train_rows + info.valid_rows
    event_values = sum(each.mean_bytes for each in getattr(info.preprocess, "features", ())) // 8
    values = rows * (math.prod(info.shape) + math.prod(info.target_shape) + event_values)
    return info.train_rows <= MANY_ROWS and values <= MAX_VALUES


def is_small_fit(fit_spec: FitSpec) -> bool:
    """Return whether both the table and the network are small enough to train many networks."""
    if has_vector_numbers(fit_spec.info.spec.columns):  # the narrowest of these vectors stay below MAX_PARAMETERS
        return False
    return fits_in_one_task(fit_spec.info) and fit_spec.model.layout.num_trainable <= MAX_PARAMETERS


def adapt_to_bagging(fit_spec: FitSpec, keeps_optimizer: bool) -> FitSpec:
    """Spend more time on each network: update the hidden layers with Muon, and average the weights."""
    training = fit_spec.training
    if training.ema_decay is None:
        fit_spec = replace(fit_spec, training=replace(training, ema_decay=EMA_DECAY))
    adam = fit_spec.optimizer
    if keeps_optimizer or not isinstance(adam, AdamW):
        return fit_spec
    options = {option.name: getattr(adam, option.name) for option in fields(AdamW)}
    # Five iterations give no better model, and make a step a tenth longer.
    return replace(fit_spec, optimizer=Muon(**options, momentum=0.85, iterations=3))


def shorten_patience(callbacks: Sequence[Callback], given: Sequence[Callback], training: Training) -> list[Callback]:
    """Make the default early stopping less patient if the weights are averaged, which smooths the validation curve."""
    patience = max(MIN_PATIENCE, round(PATIENCE_SHARE * training.resolved_epochs))
    if not training.ema_decay or any(isinstance(callback, EarlyStopping) for callback in given):
        return list(callbacks)
    return [replace(each, patience=patience) if isinstance(each, EarlyStopping) else each for each in callbacks]
