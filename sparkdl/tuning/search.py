"""The search for good settings, from Python and from a configuration."""

from __future__ import annotations

import logging
import os
import posixpath
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from threading import Thread
from typing import Any

from pyspark import InheritableThread
from pyspark.sql import DataFrame

from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import Master, as_table, backend_of
from sparkdl.api.training.presets import TabularRecipe
from sparkdl.api.training.resume import find_start
from sparkdl.api.training.settings import Build
from sparkdl.backends import Backend, ProcessBackend
from sparkdl.backends.spark.base import AnySparkBackend
from sparkdl.compiled.blas import multiplying_alone
from sparkdl.config import ModelConfig, TuneConfig
from sparkdl.config.settings import settings_of
from sparkdl.data import DataInfo, DataSpec
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.nn import Layer
from sparkdl.samplers import Distribution, Evolution, GridSearch, Sampler, Space, Trial
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.lock import Lock
from sparkdl.storage.tensors import pack
from sparkdl.train import History, OnInterrupt, Training, pass_on
from sparkdl.train.callbacks.monitor import MonitorMode
from sparkdl.train.callbacks.progress import Lines, is_watched
from sparkdl.train.checkpoint.warm_start import WEIGHTS
from sparkdl.tuning.ensembles import ensemble, same_samples
from sparkdl.tuning.journal import Journal, TrialRecord
from sparkdl.tuning.results import Search, trial_line
from sparkdl.tuning.running import TrialRun
from sparkdl.tuning.settings import TrialSettings
from sparkdl.tuning.slots import ProcessSlots, ThreadSlots, TrialSlots
from sparkdl.tuning.spark_slots import SparkSlots
from sparkdl.tuning.spools import Spools
from sparkdl.tuning.trial_job import Outcome
from sparkdl.tuning.trials import HISTORY, Trials

__all__ = ["fit_ensemble", "run_search", "search"]

log = logging.getLogger(__name__)

FAILURES = 3  # that a message tells where all trials have failed


def search(
    data: Any,
    net: Layer | list[Layer] | Build | str | ModelConfig | TabularRecipe,
    spec: DataSpec,
    space: Mapping[str, Distribution | Sequence[Any]],
    *,
    sampler: Sampler | None = None,
    monitor: str | None = None,
    mode: MonitorMode = "auto",
    slots: int = 0,
    workers: int = 1,
    master: Master = "threads",
    timeout_s: float = 3600.0,
    folder: str | None = None,
    ensemble: int = 1,
    valid: Any = None,
    classes: Sequence[Any] | None = None,
    weights: str | None = None,
    freeze: Sequence[str] = (),
    on_trial: Callable[[TrialRecord], None] | None = None,
    **settings: Any,
) -> Search:
    """Search for the settings with which a network does best on validation rows.

    data, net, spec, valid, classes, weights, freeze: as for `fit`, as are all further arguments that it has for what
      is computed: loss, optimizer, schedule, training, strategy, metrics, callbacks.
    space: keys of a configuration with the values that each may take, {"optimizer.lr": LogUniform(1e-4, 1e-1),
      "training.batch_size": [64, 128]}. Keys of "model" are arguments of the function `net`.
    sampler: the algorithm, asynchronous successive halving by default. training.seed is its seed, too.
    monitor, mode: the figure of the validation rows that trials are compared by, and whether "min" or "max" is better.
    slots: trials at a time, 0 for as many as fit. workers: of each trial. With one, a trial is a task that has all rows
      on its host; where they are too many for that, or a network takes too long, give it more.
    master: for data without Spark, what trials run on: "threads", or "processes" with a core for each.
    timeout_s: after which a trial has failed. folder: where the search keeps its records, and goes on from them.
    ensemble: how many of the best trials make the model, which averages their predictions.
    on_trial: hears of each trial that has ended, or has come to the end of a rung or step. Without it, a terminal or a
      notebook shows a line for each, and a log some of them.

    The data are read once. A trial that fails is told in the results, and the search goes on.

    Ctrl-C ends the search and raises `Interrupted`, whose `result` are the trials so far.

    Errors: those of `fit`; ConfigError for a key or value that does not exist; TrainingError where all trials fail.
    """
    found = TrialSettings.of(spec, net, **settings)
    tune = TuneConfig(
        Space.of(space), sampler or TuneConfig().sampler, monitor, mode, slots, workers, timeout_s, ensemble, folder
    )
    given: dict[str, Any] = {"valid": valid, "classes": classes, "weights": weights, "freeze": freeze}
    return run_search(found, tune, data, master=master, on_trial=on_trial, on_interrupt="raise", **given)


def fit_ensemble(
    data: Any, net: Layer | Build | str | TabularRecipe, spec: DataSpec, members: int = 5, **arguments: Any
) -> TrainedModel:
    """Train a network several times, side by side, from other first weights; one model with their mean prediction.

    arguments: as for `search`. Errors: as of `search`; members that fail are left out with a warning.
    """
    seed = (arguments.get("training") or Training()).seed
    held_out = arguments.get("valid") is not None or spec.valid_fraction or spec.valid_column
    if not held_out and not (net == "tabular" or isinstance(net, TabularRecipe)):
        arguments.setdefault("monitor", "loss")
    space = {"training.seed": list(range(seed, seed + members))}
    found = search(data, net, spec, space, sampler=GridSearch(), ensemble=members, **arguments)
    failures = [record.error for record in found.records if record.error is not None]
    if failures:
        log.warning("%d of %d members have failed, and are left out: %s", len(failures), members, failures[0])
    return replace(found.model, stop_reason=found.stop_reason)


def run_search(
    settings: TrialSettings,
    tune: TuneConfig,
    data: Any,
    *,
    valid: Any = None,
    classes: Sequence[Any] | None = None,
    weights: str | None = None,
    freeze: Sequence[str] = (),
    master: Master = "threads",
    on_trial: Callable[[TrialRecord], None] | None = None,
    on_interrupt: OnInterrupt = "return",
) -> Search:
    """`search` with its settings as a configuration has them."""
    if not tune.space.distributions and not isinstance(tune.sampler, Evolution):
        raise ConfigError("tune.space names nothing to try. Give keys with their values.")
    settings.check(tune.space)
    if settings.recipe is not None:
        settings = replace(settings, data=as_table(data, settings.data))
    backend = backend_of(data, tune.workers, master)
    start = find_start(None, weights, {}, None, backend)
    with ExitStack() as stack:
        files = backend.files(tune.folder) if tune.folder else LocalFiles()
        folder = tune.folder or stack.enter_context(tempfile.TemporaryDirectory(prefix="sparkdl-search-"))
        stack.enter_context(Lock(files, posixpath.join(folder, ".lock"), f"tune.folder {folder}"))
        spools = stack.enter_context(Spools(data, valid, classes, start, tune.workers, master))
        trials = Trials(settings, tune, spools, start, backend.slots(), tuple(freeze))
        info = _checked(trials)
        journal = Journal(files, folder, _about(trials, info))
        slots = _slots(trials, backend, stack)
        run = TrialRun(
            journal,
            tune.sampler.begin(trials.problem()),
            slots,
            lambda trial: slots.run(*trials.job(trial, journal.state(trial.source))),
            partial(_files, trials),
            trials.monitor,
            tune.mode,
            tune.ensemble,
            on_trial or partial(_tell, Lines(rare=not is_watched())),
            lambda: not isinstance(backend, AnySparkBackend) or backend.is_running,
        )
        run.all(partial(InheritableThread, session=data.sparkSession) if isinstance(data, DataFrame) else Thread)
        found = _result(trials, run)
    if on_interrupt == "raise":
        pass_on(run.signal, f"the search was interrupted after {len(run.journal.records)} trials", found)
    if found is None:
        raise KeyboardInterrupt
    return found


def _tell(lines: Lines, record: TrialRecord) -> None:
    """A line for each trial where a person looks; elsewhere, as in a log, now and then."""
    lines.offer(trial_line(record))


def _checked(trials: Trials) -> DataInfo:
    """What is known of the data. Errors: ConfigError where trials could not be compared on them."""
    info = trials.info(trials.settings)
    if not info.valid_rows and trials.monitor.startswith("val_"):
        raise ConfigError(
            "A search compares trials by validation rows, and there are none. Set data.valid_fraction, or give valid."
        )
    metrics = () if trials.as_given is None else trials.as_given.metrics.names
    names = [*metrics, *(f"val_{name}" for name in metrics if info.valid_rows)]
    if names and trials.monitor not in names:
        raise ConfigError(f"tune.monitor must name one of {', '.join(names)}; got {trials.monitor}.")
    return info


def _about(trials: Trials, info: DataInfo) -> dict[str, Any]:
    """What tells the search from others. More trials than before are the same search."""
    sampler = settings_of(**{"tune.sampler": trials.tune.sampler})
    sampler.pop("tune.sampler.trials", None)
    space = {f"tune.space.{key}": str(found) for key, found in trials.tune.space.distributions.items()}
    rest = {"tune.monitor": trials.monitor, "tune.ensemble": trials.tune.ensemble, "data.rows": info.checksum}
    return trials.settings.to_json() | sampler | space | rest


def _slots(trials: Trials, backend: Backend, stack: ExitStack) -> TrialSlots:
    """Where the trials run, and how many at a time."""
    tune, spools, free = trials.tune, trials.spools, trials.free
    tasks = (os.cpu_count() or 1) if free.tasks is None else free.tasks
    count = tune.slots or max(1, tasks // tune.workers)
    if isinstance(backend, AnySparkBackend) and tune.workers == 1:
        return stack.enter_context(SparkSlots(spools, backend, count))
    if isinstance(backend, ProcessBackend) and tune.workers == 1:
        processes = ProcessSlots(spools, count)
        stack.callback(processes.stop)
        return processes
    if free.within == "process" and count > 1:
        stack.enter_context(multiplying_alone())  # trials share the cores; products must not, too
    return ThreadSlots(spools, count, copies=free.within == "cluster")


def _files(trials: Trials, trial: Trial, outcome: Outcome) -> dict[str, bytes]:
    """What must be kept of a trial to make a model of it."""
    assert outcome.params is not None
    layout = trials.task(trial.values).model.layout
    return {WEIGHTS: pack(layout.views(outcome.params)), HISTORY: History(outcome.history).to_json().encode()}


def _result(trials: Trials, run: TrialRun) -> Search | None:
    """None where the search was stopped before a trial had come to its end.

    Errors: TrainingError where every trial has failed.
    """
    records = run.ranked()
    best = [record.trial for record in records[: run.best] if record.score is not None]
    if not best:
        if run.stop_reason is not None:
            return None
        shown = "; ".join(f"trial {record.trial.number}: {record.error}" for record in records[:FAILURES])
        raise TrainingError(f"All {len(records)} trials have failed. {shown}")
    models = [trials.model(trial.values, run.journal.kept(trial) or {}) for trial in best]
    run.journal.forget(best, over=run.stop_reason is None)
    model = models[0] if len(models) == 1 else ensemble([m for m in models if same_samples(m.data, models[0].data)])
    settings = trials.tables(best[0].values)
    return Search(model, tuple(records), trials.monitor, settings, run.stop_reason, trials.given)
