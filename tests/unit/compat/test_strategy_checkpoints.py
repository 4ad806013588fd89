"""Models and checkpoints from earlier releases load and resume with unchanged results.

Run this file as a script once before a release to write tests/golden/VERSION. Never overwrite existing files.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import nn, optim
from sparkdl.comm.compress import TopK
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging, ParameterServer, Strategy

GOLDEN = Path(__file__).resolve().parents[2] / "golden"
VERSIONS = sorted(path.name for path in GOLDEN.iterdir() if path.is_dir() and path.name[0].isdigit())
ROWS, EPOCHS, CHECKPOINT_EPOCH = 48, 4, 2

MODES: dict[str, tuple[Strategy, int]] = {  # with the number of workers
    "allreduce": (AllReduce(), 2),
    "top_k": (AllReduce(compressor=TopK(0.25)), 2),
    "averaging": (ModelAveraging(period=2), 2),
    "gossip": (Gossip(), 2),
    "servers": (ParameterServer(consistency="bsp"), 2),
}


def table() -> pa.Table:
    """Generate three classes from a formula, so that the rows do not depend on NumPy's generators."""
    at = np.arange(ROWS)
    label = at % 3
    x = np.stack([np.cos(label * 2.1) + np.sin(at * 1.7) / 3, np.sin(label * 2.1) + np.cos(at * 2.3) / 3])
    return pa.table({"a": x[0], "b": x[1], "kind": np.array(["red", "green", "blue"])[label]})


def train(strategy: Strategy, workers: int, epochs: int, folder: Path) -> sparkdl.TrainedModel:
    from sparkdl import CheckpointPlan

    return sparkdl.fit(
        table(),
        nn.Sequential((nn.Dense(4), nn.BatchNorm(), nn.Tanh(), nn.Dense(3))),
        sparkdl.DataSpec(features=("a", "b"), label="kind", standardize=True),
        optimizer=optim.SGD(0.1, 0.9),
        training=sparkdl.Training(epochs=epochs, batch_size=16, seed=1, dtype="float64"),
        strategy=strategy,
        workers=workers,
        checkpoints=CheckpointPlan(str(folder), keep_last=1),
    )


@pytest.mark.parametrize("version", VERSIONS)
def test_old_model_predicts_the_same(version: str) -> None:
    model = sparkdl.load(str(GOLDEN / version / "model"))
    data = table()
    x = np.stack([data["a"].to_numpy(), data["b"].to_numpy()], 1)
    expected = np.load(GOLDEN / version / "probabilities.npy")
    np.testing.assert_allclose(model.predict(x), expected, rtol=0, atol=1e-12)
    assert model.classes == ("blue", "green", "red")
    assert len(model.history) == EPOCHS


def test_old_tabular_model_predicts_and_can_be_fine_tuned(tmp_path: Path) -> None:
    """The model predates rank-based quantile scaling. Column `no` holds its original predictions."""
    folder, rows = GOLDEN / "0.1.0/table", pq.read_table(GOLDEN / "0.1.0/table-rows.parquet")
    model = sparkdl.load(str(folder))
    np.testing.assert_allclose(model.predict(rows)[:, 0], rows["no"].to_numpy(), rtol=0, atol=1e-6)
    data = rows.append_column("y", pa.array(["no", "yes"] * (len(rows) // 2)))
    spec = sparkdl.DataSpec(model.data.spec.features, "y")
    options: dict[str, Any] = {"optimizer": optim.SGD(1e-12), "training": sparkdl.Training(epochs=1)}
    further = sparkdl.fit(data, "tabular", spec, weights=str(folder), workers=1, **options)
    np.testing.assert_allclose(further.predict(rows)[:, 0], rows["no"].to_numpy(), rtol=0, atol=1e-6)
    further.save(str(tmp_path / "further"))
    assert np.array_equal(sparkdl.load(str(tmp_path / "further")).predict(rows), further.predict(rows))


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.quick_sample
def test_each_strategy_resumes_from_an_old_checkpoint(version: str, mode: str, tmp_path: Path) -> None:
    shutil.copytree(GOLDEN / version / mode, tmp_path / mode)
    model = train(*MODES[mode], EPOCHS, tmp_path / mode)
    assert model.history["epoch"] == list(range(1, EPOCHS + 1))
    expected = np.load(GOLDEN / version / f"{mode}.npy")  # from an uninterrupted run
    np.testing.assert_allclose(model.params, expected, rtol=0, atol=1e-12)


def write(folder: Path) -> None:
    """Write the golden files of the running version."""
    folder.mkdir()
    data: Any = table()
    for name, (strategy, workers) in MODES.items():
        train(strategy, workers, CHECKPOINT_EPOCH, folder / name)
        whole = train(strategy, workers, EPOCHS, folder / "whole")
        np.save(folder / f"{name}.npy", whole.params)
        shutil.rmtree(folder / "whole")
        if name == "allreduce":
            whole.save(str(folder / "model"))
            x = np.stack([data["a"].to_numpy(), data["b"].to_numpy()], 1)
            np.save(folder / "probabilities.npy", whole.predict(x))


if __name__ == "__main__":
    write(GOLDEN / sparkdl.__version__)
    sys.exit()
