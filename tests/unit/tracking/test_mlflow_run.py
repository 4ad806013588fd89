"""Logging fits to MLflow runs in a SQLite database."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, CheckpointPlan
from sparkdl.cli import job
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.tracking import MlflowRun, TensorBoard
from sparkdl.tracking.mlflow_model import build_connection_error
from sparkdl.train import TrainState

mlflow = pytest.importorskip("mlflow")
pytest.importorskip("sqlalchemy")
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]  # mlflow's own

SPEC = sparkdl.DataSpec(features=("size", "count", "colour"), label="big", valid_fraction=0.2)


def table(rows: int = 120) -> pa.Table:
    """Create float, nullable integer and text features. The label is the sign of `size`."""
    rng = np.random.default_rng(3)
    size = rng.normal(size=rows)
    count = pa.array(rng.integers(0, 5, rows), pa.int64(), mask=rng.random(rows) < 0.1)
    colour = rng.choice(["red", "blue"], rows)
    return pa.table({"size": size, "count": count, "colour": colour, "big": np.where(size > 0, "yes", "no")})


@pytest.fixture(scope="module")
def empty_database(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A database with MLflow's tables, whose migrations take seconds."""
    path = tmp_path_factory.mktemp("mlflow") / "mlflow.db"
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(path.parent)  # for the artifacts of the default experiment
        mlflow.MlflowClient(f"sqlite:///{path}").search_experiments()
    return path


@pytest.fixture
def uri(empty_database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    shutil.copy(empty_database, tmp_path)
    monkeypatch.chdir(tmp_path)  # MLflow stores artifacts in the working directory
    monkeypatch.setattr(sys, "path", [*sys.path])  # and prepends the code folder of each loaded model
    return f"sqlite:///{tmp_path}/mlflow.db"


def fit(callback: Callback, *more: Callback, **settings: Any) -> sparkdl.TrainedModel:
    settings = {"training": sparkdl.Training(epochs=3, batch_size=20)} | settings
    return sparkdl.fit(table(), "tabular", SPEC, callbacks=[callback, *more], workers=1, **settings)


def test_fit_logs_params_metrics_and_a_loadable_model(uri: str) -> None:
    tracker = MlflowRun(uri, experiment="sizes", name="first", register="size", interval_s=0)
    model = fit(tracker)
    client = mlflow.MlflowClient(uri, uri)
    run = client.get_run(tracker.run_id)
    assert (run.info.status, run.info.run_name) == ("FINISHED", "first")
    assert client.get_experiment(run.info.experiment_id).name == "sizes"
    assert run.data.params["training.batch_size"] == "20"
    assert [m.value for m in client.get_metric_history(tracker.run_id, "val_loss")] == model.history["val_loss"]
    assert [m.step for m in client.get_metric_history(tracker.run_id, "val_loss")] == [1, 2, 3]
    assert len(client.get_metric_history(tracker.run_id, "update_loss")) == model.history[-1]["step"]

    assert tracker.log_model(model) == "1"
    mlflow.set_tracking_uri(uri)
    rows = table().drop_columns(["big"]).to_pandas()
    assert rows["count"].dtype == float  # pandas stores integers with missing values as floats
    expected = model.predict(table())
    for address in (f"runs:/{tracker.run_id}/model", "models:/size/1"):
        loaded = mlflow.pyfunc.load_model(address)
        assert list(loaded.predict(rows)) == list(np.array(model.classes)[expected.argmax(axis=1)])
        assert np.array_equal(loaded.predict(rows, params={"probability": True}), expected)


def test_failed_run_is_tagged_with_the_redacted_error(uri: str) -> None:
    class Failing(Callback):
        def epoch_end(self, run: TrainState, logs: Any) -> None:
            raise TrainingError("cannot write to https://me:hunter22@store.invalid/x")

    tracker = MlflowRun(uri)
    with pytest.raises(TrainingError):
        fit(tracker, Failing())
    run = mlflow.MlflowClient(uri, uri).get_run(tracker.run_id)
    assert run.info.status == "FAILED"
    assert run.data.tags["error"] == "TrainingError: cannot write to https://me:***@store.invalid/x"


def test_resumed_fit_continues_its_run(uri: str, tmp_path: Path) -> None:
    plan = CheckpointPlan(str(tmp_path / "checkpoints"))
    first, second = MlflowRun(uri), MlflowRun(uri)
    settings: dict[str, Any] = {"checkpoints": plan, "optimizer": "adam", "schedule": "constant"}
    fit(first, **settings)
    fit(second, **settings | {"training": sparkdl.Training(epochs=5, batch_size=20)})
    assert second.run_id == first.run_id
    history = mlflow.MlflowClient(uri, uri).get_metric_history(first.run_id, "loss")
    assert [m.step for m in history] == [1, 2, 3, 4, 5]


def test_unusable_uri_fails_before_training(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"MLflow cannot be used at sqlite:.*/file/mlflow\.db: "):
        fit(MlflowRun(f"sqlite:///{tmp_path}/file/mlflow.db"))


def test_errors_do_not_show_passwords() -> None:
    error = build_connection_error("postgresql://me:secret@db/mlflow", TimeoutError())
    assert str(error).startswith("MLflow cannot be used at postgresql://...@db/mlflow: TimeoutError")


def test_metrics_are_resent_after_an_outage(uri: str, caplog: pytest.LogCaptureFixture) -> None:
    tracker = MlflowRun(uri)

    class Outage(Callback):
        """Makes MLflow requests fail during the second epoch."""

        def epoch_end(self, run: TrainState, logs: Any) -> None:
            send: Callable[..., Any] = mlflow.MlflowClient(uri, uri).log_batch
            background = tracker._background
            assert background is not None
            background.submit_and_wait(
                lambda: setattr(tracker._client, "log_batch", refuse if run.epoch == 1 else send), 60
            )

    def refuse(*_: Any, **__: Any) -> None:
        raise OSError("connection refused")

    fit(tracker, Outage())
    assert "connection refused" in caplog.text
    history = mlflow.MlflowClient(uri, uri).get_metric_history(tracker.run_id, "loss")
    assert [m.step for m in history] == [1, 2, 3]


def test_job_logs_test_metrics_and_registers_the_model(uri: str, tmp_path: Path) -> None:
    import pyarrow.parquet as pq

    pq.write_table(table(), tmp_path / "sizes.parquet")
    config = from_dict(
        {
            "data": {"train": "sizes.parquet", "test": "sizes.parquet", "features": SPEC.features, "label": "big"},
            "training": {"epochs": 2, "batch_size": 20, "backend": "threads"},
            "tracking": {"mlflow": uri, "experiment": "nightly", "register": "size"},
        }
    )
    outcome = job.train(config, None)
    client = mlflow.MlflowClient(uri, uri)
    version = client.get_model_version("size", "1")
    run = client.get_run(version.run_id)
    assert run.data.metrics["test.accuracy"] == outcome.metrics["test.accuracy"]


@pytest.mark.long
def test_trackers_store_no_credentials(uri: str, tmp_path: Path) -> None:
    pytest.importorskip("tensorboardX")

    class Leak(Callback):
        def begin(self, run: TrainState) -> None:
            run.settings = {**run.settings, "lake.options.aws_secret_access_key": "made-up-s3cret"}

        def epoch_end(self, run: TrainState, logs: Any) -> None:
            raise TrainingError("rejected made-up-s3cret")

    with pytest.raises(TrainingError):
        fit(Leak(), MlflowRun(uri), TensorBoard("board", interval_s=0))
    for pattern in ("mlflow.db*", "board/*/*"):
        stored = b"".join(path.read_bytes() for path in tmp_path.glob(pattern))
        assert b"aws_secret_access_key" in stored
        assert b"made-up-s3cret" not in stored
