"""Small fits on ARM, which `make test-arm` runs under qemu."""

from __future__ import annotations

import json
import platform

import numpy as np
import pytest

import sparkdl
from sparkdl import nn, optim
from sparkdl.comm.arena_allreduce import group_ranks_by_shared_memory
from sparkdl.compiled import kernel_status, use_compiled_kernels
from tests.support import ranks, releases
from tests.support.spark_processes import ROOT

pytestmark = pytest.mark.skipif(platform.machine() != "aarch64", reason="run these tests with `make test-arm`")

DIGITS = ROOT / "data/digits"
SPEC = sparkdl.DataSpec(features=("pixels",), label="label", scale=1 / 16)
NET = nn.Sequential((nn.Dense(32), nn.ReLU(), nn.Dense(10)))


def train(strategy: str = "allreduce", workers: int = 1) -> sparkdl.TrainedModel:
    training = sparkdl.Training(epochs=3, batch_size=64, seed=0)
    options = {"optimizer": optim.Adam(0.01), "training": training, "strategy": strategy, "workers": workers}
    return sparkdl.fit(str(DIGITS / "train.parquet"), NET, SPEC, **options)


def test_compiled_kernels_train_the_same_weights_as_numpy() -> None:
    compiled = train()
    assert kernel_status().path == "compiled"
    with use_compiled_kernels(False):
        np.testing.assert_allclose(compiled.params, train().params, atol=1e-3)


@pytest.mark.parametrize("strategy", ["allreduce", "parameter_server", "hogwild"])
def test_two_workers_learn_the_digits(strategy: str) -> None:
    assert train(strategy, workers=2).evaluate(str(DIGITS / "test.parquet"))["accuracy"] > 0.85


def test_model_trained_on_x86_predicts_the_same() -> None:
    release = ROOT / "tests/golden/releases/6d9a5eeb"
    expected = json.loads((release / "predictions.json").read_text())
    with use_compiled_kernels(False):
        for name in ("tasks/ngrams", "tasks/quantiles", "tasks/tags"):
            predictions = sparkdl.load(str(release / name)).predict(releases.make_mixed_rows(100).slice(0, 6))
            np.testing.assert_allclose(predictions, expected[name], rtol=1e-4)


def test_ranks_of_one_host_use_tcp_instead_of_shared_memory() -> None:
    """The ring buffers and the arena rely on the order of x86's loads and stores."""
    with ranks.group("shm", 2) as transports:
        ranks.run(transports, group_ranks_by_shared_memory)
        received = np.zeros(3)
        ranks.run(transports, lambda t: t.recv(0, 0, received) if t.rank else t.isend(1, 0, np.arange(3.0)).wait())
        assert received.tolist() == [0, 1, 2]
        assert [t.arena.members for t in transports] == [(0,), (1,)]
