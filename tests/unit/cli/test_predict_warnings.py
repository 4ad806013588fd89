"""Warnings of `sparkdl predict`, including those that Spark's Python workers print."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest

import sparkdl
from tests.support.spark_processes import environment


@pytest.mark.long
def test_unseen_categories_are_reported_once(tmp_path: Path) -> None:
    rows = pa.table({"city": ["Ulm", "Bonn"] * 20, "y": ["a", "b"] * 20})
    model, data, out = tmp_path / "model", tmp_path / "new.csv", tmp_path / "out.csv"
    sparkdl.fit(rows, "mlp", sparkdl.DataSpec(["city"], "y"), training={"epochs": 1}, workers=1).save(model)
    data.write_text("id,city\n1,Ulm\n2,Kiel\n")
    command = [sys.executable, "-m", "sparkdl", "predict", *map(str, (model, data, out)), "--master", "local[1]"]
    stderr = subprocess.run(command, env=environment(), capture_output=True, text=True, check=True, timeout=180).stderr
    assert stderr.count("'city'") == 1, stderr
    assert "50% of rows" in stderr
    assert out.read_text().startswith("id,city,prediction,probability,prediction_probability\n")
