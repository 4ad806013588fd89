"""A job whose model MLflow does not take keeps the model, fails, and is completed by the same command."""

from __future__ import annotations

from pathlib import Path

import pandas as pd
import pytest

from sparkdl.__main__ import main

mlflow = pytest.importorskip("mlflow")
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]  # MLflow's own warnings

CONFIG = """
data = { train = "rows.csv", features = ["x"], label = "y", valid_fraction = 0.25 }
model = { name = "mlp" }
output = { model = "model" }
tune = { sampler = "grid", space = { "optimizer.lr" = [0.01, 0.02] } }
"""
COMMANDS = {
    "flags": ["train", "--data", "rows.csv", "--label", "y", "--output", "model"],
    "tune": ["tune", "job.toml"],
}


@pytest.mark.parametrize("name", COMMANDS)
def test_repeated_command_registers_the_saved_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.chdir(tmp_path)
    pd.DataFrame({"x": range(40), "y": ["a", "b"] * 20}).to_csv("rows.csv", index=False)
    Path("job.toml").write_text(CONFIG)
    Path("blocked").write_text("a file, in which no artifact can be stored")
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    client = mlflow.MlflowClient(uri, uri)
    experiment = client.create_experiment("sparkdl", (tmp_path / "blocked/artifacts").as_uri())
    settings = (f'tracking.mlflow="{uri}"', 'tracking.register="m"', "training.epochs=1", 'training.backend="threads"')
    command = [*COMMANDS[name], *(f"--set={setting}" for setting in settings)]
    assert main(command) == 1
    saved = Path("model/model.json").stat()
    assert main(command) == 1
    Path("blocked").unlink()
    assert main([*command, "--set=training.epochs=2"]) == 2  # another job must not claim the model
    assert main(command) == 0
    assert Path("model/model.json").stat().st_mtime_ns == saved.st_mtime_ns
    assert len(client.search_model_versions("name = 'm'")) == 1
    assert len(client.search_runs([experiment])) == 1
    assert main(command) == 2
