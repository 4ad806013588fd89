"""A fit whose cluster fails saves the newest state first, and resumes from it as if nothing had happened."""

from __future__ import annotations

import numpy as np
import pytest

import sparkdl
from sparkdl.backends import LocalBackend
from sparkdl.distributed.pool.pool import WorkerPool
from sparkdl.errors import TrainingError
from tests.contract.rotation import in_rotation
from tests.support.reference import blobs

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = sparkdl.DataSpec(["features"], "label", valid_fraction=0.25)
REDUNDANT = {"name": "parameter_server", "consistency": "bsp", "redundant": True}
DRIVER_AVERAGING = {"name": "model_averaging", "through": "driver", "period": 2}
DRIVER_LBFGS = {"name": "lbfgs", "through": "driver"}


class LoseCluster(sparkdl.Callback):
    """Makes all work on the cluster fail after a step."""

    def __init__(self, step, monkeypatch):
        self.step = step
        self.monkeypatch = monkeypatch

    def step_end(self, run, logs):
        def fail(*_):
            raise TrainingError("The cluster is gone.")

        def receive(pool):
            pool._maintain()

        if run.step == self.step:
            self.monkeypatch.setattr(LocalBackend, "tree_aggregate", fail)
            self.monkeypatch.setattr(WorkerPool, "_list_orphans", lambda _: [0])
            self.monkeypatch.setattr(WorkerPool, "_request_shards", fail)
            self.monkeypatch.setattr(WorkerPool, "receive", receive)


def fit(strategy, valid_every, **options):
    training = {"epochs": 3, "validate_every": valid_every, "dashboard": False}
    if strategy != DRIVER_LBFGS:
        training |= {"batch_size": 16, "steps_per_epoch": 2, "ema_decay": 0.5}
        training["virtual_workers"] = 2 if strategy == REDUNDANT else None
        options["optimizer"] = "sgd"
    options |= {"strategy": strategy, "workers": 2, "training": training}
    return sparkdl.fit(blobs(96), [sparkdl.nn.Dense(3)], SPEC, **options)


@in_rotation(
    strategy=[
        pytest.param("tree_aggregate", id="tree"),
        pytest.param(REDUNDANT, id="pool"),
        pytest.param(DRIVER_LBFGS, id="lbfgs"),
        pytest.param(DRIVER_AVERAGING, id="rounds"),
    ],
    valid_every=[pytest.param(1, id="in_validation"), pytest.param(3, id="in_a_step")],
)
@pytest.mark.quick_sample
def test_a_failing_fit_saves_the_trained_weights(strategy, valid_every, tmp_path):
    checkpoints = {"folder": tmp_path, "every_epochs": 100}
    with pytest.MonkeyPatch.context() as patch, pytest.raises(TrainingError, match="cluster is gone"):
        fit(strategy, valid_every, checkpoints=checkpoints, callbacks=[LoseCluster(2, patch)])
    assert [path.name for path in tmp_path.glob("step-*")] == ["step-00000002"]
    resumed = fit(strategy, valid_every, checkpoints=checkpoints)
    np.testing.assert_array_equal(resumed.params, fit(strategy, valid_every).params)
