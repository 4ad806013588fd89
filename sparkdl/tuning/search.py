"""Entry points for hyperparameter search.

A trial is resolved and planned like a fit, on shards that all trials share. Its task runs only the training loop, and
the winner is then finished like a fit.
"""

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
from pyspark.sql import SparkSession

from sparkdl._base.limits import MAX_TRIALS, check_limit
from sparkdl._base.logs import inform, question
from sparkdl._base.resources import available_cpus
from sparkdl._base.typing import Label
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import Master, create_backend
from sparkdl.api.specs import resolve_spec
from sparkdl.backends import Backend, ProcessBackend
from sparkdl.backends.base import choose_wait_s, wait_for_slots
from sparkdl.backends.spark.base import BaseSparkBackend
from sparkdl.backends.spark.gpus import check_gpu_settings
from sparkdl.columns.decided import Columns
from sparkdl.comm import TransportOptions
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.config.choices import ModelConfig
from sparkdl.config.load import convert_argument_to_config
from sparkdl.config.sections import TuneConfig
from sparkdl.config.settings import RUN, flatten_settings, get_run_options
from sparkdl.data import DataInfo
from sparkdl.data.reading import ReadingOptions
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.fitting.arguments.base_models import identify_base_model
from sparkdl.fitting.arguments.presets import Preset
from sparkdl.fitting.arguments.settings import Build
from sparkdl.fitting.arguments.torch.optimizers import convert_torch_optimization
from sparkdl.fitting.plan.resume import find_starting_point
from sparkdl.fitting.run.verdict import allow_for_selection
from sparkdl.guesses.allowed import NEED_DROPOUT, Guesses
from sparkdl.nn import Layer
from sparkdl.read.io.warnings import inherit_logged_warnings, warn_once
from sparkdl.read.source.opening import open_source
from sparkdl.samplers import Sampler, Trial
from sparkdl.samplers.independent import GridSearch
from sparkdl.samplers.space import Distribution, Space
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.supervision import create_job_thread
from sparkdl.storage.encryption import open_temporary_files
from sparkdl.storage.location import Location
from sparkdl.storage.lock import Lock
from sparkdl.storage.tensors import to_safetensors
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.registry import HISTORY_TASKS
from sparkdl.train import History
from sparkdl.train.callbacks.monitor import MonitorMode, require_known_direction
from sparkdl.train.callbacks.progress import ThrottledWriter, is_interactive
from sparkdl.train.checkpoint.warm_start import WEIGHTS
from sparkdl.train.config import Training
from sparkdl.train.interrupt import OnInterrupt, propagate_stop, stop_on_interrupt
from sparkdl.tuning._arguments import resolve_search
from sparkdl.tuning._devices import DeviceQueue
from sparkdl.tuning._limits import OVER_LIMIT, SizeLimits
from sparkdl.tuning.ensembles import ensemble, have_same_data_encoding
from sparkdl.tuning.journal import TrialJournal, TrialRecord, read_search_settings
from sparkdl.tuning.results import SearchResult, format_trial_line
from sparkdl.tuning.scheduler import TrialScheduler
from sparkdl.tuning.settings import TrialSettings
from sparkdl.tuning.shard_cache import ShardCache, TrainingData
from sparkdl.tuning.slots import ProcessTrialExecutor, ThreadTrialExecutor, TrialExecutor
from sparkdl.tuning.spark_slots import SparkTrialExecutor
from sparkdl.tuning.trial_job import TrialOutcome
from sparkdl.tuning.trials import HISTORY, TrialFactory

log = logging.getLogger(__name__)

MAX_SHOWN_FAILURES = 3  # errors listed if all trials fail

FOLLOWS_FIT = "tune.follows_fit"  # false in a journal that lacks it
COLUMNS = "data.decided"
SKIPPED_GUESSES = "data.skipped_guesses"


def search(
    data: TrainingData,
    net: Layer | list[Layer] | Build | str | Mapping[str, Any] | ModelConfig | Preset,
    spec: DataSpec | HistorySpec | Mapping[str, Any],
    space: Mapping[str, Distribution | Sequence[object]],
    *,
    sampler: Sampler | str | Mapping[str, Any] | None = None,
    monitor: str | None = None,
    mode: MonitorMode = "auto",
    slots: int = 0,
    workers: int = 1,
    backend: Master = "threads",
    timeout_s: float = 3600.0,
    folder: str | os.PathLike[str] | None = None,
    ensemble: int = 1,
    max_parameters: float | None = None,
    max_operations: float | None = None,
    valid: TrainingData | None = None,
    classes: Sequence[Label] | None = None,
    weights: str | os.PathLike[str] | None = None,
    freeze: Sequence[str] = (),
    on_trial: Callable[[TrialRecord], None] | None = None,
    **settings: Any,
) -> SearchResult:
    """Search for the hyperparameters with the best validation score.

    A trial is a `fit` that keeps its best epoch. The data is prepared once and shared by the trials. A failed trial is
    recorded and the search continues.

    Args:
        data: Training data, in any form that `fit` accepts.
        net: The network, as in `fit`.
        spec: The columns and their preprocessing, as in `fit`.
        space: Distributions or lists of values by configuration key, such as {"optimizer.lr": LogUniform(1e-4, 1e-1)}.
            Keys under "model" are arguments of the network's builder function.
        sampler: The search algorithm, seeded by `training.seed`. Defaults to `SuccessiveHalving`.
        monitor: The metric that ranks trials. Defaults to the validation loss, or to the task's own metric.
        mode: Whether "min" or "max" of `monitor` is better. "auto" infers it from the metric's name.
        slots: Number of concurrent trials. 0 runs as many as the cluster allows.
        workers: Number of workers per trial. With one worker, the whole dataset must fit on each host's disk.
        backend: For data that is not a Spark DataFrame, whether to run on "threads" or on local "processes".
        timeout_s: Time in seconds after which a trial counts as failed.
        folder: Directory for trial results and checkpoints, from which an interrupted search resumes.
        ensemble: Number of best trials whose predictions the returned model averages.
        max_parameters: Most parameters of the returned model, with all its bags, ensemble members and pretrained
            encoders. A trial that would exceed the limit is recorded as failed, without training.
        max_operations: Likewise, the most operations to predict one row, as `nn.summary(model, cost=True)` counts
            them. This limits the latency, but does not depend on the machine or its load.
        valid: Separate validation data.
        classes: All labels in index order, if the data may lack some.
        weights: Model directory, or safetensors, .pt or .pth file, with initial weights for every trial.
        freeze: Glob patterns of parameters that are not trained.
        on_trial: Called with a `TrialRecord` whenever a trial ends or pauses. By default, progress is printed.
        **settings: Further arguments of `fit`: loss, optimizer, schedule, training, device, strategy, metrics,
            callbacks and scale_lr.

    Returns:
        The ranked trials and the best model.

    Raises:
        ConfigError: If a key or value is invalid, or there is no validation data.
        TrainingError: If all trials fail or exceed a limit.
        Cancelled: If the Spark jobs were cancelled. Its `result` holds the trials so far.
        Interrupted: On Ctrl-C. Its `result` holds the trials so far.

    Example:
        >>> import pyarrow as pa
        >>> data = pa.table({"x": [i / 100 for i in range(100)], "y": [i // 50 for i in range(100)]})
        >>> spec = {"features": ["x"], "label": "y", "valid_fraction": 0.2}
        >>> space = {"optimizer.lr": [0.001, 0.1]}
        >>> seen = []
        >>> result = search(data, "mlp", spec, space, sampler="grid", training={"epochs": 2}, on_trial=seen.append)
        >>> len(result.records)
        2
    """
    settings = convert_torch_optimization(net, settings | {"freeze": freeze})
    freeze = settings.pop("freeze")
    trial_settings = TrialSettings.from_fit_arguments(resolve_spec(spec), identify_base_model(net, weights), **settings)
    algorithm = (
        convert_argument_to_config(Sampler, sampler, "sampler") if isinstance(sampler, str | Mapping) else sampler
    )
    path = None if folder is None else os.fspath(folder)
    tune = TuneConfig(
        Space.from_dict(space),
        algorithm or TuneConfig().sampler,
        monitor,
        mode,
        slots,
        workers,
        timeout_s,
        ensemble,
        path,
        max_parameters=max_parameters,
        max_operations=max_operations,
    )
    options: dict[str, Any] = {"valid": valid, "classes": classes, "weights": weights, "freeze": freeze}
    return run_search(trial_settings, tune, data, master=backend, on_trial=on_trial, on_interrupt="raise", **options)


def fit_ensemble(
    data: TrainingData,
    net: Layer | Build | str | Preset,
    spec: DataSpec | Mapping[str, Any],
    members: int = 5,
    **arguments: Any,
) -> TrainedModel:
    """Train a network with several seeds in parallel, and average the predictions.

    Args:
        data: Training data, in any form that `fit` accepts.
        net: The network, as in `fit`.
        spec: The feature and label columns and their preprocessing.
        members: Number of models to train. Members that fail are dropped with a warning.
        **arguments: Further arguments of `search`, such as training, optimizer and slots.

    Returns:
        One model that contains all members.

    Raises:
        ConfigError: If a setting is invalid.
        TrainingError: If all members fail.
    """
    check_limit("members", members, MAX_TRIALS, lowest=1)
    seed = (convert_argument_to_config(Training, arguments.get("training"), "training") or Training()).seed
    columns = resolve_spec(spec)
    held_out = (
        arguments.get("valid") is not None or columns.valid_fraction or columns.valid_column or columns.valid_time
    )
    if not held_out and not (net == "tabular" or isinstance(net, Preset)):
        arguments.setdefault("monitor", "loss")
    space = {"training.seed": list(range(seed, seed + members))}
    result = search(data, net, spec, space, sampler=GridSearch(), ensemble=members, **arguments)
    failures = [record.error for record in result.records if record.error is not None]
    if failures:
        inform(log, "%d of %d ensemble members failed and were dropped: %s", len(failures), members, failures[0])
    return replace(result.model, stop_reason=result.stop_reason)


@warn_once()
def run_search(
    settings: TrialSettings,
    tune: TuneConfig,
    data: TrainingData,
    *,
    valid: TrainingData | None = None,
    classes: Sequence[Label] | None = None,
    weights: str | os.PathLike[str] | None = None,
    freeze: Sequence[str] = (),
    master: Master = "threads",
    on_trial: Callable[[TrialRecord], None] | None = None,
    on_interrupt: OnInterrupt = "return",
) -> SearchResult:
    """Run a hyperparameter search from configuration objects. `search` is the convenient form.

    Args:
        settings: The base configuration of all trials.
        tune: The search space, sampler and resources.
        data: Training data, in any form that `fit` accepts.
        valid: Separate validation data.
        classes: All labels in index order, if the data may lack some.
        weights: Model directory, or safetensors, .pt or .pth file, with initial weights for every trial.
        freeze: Glob patterns of parameters that are not trained.
        master: For data that is not a Spark DataFrame, whether to run on "threads" or on local "processes".
        on_trial: Called with a `TrialRecord` whenever a trial ends or pauses. By default, progress is printed.
        on_interrupt: Whether Ctrl-C should "return" the trials so far or "raise" Interrupted.

    Returns:
        The ranked trials and the best model.

    Raises:
        ConfigError: If a key or value is invalid, or there is no validation data.
        TrainingError: If all trials fail or exceed a limit.
    """
    source = open_source(data, settings.data)
    check_gpu_settings(source.spark, settings.training.settings.device)
    with source.supervise() as stop, ExitStack() as signals, ExitStack() as stack:
        if isinstance(model := settings.model, ModelConfig):
            settings = replace(settings, model=replace(model, name=identify_base_model(model.name, weights)))
        settings, request = resolve_search(settings, tune, source, valid, classes)
        backend = create_backend(source, tune.workers, master)
        network = getattr(settings.strategy, "network", TransportOptions())
        free = wait_for_slots(backend, tune.slots * tune.workers, choose_wait_s(network, tune.workers == 1))
        start = find_starting_point(None, None if weights is None else os.fspath(weights), {}, None, backend)
        files = backend.files(tune.folder) if tune.folder else open_temporary_files()
        if tune.folder:
            Location(files, tune.folder).require_outside_tables("tune.folder")
        folder = tune.folder or stack.enter_context(tempfile.TemporaryDirectory(prefix="sparkdl-search-"))
        stack.enter_context(Lock(files, posixpath.join(folder, ".lock"), f"tune.folder {folder}"))
        saved = read_search_settings(files, folder)
        reading = ReadingOptions(**saved["data.reading"]) if saved else None
        start = replace(start, options=get_run_options(saved), reading=reading)
        request = replace(request, skipped_guesses=_list_skipped_guesses(tune, saved), is_ranked=True)
        varies_data = any(key.partition(".")[0] in ("data", *HISTORY_TASKS) for key in tune.space.distributions)
        shard_cache = ShardCache(request, start, tune.workers, master, shares_columns=not varies_data)
        stack.enter_context(shard_cache)
        if saved.get(COLUMNS) and not varies_data:
            shard_cache.columns = Columns.from_json(saved[COLUMNS])
        patterns = (freeze,) if isinstance(freeze, str) else tuple(freeze)
        follows_fit = saved.get(FOLLOWS_FIT, not saved)
        trials = TrialFactory(settings, tune, shard_cache, start, free, patterns, follows_fit=follows_fit)
        info = _prepare_data(trials)
        journal = TrialJournal(files, folder, _collect_settings_for_resume_check(trials, info))
        slots = _create_trial_executor(trials, backend, stack)
        devices = DeviceQueue(slots, backend, tune)
        run = TrialScheduler(
            journal,
            tune.sampler.begin(trials.build_search_problem()),
            slots,
            lambda trial: devices.run_trial(
                *trials.build_training_job(trial, journal.load_trial_checkpoint(trial.source))
            ),
            partial(_serialize_trial_weights_and_history, trials),
            trials.monitored_metric,
            tune.mode,
            tune.ensemble,
            on_trial or partial(_print_progress, ThrottledWriter(rare=not is_interactive())),
            lambda: not isinstance(backend, BaseSparkBackend) or backend.is_running,
        )
        signals.enter_context(stop_on_interrupt(run))  # until the shards are deleted
        run.run_all(partial(_create_trial_thread, source.spark))
        is_complete = run.stop_reason is None
        result = _build_search_result(trials, run)
    message = f"the search was interrupted after {len(run.journal.records)} trials"
    propagate_stop(stop, on_interrupt, message, result, is_complete)
    if result is None and stop.signal is None:
        stop.raise_if_aborted()
    if result is None:
        raise KeyboardInterrupt
    return result


def _list_skipped_guesses(tune: TuneConfig, saved: Mapping[str, Any]) -> Guesses:
    """Return the guesses that no trial may make. `saved` holds the settings in the journal of a resumed search."""
    skipped: Guesses = frozenset(saved.get(SKIPPED_GUESSES, ()))
    return skipped | NEED_DROPOUT if {"model", "model.name"} & {*tune.space.distributions} else skipped


def _create_trial_thread(spark: SparkSession | None, target: Callable[[], None], name: str) -> Thread:
    """Create a thread that stops with the search, and whose Spark jobs have the caller's job group and tags."""
    is_classic = spark is not None and not is_connect_session(spark)
    target = inherit_logged_warnings(target)
    return create_job_thread(target, name, spark, InheritableThread if is_classic else Thread)


def _print_progress(writer: ThrottledWriter, record: TrialRecord) -> None:
    """Print a trial's progress line. Lines are throttled if the output is not interactive."""
    writer.write_if_due(format_trial_line(record))


def _prepare_data(trial_factory: TrialFactory) -> DataInfo:
    """Preprocess and cache a search's dataset, and return its metadata, such as shapes and row counts.

    Raise ConfigError if the metric that ranks the trials cannot be computed.
    """
    info = trial_factory.get_data_info(trial_factory.settings)
    if not info.valid_rows and trial_factory.monitored_metric.startswith("val_"):
        raise ConfigError(
            "A search needs validation rows to compare trials. Set data.valid_fraction, or pass data as `valid`."
        )
    if (fit_spec := trial_factory.baseline_fit_spec) is None:
        return info
    require_known_direction(fit_spec.metrics, trial_factory.monitored_metric, trial_factory.tune.mode)
    if trial_factory.monitored_metric not in (names := fit_spec.metric_names):
        raise ConfigError(
            f"{trial_factory.settings.format_option_name('monitor')} must name one of {', '.join(names)}; "
            f"got {trial_factory.monitored_metric}."
        )
    return info


def _collect_settings_for_resume_check(trial_factory: TrialFactory, info: DataInfo) -> dict[str, Any]:
    """Collect the settings that must be unchanged for a search to resume. The number of trials may change."""
    sampler = flatten_settings(**{"tune.sampler": trial_factory.tune.sampler})
    sampler.pop("tune.sampler.trials", None)
    space = {
        f"tune.space.{key}": str(distribution) for key, distribution in trial_factory.tune.space.distributions.items()
    }
    rest = {
        "tune.monitor": trial_factory.monitored_metric,
        "tune.ensemble": trial_factory.tune.ensemble,
        "data.rows": info.checksum,
        RUN: trial_factory.start.options._asdict(),
        "data.reading": info.spec.reading._asdict(),
        FOLLOWS_FIT: trial_factory.follows_fit,
        SKIPPED_GUESSES: sorted(trial_factory.shard_cache.request.skipped_guesses),
    }
    if (columns := trial_factory.shard_cache.columns) is not None:
        rest[COLUMNS] = columns.to_json()
    limits = {f"tune.{name}": limit for name, limit in trial_factory._limits.limits.items()}
    return trial_factory.settings.to_json() | sampler | space | rest | limits


def _create_trial_executor(trial_factory: TrialFactory, backend: Backend, stack: ExitStack) -> TrialExecutor:
    """Create the executor that runs trials on Spark tasks, processes or threads."""
    tune = trial_factory.tune
    shard_cache = trial_factory.shard_cache
    free = trial_factory.free
    tasks = available_cpus() if free.tasks is None else free.tasks
    count = tune.slots or max(1, tasks // tune.workers)
    if isinstance(backend, BaseSparkBackend) and tune.workers == 1:
        return stack.enter_context(SparkTrialExecutor(shard_cache, backend, count))
    if isinstance(backend, ProcessBackend) and tune.workers == 1:
        processes = ProcessTrialExecutor(shard_cache, count)
        stack.callback(processes.cancel_trials)
        return processes
    if free.within == "process" and count > 1:
        stack.enter_context(single_threaded_blas())  # the trials already occupy all cores
    return ThreadTrialExecutor(shard_cache, count, copies=free.within == "cluster")


def _serialize_trial_weights_and_history(
    trial_factory: TrialFactory, trial: Trial, outcome: TrialOutcome
) -> dict[str, bytes]:
    """Serialize a trial's weights and history."""
    assert outcome.params is not None
    layout = trial_factory.build_fit_spec(trial.values).model.layout
    weights = to_safetensors(layout.view_by_name(outcome.params))
    return {WEIGHTS: weights, HISTORY: History(outcome.history).to_json().encode()}


def _select_members(models: Sequence[TrainedModel], limits: SizeLimits) -> list[int]:
    """Return the indices of the models that form the ensemble. `models` must be sorted best first.

    Members must encode the data as the best model does. The worst are dropped until the ensemble is within `limits`.
    """
    kept = [i for i, model in enumerate(models) if have_same_data_encoding(model.data, models[0].data)]
    while len(kept) > 1:
        combined = ensemble([models[i] for i in kept])
        if (excess := limits.describe_excess(combined.model, combined.data)) is None:
            break
        question(log, "the ensemble drops the worst of its %d members, because %s", len(kept), excess)
        kept.pop()
    return kept


def _build_search_result(trial_factory: TrialFactory, scheduler: TrialScheduler) -> SearchResult | None:
    """Build the search result. Return None if the search stopped before any trial finished.

    Raise TrainingError if all trials failed.
    """
    stop_reason = scheduler.stop_reason  # a later interrupt leaves the search complete
    records = scheduler.rank_trials()
    best = [record.trial for record in records[: scheduler.best] if record.score is not None]
    if not best:
        if stop_reason is not None:
            return None
        shown = "; ".join(f"trial {record.trial.number}: {record.error}" for record in records[:MAX_SHOWN_FAILURES])
        if all((record.error or "").startswith(OVER_LIMIT) for record in records):
            raise TrainingError(
                f"None of the {len(records)} trials is within the limits. Search smaller networks, use fewer bags or "
                f"ensemble members, or raise the limits. {shown}"
            )
        raise TrainingError(f"All {len(records)} trials have failed. {shown}")
    models = [
        trial_factory.load_trained_model(trial.values, scheduler.journal.load_best(trial) or {}) for trial in best
    ]
    scheduler.journal.delete_unneeded_weights(best, search_finished=stop_reason is None)
    kept = _select_members(models, trial_factory._limits)
    model = ensemble([models[i] for i in kept]) if len(kept) > 1 else models[0]
    if stop_reason is None:
        model = trial_factory._finish(model, [(best[i].values, models[i]) for i in kept])
    if len(kept) < (trials := sum(record.score is not None for record in records)):
        model = allow_for_selection(model, trials)
    settings = trial_factory.to_config_sections(best[0].values)
    baseline = trial_factory.baseline_hyperparameters
    return SearchResult(model, tuple(records), trial_factory.monitored_metric, settings, stop_reason, baseline)
