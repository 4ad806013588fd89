"""The notebooks run as they stand, and what they save is read in another session with the same predictions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import nbformat
import pytest
from pyspark.ml import PipelineModel
from pyspark.sql import SparkSession

from scripts.run_notebooks import executed
from tests.support.spark_processes import ROOT, environment

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

KEEP = """scored.select("label", "prediction", "probability", "rawPrediction").write.parquet("scored")"""


def outputs(notebook: Any) -> list[list[str]]:
    """What kinds of output each cell has."""
    return [[output.output_type for output in cell.get("outputs", ())] for cell in notebook.cells]


def run(name: str, folder: Path, more: str = "") -> None:
    """The notebook runs in a copy of the project's folders, and shows what the stored one does."""
    (folder / "data").symlink_to(ROOT / "data")
    (folder / "notebooks").mkdir()
    path = ROOT / "notebooks" / name
    found = executed(path, folder / "notebooks", environment(), more)
    assert outputs(found) == outputs(nbformat.read(path, as_version=4)), "Run scripts/run_notebooks.py, and look at it."


@pytest.mark.parametrize("name", ["first-model", "images", "modes", "retraining", "sequence"])
def test_a_notebook_runs_as_it_stands(tmp_path: Path, name: str) -> None:
    run(f"{name}.ipynb", tmp_path)


def test_a_pipeline_with_cross_validation(spark: SparkSession, tmp_path: Path) -> None:
    """Two fits at a time compete for two slots. What this session reads predicts the same, bit for bit."""
    run("pipeline.ipynb", tmp_path, KEEP)
    model = PipelineModel.load(str(tmp_path / "out/income-pipeline"))
    test = spark.read.csv(str(ROOT / "data/income/test.csv"), header=True, inferSchema=True)
    kept = spark.read.parquet(str(tmp_path / "notebooks/scored"))
    assert model.transform(test).select(kept.columns).collect() == kept.collect()
