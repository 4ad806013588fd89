"""The notebooks run unmodified, and their saved models predict identically in another session."""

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
    """List the output types of each cell."""
    return [[output.output_type for output in cell.get("outputs", ())] for cell in notebook.cells]


def run(name: str, folder: Path, more: str = "") -> None:
    """Run a notebook in a copy of the project and compare its output types with the stored ones."""
    (folder / "data").symlink_to(ROOT / "data")
    (folder / "notebooks").mkdir()
    path = ROOT / "notebooks" / name
    notebook = executed(path, folder / "notebooks", environment(), more)
    assert outputs(notebook) == outputs(nbformat.read(path, as_version=4)), (
        "Run scripts/run_notebooks.py, and look at it."
    )


@pytest.mark.parametrize(
    "name", ["events", "first-model", "images", "modes", "pretrained", "retraining", "sequence", "text"]
)
def test_a_notebook_runs_as_it_stands(tmp_path: Path, name: str) -> None:
    run(f"{name}.ipynb", tmp_path)


def test_the_pytorch_notebook_runs_as_it_stands(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    run("pytorch.ipynb", tmp_path)


def test_a_pipeline_with_cross_validation(spark: SparkSession, tmp_path: Path) -> None:
    """Two concurrent fits compete for two slots. The reloaded model's predictions are bitwise identical."""
    run("pipeline.ipynb", tmp_path, KEEP)
    model = PipelineModel.load(str(tmp_path / "out/income-pipeline"))
    test = spark.read.csv(str(ROOT / "data/income/test.csv"), header=True, inferSchema=True)
    kept = spark.read.parquet(str(tmp_path / "notebooks/scored"))
    assert model.transform(test).select(kept.columns).collect() == kept.collect()
