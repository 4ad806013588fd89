"""Bagging: training additional networks on a small table, and merging them into one model.

The fit itself trains the first network, with the user's strategy, callbacks and checkpoints. Callbacks and strategies
never see the additional networks. A checkpoint records the number of networks, so that a resumed fit trains as many.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import cycle, islice
from typing import Any

import numpy as np

from sparkdl._base.logs import inform
from sparkdl.api.model import TrainedModel
from sparkdl.apps.tabular.backtest import StartedBacktest, add_later_metrics, start_backtest
from sparkdl.apps.tabular.best import FOLDS, train_best_networks
from sparkdl.apps.tabular.folds import Rows, collect_rows
from sparkdl.apps.tabular.network_files import NetworkFiles, TrainedNetwork
from sparkdl.apps.tabular.networks import Job, StoppedError, copy_epoch_selectors, has_first_diverged, open_trainer
from sparkdl.apps.tabular.variants import Variant
from sparkdl.backends import Backend, Shards
from sparkdl.config.settings import flatten_settings
from sparkdl.data.info import get_statistics, replace_statistics
from sparkdl.fitting.defaults.columns import is_large_table
from sparkdl.fitting.run.finishing import FinishedLoop, Finisher, assess, has_converged
from sparkdl.fitting.run.shrinkage import shrink_and_assess
from sparkdl.fitting.run.verdict import add_verdict
from sparkdl.nn.bags import join_bags, name_bag_parameter
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.callbacks.base import Callbacks
from sparkdl.train.interrupt import INTERRUPTED, stop_on_interrupt

log = logging.getLogger(__name__)

FIRST_DIVERGED = "The first network diverged, and is left out of the model. Lower optimizer.lr to keep it."


@dataclass(frozen=True)
class Bagging(Finisher):
    """Post-training step that trains the additional networks of a bagged ensemble. The fit itself trains the first.

    Attributes:
        bags: Number of separately trained networks in the model.
        rotates_folds: Whether the other networks may train on the validation rows.
        variants: The hyperparameters of the other networks.
        selects: Whether the model consists of the best variants, instead of the first network and each variant in turn.
        uses_all_rows: Whether every second network trains on all rows, if the folds rotate.
        backtests: Whether a network trained from scratch can estimate the model's metrics on later rows.
        shrinks: Whether a single network is checked for overfitting, which its few validation rows cannot show.
    """

    bags: int
    rotates_folds: bool
    variants: Sequence[Variant] = field(default=(Variant(),), kw_only=True)
    selects: bool = field(default=False, kw_only=True)
    uses_all_rows: bool = field(default=False, kw_only=True)
    backtests: bool = field(default=False, kw_only=True)
    shrinks: bool = field(default=False, kw_only=True)
    _started: StartedBacktest | None = field(default=None, kw_only=True)

    @property
    def networks(self) -> int:
        return self.bags

    @property
    def jobs(self) -> int:
        return len(self.variants) * FOLDS if self.selects else self.bags - 1

    def export_values(self) -> dict[str, Any]:
        variants = [variant._asdict() for variant in self.variants]
        return {"variants": variants, "uses_all_rows": self.uses_all_rows, "shrinks": self.shrinks}

    def restore_values(self, values: Mapping[str, Any]) -> Finisher:
        variants = [Variant(**variant) for variant in values.get("variants", ())]
        return replace(self, **{**values, "variants": variants or self.variants})

    def describe(self) -> list[str]:
        if self.selects:
            return [f"then {self.jobs} varied networks, for a model of {self.bags}"]
        return [f"the first of {self.bags} bagged networks"] if self.bags > 1 else []

    def start_early(
        self, planned: FitSpec, freeze: Sequence[str], shards: Shards, backend: Backend, stack: ExitStack
    ) -> Finisher:
        if not (self.backtests and self.bags == 1 and is_large_table(planned.info)):
            return self  # a small table rarely keeps its last epoch
        return replace(self, _started=stack.enter_context(start_backtest(planned, freeze, shards, backend)))

    def finish(self, model: TrainedModel, loop: FinishedLoop) -> TrainedModel:
        first = model
        is_complete = has_converged(model.stop_reason, loop.callbacks)
        if self.bags > 1 and not is_complete:
            log.info("the model has 1 of %d networks, because training was stopped: %s", self.bags, model.stop_reason)
        if self.bags > 1 and is_complete:
            model = self._add_bags_and_assess(model, loop)
        elif self.shrinks and is_complete:
            model = shrink_and_assess(model, loop)
        else:
            model = assess(model, loop)
        if self.backtests and is_complete and model.stop_reason != INTERRUPTED:
            loop.keep(replace(model, stop_reason=INTERRUPTED))
            model = add_later_metrics(model, first, loop, self.bags, self._started)
        return model

    def _add_bags_and_assess(self, model: TrainedModel, loop: FinishedLoop) -> TrainedModel:
        networks = f"{self.jobs} varied" if self.selects else f"the rest of the {self.bags}"
        Callbacks(loop.callbacks).start_phase(f"training {networks} networks")
        if self.rotates_folds:  # no row is new to all networks, so the first one is assessed and stands for the model
            model = add_verdict(model, loop.fit_spec, loop.callbacks, loop.shards, loop.backend)
            loop.keep(replace(model, stop_reason=INTERRUPTED))
            return self._add_bags(model, loop)
        model = self._add_bags(model, loop)
        loop.keep(replace(model, stop_reason=INTERRUPTED))
        return assess(model, loop)

    def _add_bags(self, first: TrainedModel, loop: FinishedLoop) -> TrainedModel:
        """Return the model that averages all networks. After an interrupt, return the first network."""
        signals = TrainState(np.zeros(0))
        with stop_on_interrupt(signals, cancels_jobs=True):
            if signals.stop_reason is not None:
                return replace(first, stop_reason=INTERRUPTED)
            rows = collect_rows(loop.shards, loop.backend)
            rows = rows._replace(statistics=get_statistics(first.data) if self.rotates_folds else None)
            try:
                others = self._train_networks(first, loop, rows, signals)
            except StoppedError:
                return replace(first, stop_reason=INTERRUPTED)
        has_first = not others or self._keeps_first(first, loop, rows)
        own = [TrainedNetwork(first.params, first.saved_epoch or 0, first.updates)] if has_first else []
        networks = list(islice(cycle([*own, *others]), self.bags))  # copies replace the diverged networks
        if rows.statistics is not None:
            statistics = rows.statistics.with_totals(rows.statistics.count([rows.batch]))
            first = replace(first, data=replace_statistics(first.data, statistics))
        verdict = first.verdict and replace(first.verdict, bags=self.bags, is_selected=not has_first)
        if verdict and not has_first and not self.selects:  # explains the poor metrics to a later reader
            verdict = replace(verdict, warnings=(*verdict.warnings, FIRST_DIVERGED))
        return _join_networks(replace(first, verdict=verdict), networks)

    def _train_networks(
        self, first: TrainedModel, loop: FinishedLoop, rows: Rows, signals: TrainState
    ) -> list[TrainedNetwork]:
        """Train the bagged networks after the first, and return those that have not diverged."""
        files = _open_network_files(loop) if self.selects else None
        with open_trainer(loop, rows, self.jobs, signals, files) as trainer:
            if self.selects:
                networks = train_best_networks(loop, trainer, rows, self.variants, self.bags, self.rotates_folds)
            else:
                networks = trainer.train([self._plan_job(number, first, loop) for number in range(1, self.bags)])
        sound = [network for network in networks if not network.has_diverged]
        if not sound:
            inform(log, "No further network is left, so the model has only copies of the first network.")
        return sound

    def _keeps_first(self, first: TrainedModel, loop: FinishedLoop, rows: Rows) -> bool:
        """Return whether the ensemble includes the first network: not with effort "best", or if it has diverged."""
        if self.selects:
            return False
        if has_first_diverged(loop, first.params, rows):
            inform(log, FIRST_DIVERGED)
            return False
        return True

    def _plan_job(self, number: int, first: TrainedModel, loop: FinishedLoop) -> Job:
        """Give a network its own fold, or in every second case all rows and the best epoch of the first network."""
        job = Job(number, self.variants[(number - 1) % len(self.variants)], number if self.rotates_folds else 0)
        needs_validation = loop.planned.schedule.monitored_metric is not None
        may_take_all = self.rotates_folds and self.uses_all_rows and not needs_validation
        if may_take_all and first.saved_epoch and number % 2 == 0:
            share = loop.planned.training.epochs / loop.fit_spec.training.epochs  # local steps take more epochs
            return job._replace(fold=None, epochs=math.ceil(share * first.saved_epoch))
        return job


def _open_network_files(loop: FinishedLoop) -> NetworkFiles | None:
    if loop.checkpoints is None:
        return None
    task = loop.planned
    settings = flatten_settings(model=task.model.net, optimizer=task.optimizer, schedule=task.schedule)
    settings = {key: value for key, value in settings.items() if not key.endswith(".trim")}  # which stored digests omit
    selectors = [repr(each) for each in copy_epoch_selectors(loop.callbacks)]
    about = loop.checkpoints.about
    given = {k: v for k, v in about.get("bag_settings", about["settings"]).items() if not k.startswith("strategy.")}
    run = [given, settings, int(task.training.epochs), selectors, task.info.checksum]
    return NetworkFiles(loop.checkpoints, run, loop.is_resumed)


def _join_networks(first: TrainedModel, networks: Sequence[TrainedNetwork]) -> TrainedModel:
    """Return a model like `first` that averages the networks."""
    single = first.model
    model = replace(single, net=join_bags(single.net, len(networks), single.in_shape), constants=None)
    params = np.empty(model.layout.size, first.params.dtype)
    views = model.layout.view_by_name(params)
    for bag, network in enumerate(networks):
        for name, values in single.layout.view_by_name(network.params).items():
            views[name_bag_parameter(bag, name)][...] = values
    updates = first.updates or sum(network.updates for network in networks)  # the first may come from a checkpoint
    return replace(first, model=model, params=params, updates=updates)
