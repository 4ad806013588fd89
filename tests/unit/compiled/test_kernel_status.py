"""Tests for the per-rank record of kernel implementations that the driver collects."""

from __future__ import annotations

import os

import numba
import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback
from sparkdl.backends import ProcessBackend
from sparkdl.compiled import KernelStatus, use_compiled_kernels
from sparkdl.strategies.registry import STRATEGIES
from sparkdl.train import TrainState


class RecordKernels(Callback):
    def end(self, run: TrainState) -> None:
        assert run.workers is not None
        self.ranks = [status for status in run.workers.kernels if status is not None]


def disable_jit(rank: int) -> None:
    """Run in each worker: the fork server keeps the environment with which an earlier test started it."""
    os.environ.pop("SPARKDL_COMPILED", None)
    os.environ["NUMBA_DISABLE_JIT"] = "1"
    numba.config.reload_config()


def fit_and_record(strategy: str, *, processes: bool = False) -> list[KernelStatus]:
    x, callback = np.random.default_rng(0).standard_normal((64, 4)), RecordKernels()
    sparkdl.fit(
        pa.table({"x": x.tolist(), "y": x.argmax(axis=1)}),
        {"name": "mlp", "hidden": [8]},
        sparkdl.DataSpec(features=("x",), label="y"),
        training=sparkdl.Training(epochs=1),
        strategy=STRATEGIES[strategy](),
        callbacks=[callback],
        workers=2,
        backend=ProcessBackend(2, disable_jit) if processes else "threads",
    )
    return callback.ranks


@pytest.mark.parametrize("strategy", ["allreduce", "tree_aggregate", "model_averaging", "parameter_server"])
@pytest.mark.quick_sample
def test_every_rank_reports_compiled_kernels(strategy: str) -> None:
    with use_compiled_kernels(True):
        statuses = fit_and_record(strategy)
    assert [(status.path, status.loaded > 0) for status in statuses] == [("compiled", True)] * 2


@pytest.mark.long
def test_driver_warns_once_if_workers_cannot_compile(caplog: pytest.LogCaptureFixture) -> None:
    assert [status.path for status in fit_and_record("allreduce", processes=True)] == ["numpy"] * 2
    assert caplog.text.count("uses the slower NumPy kernels: NUMBA_DISABLE_JIT is set. Remove it") == 1
