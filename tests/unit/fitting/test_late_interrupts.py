"""Ctrl-C after training never loses the model."""

import os
import signal

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.apps.tabular import bags as _bags
from sparkdl.apps.tabular import folds
from sparkdl.cli import job, saving
from sparkdl.config import load
from sparkdl.data.shards.local import LocalShards
from sparkdl.errors import Interrupted
from sparkdl.fitting.run import shrinkage, verdict
from sparkdl.fitting.run.display import FitProgressDisplay
from sparkdl.tasks import Task
from sparkdl.train.callbacks.base import Callbacks
from sparkdl.train.interrupt import INTERRUPTED
from sparkdl.tuning import distill

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = pa.table({"x": np.linspace(-1, 1, 64), "y": np.arange(64) // 32})
PHASES = {
    "calibration": (Task, "calibrate"),
    "verdict": (verdict, "_compute_verdict"),
    "outcome": (FitProgressDisplay, "show_outcome"),
    "cleanup": (LocalShards, "delete"),
}


def fit(net="mlp", **options):
    spec = sparkdl.DataSpec(["x"], "y", valid_fraction=0.25)
    return sparkdl.fit(ROWS, net, spec, training={"epochs": 2}, workers=1, **options)


def interrupt_before(monkeypatch, owner, name, times=1):
    original = getattr(owner, name)

    def interrupt(*args, **kwargs):
        monkeypatch.setattr(owner, name, original)
        for _ in range(times):
            os.kill(os.getpid(), signal.SIGINT)
        return original(*args, **kwargs)

    monkeypatch.setattr(owner, name, interrupt)


@pytest.fixture(scope="module")
def expected():
    return fit()


@pytest.mark.parametrize("times", [1, 2])
@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.quick_sample
def test_model_is_returned(monkeypatch, expected, phase, times):
    interrupt_before(monkeypatch, *PHASES[phase], times)
    model = fit(on_interrupt="return")
    np.testing.assert_array_equal(model.params, expected.params)
    assert (model.stop_reason == INTERRUPTED) == (phase == "calibration" and times == 2)
    assert (model.verdict is None) == (phase in ("calibration", "verdict") and times == 2)


def test_an_interrupt_of_the_check_for_overfitting_returns_the_model(monkeypatch):
    interrupt_before(monkeypatch, shrinkage, "predict_constant")
    model = fit(on_interrupt="return")
    assert model.stop_reason == INTERRUPTED
    assert model.predict(ROWS).shape == (64, 2)


@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.quick_sample
def test_model_is_attached_to_the_exception(monkeypatch, expected, phase):
    interrupt_before(monkeypatch, *PHASES[phase])
    with pytest.raises(Interrupted) as caught:
        fit()
    np.testing.assert_array_equal(caught.value.result.params, expected.params)


@pytest.mark.parametrize("phase", [(Callbacks, "begin"), PHASES["verdict"]], ids=["training", "verdict"])
def test_distillation_passes_the_interrupt_on_with_the_student(monkeypatch, expected, phase):
    interrupt_before(monkeypatch, *phase)
    with pytest.raises(Interrupted) as caught:
        distill(expected, ROWS, "mlp", training={"epochs": 2}, workers=1)
    assert caught.value.result.predict(ROWS).shape == (64, 2)


def test_second_interrupt_among_the_other_networks_returns_the_first(monkeypatch):
    interrupt_before(monkeypatch, _bags, "collect_rows", 2)
    model = fit({"name": "tabular", "bags": 2}, on_interrupt="return")
    assert model.stop_reason == INTERRUPTED
    assert model.predict(ROWS).shape == (64, 2)


def test_rows_collected_in_several_jobs_give_the_same_networks(monkeypatch):
    whole = fit({"name": "tabular", "bags": 2})
    monkeypatch.setattr(folds, "JOB_VALUES", 50)
    np.testing.assert_array_equal(fit({"name": "tabular", "bags": 2}).params, whole.params)


@pytest.mark.parametrize("phase", [PHASES["verdict"], (saving, "write_model_folder")], ids=["verdict", "saving"])
def test_job_saves_the_finished_model_and_then_stops(monkeypatch, tmp_path, phase):
    pq.write_table(ROWS, tmp_path / "rows.parquet")
    data = {"features": ["x"], "label": "y", "train": str(tmp_path / "rows.parquet")}
    config = load(None, [f"output.model={tmp_path}/model", "training.epochs=1"], defaults={"data": data})
    interrupt_before(monkeypatch, *phase)
    with pytest.raises(Interrupted, match="saved to") as caught:
        job.train(config, None)
    np.testing.assert_array_equal(sparkdl.load(tmp_path / "model").params, caught.value.result.params)
    assert not (tmp_path / "model/report.html").exists()
