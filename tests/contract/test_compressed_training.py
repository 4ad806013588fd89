"""Error feedback conserves the gradient for any minibatch size and sample weights."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import Callback, CheckpointPlan, DataSpec, TrainedModel, Training, fit, nn
from sparkdl.comm.compress import DGC, OneBit, RandomK, TopK
from sparkdl.data import ShardReader
from sparkdl.data.shards.batch_plan import BatchPlan
from sparkdl.data.shards.local import write_local_shards
from sparkdl.nn.losses.basic import ElementwiseLoss
from sparkdl.optim import SGD
from sparkdl.strategies import AllReduce, ModelAveraging, ParameterServer
from sparkdl.train import TrainState
from tests.catalogue import COMPRESSORS
from tests.contract.rotation import in_rotation
from tests.support.reference import Array, blobs, mlp

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

SPEC = DataSpec(features=("x",), label="y", weight="w", dtype="float64", task="regression")
OUTPUTS, LR, EPOCHS = 5, 0.5, 5


@dataclass(frozen=True)
class Product(ElementwiseLoss):
    """The loss sum(z y). Its gradient is independent of the weights, so the total update has a closed form."""

    comparable: ClassVar[bool] = False

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        return z * y, y.copy()

    def to_predictions(self, z: Array) -> Array:
        return z


def table(rows: int, weightless: int = 0) -> pa.Table:
    """Build rows with uneven sample weights, some of them zero."""
    rng = np.random.default_rng(rows)
    w = rng.integers(1, 9, rows).astype(float)
    if weightless:
        w[::weightless] = 0
    x, y = rng.standard_normal((rows, 6)), rng.standard_normal((rows, OUTPUTS))
    return pa.table({"x": list(x), "y": list(y), "w": w})


def mean(batch: tuple[Array, Array, Array], row_weight: float) -> Array:
    """Compute a minibatch's mean gradient [W | b], given the mean weight of all rows."""
    x, y, w = batch
    if not w.sum():
        return np.zeros(7 * OUTPUTS)
    dz = y * w[:, None] / (len(w) * row_weight) / OUTPUTS
    return np.concatenate([(x.T @ dz).ravel(), dz.sum(axis=0)])


def means(data: pa.Table, batch_size: int, workers: int, folder: Path, whole: bool) -> Array:
    """Sum the mean gradients of all minibatches, taken globally or per worker."""
    total = np.zeros(7 * OUTPUTS)
    row_weight = float(f"{np.mean(data['w']):.12g}")  # a fit keeps this many digits
    parts = 1 if whole else workers
    with write_local_shards(iter(data.to_batches()), SPEC, parts, folder) as shards:
        plan = BatchPlan(data.num_rows, batch_size, 3)
        for handle in shards.handles:
            reader, start = ShardReader(handle, shards.info), shards.info.get_shard_start_row(handle.part)
            for epoch in range(EPOCHS):
                for index in plan.select_batch_rows(start, start + handle.train.rows, epoch):
                    x, y, w = reader.read_training_batch(index)
                    total += mean((x.astype(float), y.astype(float), np.ones(len(x)) if w is None else w), row_weight)
            reader.close()
    return total


class Memories(Callback):
    """Records the total error-feedback residual (n,) at the end of a fit."""

    owed: Array

    def end(self, run: TrainState) -> None:
        rows = {name: a for name, a in run.strategy_state.items() if name.endswith("/residual")}
        self.owed = np.concatenate([rows[name].sum(axis=0) for name in sorted(rows)])


FEEDBACK = [
    pytest.param(case.compressor, id=case.id)
    for case in COMPRESSORS
    if "residual" in (state := case.compressor.init(1)) and "momentum" not in state
]
MODES = {
    "allreduce": lambda c: AllReduce(compressor=c),
    "averaging": lambda c: ModelAveraging(period=1, compressor=c),
    "servers-bsp": lambda c: ParameterServer("bsp", compressor=c),
    "servers-group": lambda c: ParameterServer("bsp", compressor=c, group=2),
    "servers-ssp": lambda c: ParameterServer("ssp", staleness=1, damping="none", compressor=c),
    "servers-window": lambda c: ParameterServer("bsp", update_on="workers", compressor=c),
}
# 9 rows, a third of which weigh nothing, in minibatches of 4: the last has one row, which may weigh nothing; with five
# workers some have no rows.
ROWS, BATCH = 9, 4


def train(mode: str, compressor: Any, workers: int, epochs: int = EPOCHS, **settings: Any) -> TrainedModel:
    return fit(
        table(ROWS, 3),
        nn.Dense(OUTPUTS),
        SPEC,
        loss=Product(),
        optimizer=SGD(LR),
        training=Training(epochs=epochs, batch_size=BATCH, seed=3, dtype="float64"),
        strategy=MODES[mode](compressor),
        workers=workers,
        **settings,
    )


def moved(model: TrainedModel) -> Array:
    """Return the total weight change (n,) in units of the learning rate."""
    first = model.model.init(np.random.default_rng((3, 0)), np.dtype("float64"))
    return (first - model.params) / LR


@in_rotation(rounds=2, compressor=FEEDBACK, mode=MODES)
def test_updates_plus_residuals_equal_the_mean_gradients(mode: str, compressor: Any, tmp_path: Path) -> None:
    residuals = Memories()
    model = train(mode, compressor, 5, callbacks=[residuals])
    assert 0 in model.data.train_counts
    owed = (
        -residuals.owed / LR if mode in ("averaging", "servers-window") else residuals.owed
    )  # these strategies send weight deltas
    expected = means(table(ROWS, 3), BATCH, 5, tmp_path, whole=mode != "servers-ssp")
    np.testing.assert_allclose(moved(model) + owed, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("mode", ["allreduce", "servers-bsp"])
def test_residuals_survive_a_change_of_workers_or_compressor(mode: str, tmp_path: Path) -> None:
    folder = str(tmp_path / "checkpoints")
    train(mode, TopK(0.1), 3, epochs=1, checkpoints=CheckpointPlan(folder))
    residuals, plan = Memories(), CheckpointPlan(folder, resume=folder)
    model = train(mode, OneBit(), 2, checkpoints=plan, callbacks=[residuals])
    expected = means(table(ROWS, 3), BATCH, 2, tmp_path / "data", whole=True)
    np.testing.assert_allclose(moved(model) + residuals.owed, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("compressor", [DGC(0.05), RandomK(0.1)], ids=lambda c: type(c).__name__)
@pytest.mark.parametrize("mode", ["allreduce", "servers-bsp"])
def test_one_row_minibatch_does_not_destabilize_error_feedback(mode: str, compressor: Any) -> None:
    """The residual of four 24-row minibatches must not be amplified by a fifth minibatch of one row."""
    model = fit(
        blobs(97),
        mlp(),
        DataSpec(features=("features",), label="label"),
        optimizer=SGD(0.1),
        training=Training(epochs=25, batch_size=24, seed=3),
        strategy=MODES[mode](compressor),
        workers=2,
    )
    assert model.history["loss"][-1] < 0.5
