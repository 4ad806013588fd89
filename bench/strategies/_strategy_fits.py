"""Run and measure one fit for modes.py."""

from __future__ import annotations

import functools
import statistics
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pyarrow as pa

from bench.strategies._strategy_settings import Mode
from bench.support.paced_gradients import Paced, paced, sent_bytes
from bench.support.throttled_hosts import DRIVER, Enter
from sparkdl import Callback, DataSpec, TrainedModel, Training, fit
from sparkdl.backends import ProcessBackend
from sparkdl.comm import TransportOptions
from sparkdl.nn.zoo import mlp
from sparkdl.optim import SGD, Cosine, WarmUp
from sparkdl.strategies import PeerStrategy

__all__ = ["RATE", "SLOWER", "Bench", "Result"]

SPEC = DataSpec(features=("features",), label="label", scale=1 / 255)
NET = functools.partial(mlp, hidden=(256, 128))
BATCH, WARM_UP, SLOWER, RATE = 512, 40, 3, "100mbit"


@dataclass
class Result:
    """Measurements of one fit. `curve` holds (seconds, validation accuracy) per epoch."""

    setting: str
    mode: str
    family: str
    lr: float
    momentum: float
    accuracy: float
    seconds: float
    to_target: float | None
    sent_mb: float | None
    staleness: tuple[float, int] | None
    consensus: float | None
    curve: list[tuple[float, float]] = field(default_factory=list)


class EpochTimer(Callback):
    """Records each epoch's end time, from the first update, or from the start if a job runs many updates."""

    def __init__(self, from_start: bool) -> None:
        self._from_start = from_start
        self._started: float | None = None
        self.curve: list[tuple[float, float]] = []

    def begin(self, run: Any) -> None:
        self._started = time.perf_counter() if self._from_start else None

    def step_end(self, run: Any, logs: Any) -> None:
        self._started = self._started or time.perf_counter()

    def epoch_end(self, run: Any, logs: Any) -> None:
        assert self._started is not None
        self.curve.append((time.perf_counter() - self._started, float(logs["val_accuracy"])))


def to_target(curve: list[tuple[float, float]], target: float) -> float | None:
    """Return the seconds to reach the target accuracy, interpolating linearly between epochs."""
    before = (0.0, 0.1)
    for seconds, accuracy in curve:
        if accuracy >= target:
            share = (target - before[1]) / (accuracy - before[1])
            return before[0] + share * (seconds - before[0])
        before = seconds, accuracy
    return None


@dataclass(frozen=True)
class Bench:
    """The data and command-line options shared by all fits."""

    train: pa.Table
    valid: pa.Table
    test: pa.Table
    epochs: int
    workers: int
    pace_s: float
    target: float

    def run(self, setting: str, mode: Mode, hosts: list[str]) -> Result:
        """Train with one strategy and return the measurements."""
        peers = isinstance(mode.strategy, PeerStrategy) and getattr(mode.strategy, "through", "peers") == "peers"
        strategy: Any = mode.strategy
        if peers:  # shared memory would bypass the network links
            strategy = replace(strategy, network=TransportOptions(shared_memory=False))
        watch, count = EpochTimer(not peers), 1 if mode.alone else self.workers
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            if not peers:
                stack.enter_context(paced(self.pace_s * self.workers / count))
            model = fit(
                self.train,
                NET,
                SPEC,
                valid=self.valid,
                optimizer=SGD(mode.lr, mode.momentum),
                schedule=WarmUp(WARM_UP, then=Cosine()),
                training=Training(epochs=self.epochs, batch_size=BATCH),
                strategy=strategy,
                callbacks=[watch],
                workers=count,
                backend=self._backend(setting, hosts, folder),
            )
            sent = sent_bytes(folder)
        return Result(
            setting,
            mode.name,
            mode.family,
            mode.lr,
            mode.momentum,
            self._accuracy(model),
            watch.curve[-1][0],
            to_target(watch.curve, self.target),
            None if sent is None else sent / 1e6,
            *_format_divergence(model.history),
            watch.curve,
        )

    def _accuracy(self, model: TrainedModel) -> float:
        """Compute the accuracy on the test set."""
        x = np.stack(self.test["features"].to_numpy())
        predicted = np.asarray(model.classes)[model.predict(x).argmax(axis=1)]
        return float(np.mean(predicted == self.test["label"].to_numpy()))

    def _backend(self, setting: str, hosts: list[str], folder: str) -> ProcessBackend:
        pace = [self.pace_s] * self.workers
        if setting == "a":
            return ProcessBackend(self.workers, Paced(tuple(pace), folder))
        pace[-1] *= SLOWER
        return ProcessBackend(self.workers, Paced(tuple(pace), folder, Enter(tuple(hosts))), DRIVER)


def _format_divergence(history: Any) -> tuple[tuple[float, int] | None, float | None]:
    """Format the staleness and the largest consensus distance, if the strategy reports them."""
    stale = None
    if "staleness" in history:
        stale = statistics.mean(history["staleness"]), max(history["staleness_max"])
    return stale, max(history["consensus_distance"]) if "consensus_distance" in history else None
