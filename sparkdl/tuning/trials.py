"""From the values that a search tries to jobs, networks and models."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import MISSING, dataclass, fields, replace
from functools import cached_property
from typing import Any

import numpy as np

from sparkdl.api.model import TrainedModel
from sparkdl.api.training.resume import Start
from sparkdl.backends import Slots
from sparkdl.codec import NotSerializableError
from sparkdl.config import SCHEMA, ModelConfig, TuneConfig
from sparkdl.config.changes import SECTIONS
from sparkdl.data import DataInfo, DataSpec, Placement
from sparkdl.errors import ConfigError
from sparkdl.nn import Sequential, SoftmaxCrossEntropy
from sparkdl.nn.codec import encode
from sparkdl.samplers import Evolution, SearchProblem, Trial, Values
from sparkdl.storage.tensors import unpack
from sparkdl.strategies import Strategy, TreeAggregate, placement_for
from sparkdl.train import History, Task
from sparkdl.train.checkpoint.warm_start import WEIGHTS, fill
from sparkdl.tuning.settings import TrialSettings
from sparkdl.tuning.spools import Spools
from sparkdl.tuning.trial_job import StateFiles, TrialJob

__all__ = ["HISTORY", "Trials"]

HISTORY = "history.json"


@dataclass(frozen=True)
class Trials:
    """What the trials of a search have in common: settings, data, and the weights that they start from, if any.

    free: the slots that there are for all of them.
    """

    settings: TrialSettings
    tune: TuneConfig
    spools: Spools
    start: Start
    free: Slots
    frozen: tuple[str, ...] = ()

    @cached_property
    def monitor(self) -> str:
        """The figure that trials are compared by. Errors: ConfigError where they need one that is the same for all."""
        recipe = self.settings.recipe
        if self.tune.monitor is not None:
            return self.tune.monitor
        if recipe is not None:
            return recipe.monitor(self.settings.loss)
        if any(key.partition(".")[0] == "loss" for key in self.tune.space.distributions):
            raise ConfigError("Trials with different losses need another measure: set tune.monitor, as val_accuracy.")
        return "val_loss"

    @cached_property
    def as_given(self) -> Task | None:
        """The settings as they are; None where the function that builds the network needs values of the space."""
        try:
            return self.task({})
        except TypeError:
            return None

    @cached_property
    def given(self) -> dict[str, Any]:
        """What the keys of the space are in the settings as they are; those that nothing is said of are left out."""
        if self.as_given is None:
            return {}
        objects, found = _objects(self.settings, self.as_given), dict[str, Any]()
        for key in self.tune.space.distributions:
            section, _, name = key.partition(".")
            with suppress(KeyError, NotSerializableError):  # the key is unset, or the class is custom
                if section == "model":
                    found[key] = self.settings.arguments(self.as_given.info)[name]
                elif not name:
                    found[key] = _said(section, objects[section])
                else:
                    table = SCHEMA.dump(objects[section], SECTIONS[section])
                    found[key] = functools.reduce(operator.getitem, name.split("."), table)
        return found

    def job(self, trial: Trial, state: StateFiles | None) -> tuple[DataSpec, TrialJob]:
        """What runs, and how its data must be prepared. Errors: as `task`."""
        found, tune = self.settings.varied(trial.values), self.tune
        settings, strategy = found.fit_settings(), self._strategy(found)
        readers = len(self._placement(found)(tune.workers).readers)
        fit = (*settings.task(self.info(found), readers), strategy)
        common: dict[str, Any] = {"start": self.start, "frozen": self.frozen, "timeout_s": tune.timeout_s}
        job = TrialJob(*fit, self.monitor, tune.mode, trial.share, state, trial.share < 1, **common)
        return self._spec(found), job

    def task(self, values: Values) -> Task:
        """The network and all that goes with it. Errors: ConfigError; TypeError for missing arguments."""
        found = self.settings.varied(values)
        return found.fit_settings().task(self.info(found), 1)[0]

    def info(self, found: TrialSettings) -> DataInfo:
        """What is known of the data, prepared as these settings ask for."""
        return self.spools.of(self._spec(found), self._placement(found))[1].info

    def model(self, values: Values, files: Mapping[str, bytes]) -> TrainedModel:
        """The trained model of a trial, from its values and the files that were kept of it."""
        task = self.task(values)
        params = np.empty(task.model.layout.size, task.training.dtype)
        fill(params, WEIGHTS, unpack(files[WEIGHTS]), task.model.layout)
        history = History.from_json(files[HISTORY].decode())
        updates = int(history[-1]["step"])
        return TrainedModel(task.model, params, task.info, task.metrics.metrics, history, updates=updates)

    def problem(self) -> SearchProblem:
        """What the sampler must know."""
        seed, layers = self.settings.training.settings.seed, tuple[Mapping[str, Any], ...]()
        if self.as_given is None:
            return SearchProblem(self.tune.space, seed, as_given=False)
        net = self.as_given.model.net
        if isinstance(self.tune.sampler, Evolution) and isinstance(net, Sequential) and self.settings.recipe is None:
            layers = tuple(encode(layer) for layer in net.layers)
        return SearchProblem(self.tune.space, seed, layers=layers, work=self._work)

    def tables(self, values: Values) -> dict[str, Any]:
        """The settings of a trial as tables of a configuration: the keys that the search tries, and nothing else."""
        found, tables = self.settings.varied(values), dict[str, dict[str, Any]]()
        for key, value in {**self.given, **values}.items():
            section, _, name = key.partition(".")
            tables.setdefault(section, {})[name] = value
        objects = _objects(found, self.task(values))
        for section in tables.keys() & {"optimizer", "schedule", "loss", "strategy"}:
            tables[section] = _said(section, objects[section], tables[section])
        if isinstance(found.model, ModelConfig) and "model" in tables and not found.model.layers:
            said = SCHEMA.dump(found.model, ModelConfig)
            tables["model"] = said | {k: v for k, v in tables["model"].items() if k and k not in said}
        recipe = self.settings.recipe
        if recipe is None or recipe.monitor(self.settings.loss) != self.monitor:
            best = {"monitor": self.monitor} | ({} if self.tune.mode == "auto" else {"mode": self.tune.mode})
            tables.setdefault("training", {})["best_model"] = best
        return {section: _nested(tables[section]) for section in SECTIONS if section in tables}

    def _spec(self, found: TrialSettings) -> DataSpec:
        """How the data must be prepared."""
        return found.fit_settings().spec(found.data, self.spools.held_out)

    def _strategy(self, found: TrialSettings) -> Strategy:
        """With one worker a trial has nobody to communicate with."""
        workers = self.tune.workers
        return TreeAggregate() if workers == 1 else found.strategy.plan(workers, self.free)[0]

    def _placement(self, found: TrialSettings) -> Callable[[int], Placement]:
        return placement_for(self._strategy(found), found.training.settings)

    def _work(self, values: Values) -> float | None:
        try:
            model = self.task(values).model
        except ConfigError:
            return None
        return float(model.net.cost(model.in_shape).work)


def _objects(settings: TrialSettings, task: Task) -> dict[str, Any]:
    """The settings by section, but for the network's; where nothing was said, those that the task has."""
    return {
        "data": settings.data,
        "loss": settings.loss or SoftmaxCrossEntropy(),
        "optimizer": task.optimizer,
        "schedule": task.schedule,
        "training": replace(settings.training, settings=task.training),
        "strategy": settings.strategy,
    }


def _said(section: str, value: Any, tried: Collection[str] = ()) -> dict[str, Any]:
    """The table of an object, without the keys that have their defaults, unless they are among those tried."""
    made = ((f, f.default if f.default_factory is MISSING else f.default_factory()) for f in fields(value))
    usual = {f.name for f, default in made if getattr(value, f.name) == default}
    usual -= {key.partition(".")[0] for key in tried}
    return {key: item for key, item in SCHEMA.dump(value, SECTIONS[section]).items() if key not in usual}


def _nested(table: Mapping[str, Any]) -> dict[str, Any]:
    """With tables in the place of keys with dots; the key "" has a whole table."""
    found: dict[str, Any] = dict(table.get("", {}))
    for key in (key for key in table if key):
        *outer, last = key.split(".")
        inner = found
        for name in outer:
            inner = inner.setdefault(name, {})
        inner[last] = table[key]
    return found
