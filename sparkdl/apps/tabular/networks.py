"""Training further networks of a model, each alone in one task and on a copy of the preprocessed rows.

A network follows from its `Job` and the rows, so the result does not depend on the number of tasks.
"""

from __future__ import annotations

import logging
import math
import operator
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from sparkdl import nn
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.apps.tabular.folds import Rows
from sparkdl.apps.tabular.network_files import NetworkFiles, TrainedNetwork
from sparkdl.apps.tabular.variants import Variant
from sparkdl.backends.base import Backend, BroadcastRef, Shards
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.data import ShardHandle
from sparkdl.data.shards.reader import Batch, take_rows
from sparkdl.errors import TrainingError
from sparkdl.fitting.run.finishing import FinishedLoop
from sparkdl.fitting.run.in_memory import Stop, initialize_network, train_in_memory
from sparkdl.fitting.shards.sample import space_evenly
from sparkdl.train import FitSpec, MetricSet, TrainState
from sparkdl.train.callbacks.base import BestModel, Callback, EarlyStopping
from sparkdl.train.divided_muon import divide_orthogonalization

log = logging.getLogger(__name__)

BAG_SEEDS = 12  # random stream ID in the seed tuple (seed, stream, number)
MIN_ROUND = 4  # networks per Spark job. An interrupt loses at most one round, and each result stays small.
SCREENED_ROWS = 512  # on which a trained network is first compared with its initial weights

EpochSelector = EarlyStopping | BestModel


class Job(NamedTuple):
    """One network to train.

    Attributes:
        number: Distinguishes the network's seed from those of the others.
        variant: Its hyperparameters.
        fold: The rows that select its best epoch, or None if all rows train.
        epochs: Where a network without a fold stops, within the learning rate schedule of its variant.
    """

    number: int
    variant: Variant
    fold: int | None
    epochs: float = math.inf


@dataclass(frozen=True)
class Work:
    """The broadcast value of the tasks that train networks. `signals` stops tasks that are threads of the driver."""

    task: FitSpec
    selectors: Sequence[EpochSelector]
    freeze: Sequence[str]
    rows: Rows
    signals: TrainState


class StoppedError(Exception):
    """The fit was interrupted before all networks were trained."""


@dataclass(frozen=True)
class NetworkTrainer:
    """Trains independent networks in `tasks` concurrent backend tasks, and checkpoints finished networks in `files`."""

    backend: Backend
    shards: Shards
    work: BroadcastRef[Work]
    tasks: int
    signals: TrainState
    files: NetworkFiles | None

    def train(self, jobs: Sequence[Job]) -> list[TrainedNetwork]:
        """Return the network of each job. Raise StoppedError after an interrupt."""
        stored = {job: self.files and self.files.read(job.number, job) for job in jobs}
        networks = {job: network for job, network in stored.items() if network}
        missing = [job for job in jobs if job not in networks]
        size = self.tasks * math.ceil(MIN_ROUND / self.tasks)
        for start in range(0, len(missing), size):
            train = partial(_train_share_of_jobs, self.work, missing[start : start + size], self.tasks)
            trained = self.backend.tree_aggregate(self.shards, train, operator.add, 1)
            if self.signals.stop_reason is not None:
                raise StoppedError
            for job, network in trained:
                networks[job] = network
                if self.files is not None:
                    self.files.write(job.number, job, network)
            log.info("trained %d of %d further networks", len(networks), len(jobs))
        if diverged := sum(network.has_diverged for network in networks.values()):
            inform(
                log,
                "%d of %d further networks diverged, and are left out of the model. Lower optimizer.lr to keep them.",
                diverged,
                len(jobs),
            )
        return [networks[job] for job in jobs]


@contextmanager
def open_trainer(
    loop: FinishedLoop, rows: Rows, jobs: int, signals: TrainState, files: NetworkFiles | None
) -> Iterator[NetworkTrainer]:
    """Send the rows to as many tasks as shorten the training of `jobs` networks."""
    backend = loop.backend
    shards = loop.shards
    tasks = loop.count_tasks(jobs)
    work = Work(loop.planned, copy_epoch_selectors(loop.callbacks), loop.freeze, rows, signals)
    with ExitStack() as stack:
        if len(shards.handles) < tasks:  # a backend runs one task per shard
            shards = backend.spread(shards, tasks)
            stack.callback(shards.delete)
        shared = stack.enter_context(backend.share(work))
        stack.enter_context(single_threaded_blas())  # for threads, which may end in any order
        yield NetworkTrainer(backend, shards, shared, tasks, signals, files)


def copy_epoch_selectors(callbacks: Iterable[Callback]) -> list[EpochSelector]:
    """Return a fresh copy of each `EarlyStopping` and `BestModel` callback. A subclass becomes its base class."""
    selectors: list[EpochSelector] = []
    for each in callbacks:
        if isinstance(each, EarlyStopping):
            selectors.append(EarlyStopping(each.monitor, each.patience, each.min_delta, each.mode, each.restore_best))
        elif isinstance(each, BestModel):
            selectors.append(BestModel(each.monitor, each.mode))
    return selectors


def _train_share_of_jobs(
    shared: BroadcastRef[Work], jobs: Sequence[Job], tasks: int, handle: ShardHandle
) -> list[tuple[Job, TrainedNetwork]]:
    own = jobs[handle.part :: tasks] if handle.part < tasks else ()
    with single_threaded_blas():
        return [(job, train_network(shared.value, job)) for job in own]


def train_network(work: Work, job: Job) -> TrainedNetwork:
    """Train one network in this thread."""
    train, valid = work.rows.split(job.fold)
    task = _adapt_task(work.task, job, len(train[1]), len(valid[1]))
    task, run = initialize_network(task, work.freeze)
    selectors = [] if job.fold is None else [_stretch(each, job.variant.epochs) for each in work.selectors]
    callbacks = [*selectors, Stop(work.signals, job.epochs * task.steps_per_epoch)]
    initial = run.params.copy()
    try:
        train_in_memory(task, run, train, valid, callbacks)
        with np.errstate(all="ignore"):  # divergence is reported once, by the driver
            has_diverged = _has_diverged(task.model, initial, run.params, train)
    except TrainingError:  # a gradient is not finite
        has_diverged = True
    params = nn.unfreeze(task.model, run.params)[1]
    if has_diverged:
        params = np.full_like(params, np.nan)
    return TrainedNetwork(params, run.restored_epoch or run.epoch, run.step)


def has_first_diverged(loop: FinishedLoop, params: Array, rows: Rows) -> bool:
    """Return whether the first bagged network, with weights `params`, has a far higher loss than before training."""
    task, untrained = initialize_network(loop.planned, loop.freeze)
    model, initial = nn.unfreeze(task.model, untrained.params)
    with np.errstate(all="ignore"):
        return _has_diverged(model, initial, params, rows.split(0)[0])


def _has_diverged(model: nn.Model, initial: Array, trained: Array, rows: Batch) -> bool:
    """Return whether the trained weights fit `rows` far worse than the initial weights do.

    The loss must have risen by more than max(1, |initial loss|). It is computed on standardized labels, so that the
    threshold does not depend on their units.
    """
    metrics = MetricSet(model.loss, (), model.out_shape)

    def compute_loss(params: Array, batch: Batch) -> float:
        x, y, w = batch
        sums = metrics.create_accumulator()
        metrics.update(sums, model.predict_raw(params, x), y, w)
        return float(metrics.results(sums)["loss"]) / model.loss.unit

    def is_worse(batch: Batch) -> bool:
        before = compute_loss(initial, batch)
        return not compute_loss(trained, batch) <= before + max(1.0, abs(before))

    # A sample is cheap, but can mislead if a few large labels dominate the loss.
    return is_worse(take_rows(rows, space_evenly(len(rows[1]), SCREENED_ROWS))) and is_worse(rows)


def _adapt_task(fit_spec: FitSpec, job: Job, train_rows: int, valid_rows: int) -> FitSpec:
    """Return the fit of one network on one worker."""
    info = replace(fit_spec.info, train_counts=(train_rows,), valid_counts=(valid_rows,))
    seed = int(np.random.SeedSequence((fit_spec.training.seed, BAG_SEEDS, job.number)).generate_state(1)[0])
    training = replace(fit_spec.training, seed=seed, virtual_workers=None, profile=False)
    if job.fold is None:  # an epoch grows with the rows, in whole minibatches
        most = max(1, train_rows // (training.batch_size * training.accumulate))
        steps = min(most, round(fit_spec.steps_per_epoch * train_rows / fit_spec.info.train_rows))
        training = replace(training, steps_per_epoch=steps)
    return divide_orthogonalization(job.variant.apply(replace(fit_spec, info=info, training=training)))


def _stretch(selector: EpochSelector, factor: float) -> EpochSelector:
    """Return a new callback whose patience suits `factor` times the epochs."""
    if isinstance(selector, EarlyStopping):
        return replace(selector, patience=round(factor * selector.patience))
    return replace(selector)
