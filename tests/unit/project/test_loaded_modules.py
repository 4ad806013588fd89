"""A process imports an application only when it uses one."""

from __future__ import annotations

import subprocess
import sys

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from tests.support.spark_processes import environment

pytestmark = pytest.mark.long

CONFIG = """
data = {train = "rows.parquet", test = "rows.parquet", features = ["a", "b"], label = "y"}
model = {name = "mlp"}
training = {epochs = 1, workers = 1}
output = {model = "configured"}
"""
PROGRAM = """
import sys

import numpy as np

import sparkdl
from sparkdl.__main__ import main


def require_no_application(step):
    loaded = [name for name in sys.modules if name.startswith("sparkdl.apps")]
    assert not loaded, (step, loaded)


spec = sparkdl.DataSpec(["a", "b"], "y")
model = sparkdl.fit("rows.parquet", [sparkdl.nn.Dense(2)], spec, workers=1, training={"epochs": 1, "dashboard": False})
require_no_application("fit")
model.save("plain")
assert sparkdl.load("plain").predict("rows.parquet").shape == (100, 2)
require_no_application("save, load and predict")
assert main(["train", "job.toml"]) == 0
require_no_application("the train command")
assert main(["predict", "configured", "rows.parquet", "scored.parquet"]) == 0
require_no_application("the predict command")
sparkdl.ml.NeuralNetworkClassifier(network="mlp")
require_no_application("an estimator")
np.save("scores", sparkdl.load("detector").predict("rows.parquet"))
"""


def test_plain_models_load_no_application_and_a_saved_detector_loads_its_own(tmp_path):
    x = np.random.default_rng(0).normal(size=(100, 2))
    rows = pa.table({"a": x[:, 0], "b": x[:, 1], "y": (x[:, 0] > 0).astype(int)})
    pq.write_table(rows, tmp_path / "rows.parquet")
    (tmp_path / "job.toml").write_text(CONFIG)
    detector = sparkdl.fit(rows, "anomaly", sparkdl.DataSpec(["a", "b"]), workers=1, training={"epochs": 1})
    detector.save(tmp_path / "detector")
    command = [sys.executable, "-c", PROGRAM]
    result = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    np.testing.assert_allclose(np.load(tmp_path / "scores.npy"), detector.predict(rows), rtol=1e-5)
