"""A resumed fit takes its values from the checkpoint, whatever the rules say by then."""

import shutil

import numpy as np
import pytest

import sparkdl
from sparkdl.apps.tabular.variants import Variant
from sparkdl.data.reading import ReadingOptions
from sparkdl.errors import ConfigError
from sparkdl.fitting.defaults import networks
from sparkdl.train import local_steps
from tests.support.defaults import patch_default, patch_options
from tests.support.task_cases import CASES

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = CASES["classification"].make_rows(64, 0)
SPEC = {"features": ["x", "z", "side"], "label": "y"}
SHORT = {"epochs": 3}
ONE_EPOCH = {"net": "tabular", "training": {"epochs": 1}}
MLP = {"name": "mlp", "hidden": [8]}
FITS = {
    "plain": {"net": MLP},
    "bagged": {"net": {"name": "tabular", "bags": 2, "hidden": 8}, "training": SHORT},
    "local_steps": {"net": MLP, "strategy": "model_averaging", "workers": 2, "training": SHORT},
    "anomaly": {"net": "anomaly", "spec": {"features": ["x", "z"]}, "training": SHORT},
}


def fit(**arguments):
    return sparkdl.fit(ROWS, **{"spec": SPEC, "workers": 1} | arguments)


def change_the_rules(monkeypatch):
    constants = {
        "fitting.defaults.components.LR": 0.1,
        "fitting.defaults.components.BATCH_SIZE": 8,
        "fitting.defaults.components.EPOCHS": 1,
        "apps.tabular.defaults.LR": 0.1,
        "apps.tabular.defaults.FEW_ROWS": 10,
        "apps.tabular.bagging.DEFAULT_VARIANTS": [Variant(lr=3)],
        "apps.anomalies.defaults.LR": 0.1,
    }
    for name, value in constants.items():
        monkeypatch.setattr(f"sparkdl.{name}", value)
    monkeypatch.setattr("sparkdl.fitting.defaults.holdout.fill_validation.__defaults__", (0.4,))
    patch_default(monkeypatch, networks, "NETWORKS", lr=0.1, batch_factor=5, max_epochs=1, min_validated_rows=10)
    patch_default(monkeypatch, local_steps, "POLICY", min_period=5, max_rate_factor=1.0)
    patch_options(monkeypatch, ReadingOptions, stratifies_split=False)


@pytest.mark.parametrize("name", FITS)
@pytest.mark.quick_sample
def test_resuming_ignores_changed_rules(name, tmp_path, monkeypatch):
    patch_default(monkeypatch, networks, "NETWORKS", max_epochs=4)
    checkpoints = sparkdl.CheckpointPlan(tmp_path, keep_last=100)
    whole = fit(checkpoints=checkpoints, **FITS[name])
    for folder in sorted(tmp_path.glob("step-*"))[2:]:
        shutil.rmtree(folder)
    change_the_rules(monkeypatch)
    assert not np.array_equal(fit(**FITS[name]).params, whole.params)
    resumed = fit(checkpoints=checkpoints, **FITS[name])
    assert 0 < resumed.updates < whole.updates
    np.testing.assert_array_equal(resumed.params, whole.params)
    assert resumed.settings["optimizer.lr"][:2] == (whole.settings["optimizer.lr"].value, "checkpoint")
    assert resumed.data.spec.reading.stratifies_split


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """The checkpoints of one epoch of the tabular network."""
    folder = tmp_path_factory.mktemp("checkpoints")
    fit(**ONE_EPOCH, checkpoints=folder)
    return folder


@pytest.mark.parametrize(
    "change",
    [
        {"net": {"name": "tabular", "dropout": 0.3}},
        {"optimizer": {"lr": 0.5}},
        {"optimizer": "sgd"},
        {"valid": ROWS},
        {"spec": SPEC | {"valid_fraction": 0.0}},
        {"training": {"epochs": 1, "ema_decay": 0.5}},
    ],
)
def test_stored_values_never_hide_a_changed_setting(change, stored, tmp_path):
    shutil.copytree(stored, tmp_path, dirs_exist_ok=True)
    with pytest.raises(ConfigError, match="another run"):
        fit(**ONE_EPOCH | change, checkpoints=tmp_path)


def test_more_epochs_lengthen_the_default_schedule(stored, tmp_path):
    shutil.copytree(stored, tmp_path, dirs_exist_ok=True)
    longer = fit(net="tabular", training={"epochs": 4}, checkpoints=tmp_path)
    assert len(longer.history) == 4
    assert longer.settings["schedule.warmup_epochs"].value == pytest.approx(0.05 * 4)
