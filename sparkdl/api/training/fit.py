"""From data and a network to a trained model: the calls that a notebook and the jobs share.

Where an argument belongs that a call does not take: settings of other frameworks' `fit` are objects here.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import fields, replace
from typing import Any, ParamSpec, TypeVar

from sparkdl import nn
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import Master, as_table, backend_of, spooled
from sparkdl.api.training.display import FitDisplay
from sparkdl.api.training.presets import TabularRecipe
from sparkdl.api.training.resume import CheckpointPlan, find_start, locked_folder
from sparkdl.api.training.settings import Build, FitSettings, loss_for, named
from sparkdl.backends import Backend, Shards
from sparkdl.compiled.blas import multiplying_alone
from sparkdl.config import ModelConfig
from sparkdl.config.settings import settings_of
from sparkdl.data import DataSpec
from sparkdl.errors import InvalidTypeError
from sparkdl.nn import Layer, Loss
from sparkdl.optim import Optimizer, Schedule
from sparkdl.strategies import Auto, Strategy, placement_for
from sparkdl.train import INTERRUPTED, Callback, Checkpoints, Loop, Metric, OnInterrupt, Run, Task, Training, pass_on
from sparkdl.train.callbacks.base import Callbacks

__all__ = ["fit", "train_task", "with_directions"]


P = ParamSpec("P")
R = TypeVar("R")


def with_directions(homes: Mapping[str, str]) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Decorator: the TypeError for an unknown argument says how to write it. homes: name -> example."""

    def decorate(call: Callable[P, R]) -> Callable[P, R]:
        known = inspect.signature(call).parameters

        @functools.wraps(call)
        def checked(*args: P.args, **kwargs: P.kwargs) -> R:
            for name in kwargs:
                if name not in known and name in homes:
                    raise InvalidTypeError(f"{call.__name__}() has no argument {name!r}. Write {homes[name]}.")
            return call(*args, **kwargs)

        return checked

    return decorate


log = logging.getLogger(__name__)

LEAST_SHARED = 1e9  # operations of a minibatch's forward pass: the products of less are too short for several cores


# What people look for among the arguments of `fit`, and how to write it.
ELSEWHERE = {
    **{f.name: f"sparkdl.DataSpec({f.name}=...) as the third argument" for f in fields(DataSpec)},
    **{f.name: f"checkpoints=sparkdl.CheckpointPlan({f.name}=...)" for f in fields(CheckpointPlan)},
    **{f.name: f"training=sparkdl.Training({f.name}=...)" for f in fields(Training)},
    "lr": 'optimizer={"lr": ...}',
    "early_stopping": "callbacks=[sparkdl.EarlyStopping(...)]",
    "time_budget_s": "callbacks=[sparkdl.train.TimeBudget(...)]",
}


@with_directions(ELSEWHERE)
def fit(
    data: Any,
    net: Layer | list[Layer] | Build | str | Mapping[str, Any] | ModelConfig | TabularRecipe,
    spec: DataSpec,
    *,
    valid: Any = None,
    classes: Sequence[Any] | None = None,
    loss: Loss | str | Mapping[str, Any] | None = None,
    optimizer: Optimizer | str | Mapping[str, Any] | None = None,
    schedule: Schedule | str | Mapping[str, Any] | None = None,
    training: Training | None = None,
    strategy: Strategy | str | Mapping[str, Any] | None = None,
    metrics: Sequence[Metric | str | Mapping[str, Any]] = (),
    callbacks: Sequence[Callback] = (),
    checkpoints: CheckpointPlan | None = None,
    weights: str | None = None,
    freeze: Sequence[str] = (),
    workers: int = 0,
    master: Master | Backend = "threads",
    scale_lr: bool = False,
    on_start: Callable[[Task], None] | None = None,
    on_interrupt: OnInterrupt = "raise",
) -> TrainedModel:
    """Train a network on a DataFrame, or in this process on Arrow data.

    data: a Spark DataFrame; or, to train on threads without Spark, a pandas DataFrame, a pyarrow Table or the path of
      Parquet or CSV files. valid: held-out rows of the same kind, where `spec` does not split them off.
    net: a layer that ends in logits or values, a list of layers, a function (sample shape, outputs) -> layer, as those
      of `nn.zoo`, or the name of one of these; with arguments a table, {"name": "mlp", "hidden": [64]}. "tabular", for
      tables, brings settings of its own for all that is not given.
    classes: the labels in the order of their indices, where the data may lack some.
    loss, optimizer, schedule, training, strategy: softmax cross-entropy (the mean squared error where `spec.target` is
      "values"), Adam, a constant rate, 10 epochs of minibatches of 32, and `Auto` where not given. Names and tables do,
      too, as in a configuration: loss="mse". optimizer={"lr": 0.01} changes the rate alone.
    metrics: beside the loss; those that go with it if none are given. Names do, too: metrics=("auc", "f1").
    weights: a model folder to start from, whose classes and scaling of features stay: labels that are new get the next
      indices, and the last layer grows by them. Or a safetensors file, which brings weights alone.
    workers: shards, and as many tasks at a time; 0 takes the slots that there are. scale_lr multiplies the learning
      rate by their number, or that of virtual workers (Goyal et al. 2017).
    master: what workers on Arrow data are; "processes" where they train among themselves, on a core each (see
      `backends.ProcessBackend`), or a backend.
    on_start: hears of the task once the data are known, before the first step.
    on_interrupt: Ctrl-C ends the update at hand, writes the checkpoint, and raises `Interrupted`, which holds the model
      so far; SIGTERM then ends the process. "return" gives that model back in both cases.

    Errors: DataError for data that cannot be trained on, ConfigError or ValueError for settings that do not go
    together or with the data, TrainingError where training fails.
    """
    display = FitDisplay(callbacks, training, spec.label or "")
    chosen = loss_for(spec, loss), optimizer, schedule, training or Training()
    wanted = FitSettings(net, *chosen, metrics, display.callbacks, scale_lr)
    strategy = named("strategy", strategy) or Auto()
    spec = as_table(data, spec) if wanted.recipe else spec
    spec = wanted.spec(spec, valid is not None)
    settings = settings_of(data=spec, strategy=strategy, **wanted.computed) | {
        "data.classes": classes and list(classes),
        "model.freeze": list(freeze) or None,
        "training.scale_lr": scale_lr,
    }
    where = backend_of(data, workers, master)
    strategy, workers = strategy.plan(workers, where.slots())
    placement = placement_for(strategy, wanted.training)
    with display, locked_folder(checkpoints, where) as lock:
        Callbacks(display.callbacks).phase("reading the data")
        start = find_start(checkpoints, weights, settings, None if wanted.recipe else wanted.training.epochs, where)
        known: dict[str, Any] = {"labels": start.labels(classes), "preprocess": start.preprocess(spec.dtype)}
        given: dict[str, Any] = {"valid": valid, "workers": workers, "master": master, "placement": placement}
        with spooled(data, start.spec(spec), **known, **given) as (backend, shards):
            training_workers = len(placement(len(shards.handles)).readers)
            task, callbacks = wanted.task(shards.info, training_workers, start.net)
            _log_plan(task, training_workers)
            _doubt_virtual_workers(task.training, len(shards.handles))
            task, run, saved = start.begin(task, backend, lock, freeze)
            run.settings = settings | settings_of(training=task.training)  # a network's own sizes in place of defaults
            display.collector.describe(task, run.settings)
            if on_start is not None:
                on_start(task)
            del start  # with the arrays that it has read
            Callbacks(callbacks).phase("starting the workers")
            trained = train_task(task, run, strategy, shards, backend, callbacks, saved)
            model = replace(trained, record=display.collector.kept())
    if not model.updates and run.stop_reason != INTERRUPTED:
        log.warning("nothing was trained: %s", run.stop_reason or f"all {run.epoch} epochs were done before")
    if on_interrupt == "raise":
        further = f"; the same call goes on from the checkpoint in {checkpoints.folder}" if checkpoints else ""
        pass_on(run.signal, f"training was interrupted after {run.step:,} updates{further}", model)
    return model


def train_task(
    task: Task,
    run: Run,
    strategy: Strategy,
    shards: Shards,
    backend: Backend,
    callbacks: Sequence[Callback] = (),
    checkpoints: Checkpoints | None = None,
) -> TrainedModel:
    """Train on data that are prepared: from where the run stands to the end of the task. Any number of fits may.

    Errors: TrainingError where training fails.
    """
    before, loop, training = run.step, Loop(task, run, callbacks, checkpoints), task.training
    step = training.batch_size * task.model.net.cost(task.model.in_shape).work
    alone = step < LEAST_SHARED or training.virtual_workers is not None
    with multiplying_alone() if alone and backend.slots().within == "process" else nullcontext():
        strategy.train(loop, shards, backend)
    model, params = nn.thaw(task.model, run.params)
    metrics, updates = task.metrics.metrics, run.step - before
    return TrainedModel(model, params, task.info, metrics, run.history, run.stop_reason, loop.profile, updates)


def _log_plan(task: Task, workers: int) -> None:
    info, training = task.info, task.training
    log.info(
        "%s training and %s validation rows for %d workers; global batch %d, about %.4g rows a worker; %d updates an "
        "epoch, %d epochs; %s parameters",
        f"{info.train_rows:,}",
        f"{info.valid_rows:,}",
        workers,
        training.batch_size * training.accumulate,
        training.batch_size * training.accumulate / workers,
        task.steps_per_epoch,
        training.epochs,
        f"{task.model.layout.num_trainable:,}",
    )


def _doubt_virtual_workers(training: Training, workers: int) -> None:
    """Warns of numbers with which some workers, virtual or not, have nothing to do."""
    virtual = training.virtual_workers or workers
    if virtual < workers:
        log.warning("only %d of %d workers train, since training.virtual_workers = %d", virtual, workers, virtual)
    elif training.virtual_workers is not None and virtual > training.batch_size:
        log.warning(
            "training.virtual_workers = %d share minibatches of %d rows: some have none. 32 rows or more for each keep "
            "training fast",
            virtual,
            training.batch_size,
        )
