"""One trial on data that lie where it runs: trained from where it stood, and brought back as plain values."""

from __future__ import annotations

import copy
import math
import os
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from sparkdl._typing import Array
from sparkdl.api.training.fit import train_task
from sparkdl.api.training.resume import Start
from sparkdl.backends import Backend, Shards
from sparkdl.data import Placement
from sparkdl.data.spark.materialize import scratch_folder
from sparkdl.errors import SparkdlError, TrainingError
from sparkdl.storage.files import LocalFiles
from sparkdl.strategies import Strategy, placement_for
from sparkdl.train import BestModel, Callback, Checkpoints, Run, Task
from sparkdl.train.callbacks.monitor import MonitorMode, direction

__all__ = ["Outcome", "StateFiles", "TrialJob"]

StateFiles = Mapping[str, bytes]  # the files of a checkpoint, by their names in its folder


class Outcome(NamedTuple):
    """What came of a trial. Of one that failed, `error` says why, and the rest is empty.

    score: the best value of the figure that trials are compared by, reached in epoch `best`; params are the weights of
    that epoch. last: its value in the last epoch. epochs: that are behind the trial, of `total`. state: what a further
    job goes on from.
    """

    error: str | None = None
    score: float = math.nan
    best: int = 0
    last: float = math.nan
    epochs: int = 0
    total: int = 0
    seconds: float = 0.0
    params: Array | None = None
    history: Sequence[Mapping[str, Any]] = ()
    stop_reason: str | None = None
    state: StateFiles | None = None

    @classmethod
    def failed(cls, error: Exception) -> Outcome:
        """Of a trial that this has ended."""
        return cls(str(error) if isinstance(error, SparkdlError) else f"{type(error).__name__}: {error}")


@dataclass(frozen=True)
class TrialJob:
    """Trains a trial up to a share of its epochs, and keeps the weights of its best epoch by `monitor`.

    The network is built before, where the search runs: the functions that build it need be known there alone. state: of
    the trial that it goes on from. goes_on: whether a later job may go on from this one. timeout_s: after which it has
    failed.
    """

    task: Task
    callbacks: Sequence[Callback]
    strategy: Strategy
    monitor: str
    mode: MonitorMode = "auto"
    share: float = 1.0
    state: StateFiles | None = None
    goes_on: bool = False
    start: Start = field(default_factory=lambda: Start({}))
    frozen: tuple[str, ...] = ()
    timeout_s: float = math.inf

    @property
    def placement(self) -> Callable[[int], Placement]:
        """From the number of workers of a trial, which of them reads which rows."""
        return placement_for(self.strategy, self.task.training)

    def __call__(self, backend: Backend, shards: Shards, callbacks: Sequence[Callback] = ()) -> Outcome:
        """Train on these shards. Whatever goes wrong is told in the outcome."""
        started = time.monotonic()
        try:
            if self.state is None and not self.goes_on:
                return self._train(backend, shards, callbacks, "")
            with tempfile.TemporaryDirectory(prefix="sparkdl-trial-", dir=scratch_folder("")) as folder:
                return self._train(backend, shards, callbacks, folder)
        except Exception as e:  # a trial's mistakes are a result of the search, and not its end
            return Outcome.failed(e)._replace(seconds=time.monotonic() - started)

    def _train(self, backend: Backend, shards: Shards, callbacks: Sequence[Callback], folder: str) -> Outcome:
        started = time.monotonic()
        task, run, _ = self.start.begin(self.task, backend, None, self.frozen)
        saved = Checkpoints(LocalFiles(), folder, task.model.layout, every_epochs=None)
        if self.state:
            _write(self.state, os.path.join(folder, "step-00000000"))
            saved.restore(run, same=False)
        total = task.training.epochs
        until = min(total, max(run.epoch + 1, round(self.share * total)))
        watching = (_Deadline(self.timeout_s), _StopAfter(until), *callbacks)
        all_callbacks = [
            *copy.deepcopy([*self.callbacks, BestModel(self.monitor, self.mode)]),
            *watching,
        ]  # they serve one fit
        model = train_task(task, run, self.strategy, shards, backend, all_callbacks, saved if self.goes_on else None)
        values = model.history[self.monitor]
        score, best = self._best(values)
        return Outcome(
            score=score,
            best=best,
            last=values[-1],
            epochs=run.epoch,
            total=total,
            seconds=time.monotonic() - started,
            params=model.params,
            history=model.history.records,
            stop_reason=run.stop_reason or None,
            state=_read(folder) if self.goes_on else None,
        )

    def _best(self, values: Sequence[float]) -> tuple[float, int]:
        """The best value, and its epoch, counted from 1. Errors: TrainingError where there is none."""
        sign = direction(self.monitor, self.mode)
        found = [(sign * value, -epoch) for epoch, value in enumerate(values, 1) if not math.isnan(value)]
        if not found:
            raise TrainingError(f"{self.monitor} is not a number in any epoch")
        best, epoch = max(found)
        return sign * best, -epoch


class _StopAfter(Callback):
    """Ends a fit after so many epochs."""

    def __init__(self, epochs: int) -> None:
        self.epochs = epochs

    def epoch_end(self, run: Run, logs: Mapping[str, Any]) -> None:
        if run.epoch >= self.epochs:
            run.stop("")


class _Deadline(Callback):
    """Fails a fit that takes longer."""

    def __init__(self, seconds: float) -> None:
        self.seconds, self.started = seconds, time.monotonic()

    def step_end(self, run: Run, logs: Mapping[str, Any]) -> None:
        if time.monotonic() - self.started > self.seconds:
            raise TrainingError(f"it took longer than {self.seconds:g} s (tune.timeout_s)")


def _write(state: StateFiles, folder: str) -> None:
    os.makedirs(folder)
    for name, data in state.items():
        with open(os.path.join(folder, name), "wb") as f:
            f.write(data)


def _read(folder: str) -> dict[str, bytes]:
    """The newest checkpoint's files."""
    newest = os.path.join(folder, max(os.listdir(folder)))
    return {name: _contents(os.path.join(newest, name)) for name in os.listdir(newest)}


def _contents(path: str) -> bytes:
    with open(path, "rb") as f:
        return f.read()
