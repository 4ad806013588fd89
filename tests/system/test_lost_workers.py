"""Recovery from the surviving workers' state when a process is killed in the middle of an epoch."""

from __future__ import annotations

import logging
import multiprocessing
import os
import re
import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from sparkdl import DataSpec, TrainedModel, Training, fit, nn
from sparkdl.backends import ProcessBackend
from sparkdl.comm.gossip import Full
from sparkdl.compiled import use_compiled_kernels
from sparkdl.optim import SGD
from sparkdl.strategies import Gossip, Hogwild, ParameterServer, PeerStrategy
from sparkdl.train import TrainingLoop
from tests.support.reference import blobs, mlp

pytestmark = pytest.mark.long

SPEC = DataSpec(features=("features",), label="label", dtype="float64")
STEPS = 100  # in an epoch


@pytest.fixture(scope="module", autouse=True)
def _numpy_kernels() -> Iterator[None]:
    """Use the kernels that the worker processes use."""
    with use_compiled_kernels(False):
        yield


class Nap(nn.Layer):
    """Sleeps briefly, so that asynchronous workers share the minibatches evenly."""

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        return in_shape

    def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
        time.sleep(0.002)
        return x, None

    def backward(self, p: Any, cache: Any, dy: nn.Array, g: Any, ctx: nn.Ctx) -> nn.Array:
        return dy


def arrange_death(victim: int, marker: Path, rank: int) -> None:
    """Make the victim's process kill itself once, in the middle of an epoch after the first."""
    os.environ["SPARKDL_COMPILED"] = "0"  # loading numba would take each new process longer than the fit
    step_end = TrainingLoop.notify_step_end

    def die_or_continue(loop: TrainingLoop, *args: Any) -> None:
        if loop.run.epoch and 40 <= loop.run.step_in_epoch < 80:
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        step_end(loop, *args)

    if rank == victim and not marker.exists():
        TrainingLoop.notify_step_end = die_or_continue


def train(strategy: PeerStrategy, victim: int | None, folder: Path) -> TrainedModel:
    marker = folder / "killed"
    model = fit(
        blobs(STEPS * 16),
        nn.Sequential((Nap(), *mlp().layers)),
        SPEC,
        classes=(0, 1, 2),
        optimizer=SGD(0.05, 0.9),
        training=Training(epochs=3, batch_size=16, seed=3, dtype="float64"),
        strategy=strategy,
        workers=3,
        backend="threads" if victim is None else ProcessBackend(3, partial(arrange_death, victim, marker)),
    )
    assert marker.exists() == (victim is not None)
    assert not [p for p in multiprocessing.active_children() if p.name.startswith("sparkdl-rank")]
    return model


KEEPING = [
    pytest.param(Gossip(Full()), 0, id="gossip"),
    pytest.param(Gossip(asynchronous=True), 2, id="gossip-asynchronous"),
    pytest.param(Hogwild(), 2, id="hogwild"),
    pytest.param(ParameterServer("async", replicate=True), 0, id="server-async"),
]


@pytest.mark.parametrize(("strategy", "rank"), KEEPING)
def test_training_resumes_from_the_survivors_state(
    strategy: PeerStrategy, rank: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = train(strategy, rank, tmp_path)
    assert model.history["step"] == [STEPS, 2 * STEPS, 3 * STEPS]
    step = int(re.search(r"resuming from the surviving workers' state, epoch \d, step (\d+)", caplog.text)[1])
    assert step > STEPS + 25


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> TrainedModel:
    return train(ParameterServer("bsp"), None, tmp_path_factory.mktemp("whole"))


@pytest.mark.parametrize("rank", [0, 1])
def test_a_lost_server_loses_no_update(whole: TrainedModel, rank: int, tmp_path: Path) -> None:
    """Bulk synchronous: the weights are those of a run in which nobody was lost."""
    model = train(ParameterServer("bsp", replicate=True), rank, tmp_path)
    np.testing.assert_allclose(model.params, whole.params, rtol=0, atol=1e-12)
