"""Outputs of a training job, including when the destination is taken or full."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.cli import job
from sparkdl.cli.commands import predict
from sparkdl.cli.saving import check_output_paths
from sparkdl.config import from_dict
from sparkdl.config.sections import OutputConfig
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.train import FitSpec


@pytest.fixture
def rows(tmp_path: Path) -> str:
    x = np.random.default_rng(0).standard_normal((30, 2))
    pq.write_table(pa.table({"x": list(x), "y": (x[:, 0] > 0).astype(int)}), tmp_path / "rows.parquet")
    return str(tmp_path / "rows.parquet")


def train(rows: str, output: dict[str, Any], **sections: Any) -> job.TrainingJobResult:
    table = {
        "data": {"train": rows, "test": rows, "features": ["x"], "label": "y"},
        "model": {"name": "mlp", "hidden": sections.pop("hidden", [4])},
        "training": {"epochs": 1, "backend": "threads", "workers": 1},
        "output": {name: str(value) if isinstance(value, Path) else value for name, value in output.items()},
    }
    on_start = sections.pop("on_start", None)
    return job.train(from_dict(table | sections), None, on_start)


def test_sibling_models_keep_separate_metrics(rows: str, tmp_path: Path) -> None:
    expected = [train(rows, {"model": tmp_path / name}).metrics for name in "ab"]
    assert [json.loads((tmp_path / name / "metrics.json").read_text()) for name in "ab"] == expected
    assert sparkdl.load(str(tmp_path / "a")).classes == (0, 1)
    assert {p.name for p in tmp_path.iterdir()} == {"a", "b", "rows.parquet"}


def test_overwriting_keeps_the_report_and_the_metrics_as_restricted_as_the_model(rows: str, tmp_path: Path) -> None:
    folder = tmp_path / "model"
    train(rows, {"model": folder})
    for path in folder.iterdir():
        path.chmod(0o600)
    train(rows, {"model": folder, "overwrite": True})
    assert [(folder / name).stat().st_mode & 0o777 for name in ("report.html", "metrics.json")] == [0o600, 0o600]


@pytest.mark.parametrize("name", ["model", "metrics"])
def test_existing_output_is_rejected_before_reading_data(tmp_path: Path, name: str) -> None:
    (tmp_path / "there").mkdir()
    with pytest.raises(ConfigError, match=rf"output\.{name}: .*there exists"):
        train("nowhere", {name: tmp_path / "there"})


def test_rerun_of_a_finished_job_reports_that_nothing_was_trained(rows: str, tmp_path: Path) -> None:
    checkpoint = {"folder": str(tmp_path / "checkpoints")}
    sections: dict[str, Any] = {"output": {"model": tmp_path / "model", "overwrite": True}, "checkpoint": checkpoint}
    assert train(rows, **sections).report().startswith("test loss")
    again = train(rows, **sections).report()
    assert again.startswith("nothing was trained: all epochs were already complete.")
    assert f"restored from {tmp_path}/checkpoints" in again
    assert f"model: {tmp_path}/model" in again


def test_model_falls_back_to_a_sibling_folder_if_its_path_is_taken(rows: str, tmp_path: Path) -> None:
    def other_job(task: FitSpec) -> None:
        (tmp_path / "model").mkdir()

    with pytest.raises(
        TrainingError, match=r"could not be written to .*model \(.*exists.* It was saved to (.*model-\w{8})\.$"
    ) as e:
        train(rows, {"model": tmp_path / "model"}, on_start=other_job)
    fallback = str(e.value).rpartition(" ")[2].rstrip(".")
    assert sparkdl.load(fallback).classes == (0, 1)
    assert os.stat(fallback).st_mode & 0o777 == 0o700


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A disk of one megabyte."""
    place = tmp_path / "disk"
    place.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(place)]
    if os.geteuid() or subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount a disk")
    yield place
    subprocess.run(["umount", "--lazy", str(place)], check=True)


@pytest.mark.long
def test_full_disk_is_detected_early_or_the_model_is_saved_elsewhere(
    rows: str, small_disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for output, checkpoint in (({"model": small_disk / "m"}, {}), ({}, {"folder": str(small_disk / "c")})):
        with pytest.raises(ConfigError, match=r"(the model|a checkpoint) takes .* MB, but .*disk/. has 1\.0 MB free"):
            train(rows, output, hidden=[100_000], checkpoint=checkpoint)

    def fill(task: FitSpec) -> None:
        with pytest.raises(OSError, match="No space left"):
            (small_disk / "full").write_bytes(bytes(2 << 20))

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(TrainingError, match=r"the model needs \d+ kB, but .*disk/.*\)\. It was saved to file:") as e:
        train(rows, {"model": small_disk / "model"}, hidden=[2000], on_start=fill)
    assert sparkdl.load(str(e.value).rpartition(" ")[2].rstrip(".")).classes == (0, 1)
    assert {p.name for p in small_disk.iterdir()} == {"full", "c"}


def test_overwrite_never_replaces_the_data(rows: str, tmp_path: Path) -> None:
    for path in (tmp_path, rows):
        with pytest.raises(ConfigError, match="is not a model"):
            train(rows, {"model": path, "overwrite": True})
    for out in (str(tmp_path), "model"):
        with pytest.raises(ConfigError, match="would delete"):
            predict.run(predict.parse_args(["model", rows, out, "--overwrite"]))
    assert os.listdir(tmp_path) == ["rows.parquet"]


def test_interrupted_job_may_have_its_checkpoints_in_the_model_folder(tmp_path: Path) -> None:
    (tmp_path / "checkpoints").mkdir()
    output = OutputConfig(model=str(tmp_path), overwrite=True)
    check_output_paths(output, checkpoints=str(tmp_path / "checkpoints"))
    with pytest.raises(ConfigError, match="is not a model"):
        check_output_paths(output)


@pytest.mark.parametrize("names", [["notes.txt"], [".env"], ["model.json", "notes.txt"]])
@pytest.mark.quick_sample
def test_save_with_overwrite_keeps_unrelated_files(rows: str, tmp_path: Path, names: list[str]) -> None:
    model, folder = train(rows, {}).model, tmp_path / "documents"
    folder.mkdir()
    for name in names:
        (folder / name).write_text("mine")
    for path in (folder, folder / names[0]):
        with pytest.raises(ConfigError, match="is not a model"):
            model.save(path, overwrite=True)
        with pytest.raises(ConfigError, match="is not a model"):
            train(rows, {"model": path, "overwrite": True})
    assert {path.name: path.read_text() for path in folder.iterdir()} == dict.fromkeys(names, "mine")


def test_save_with_overwrite_replaces_models_job_outputs_and_empty_folders(rows: str, tmp_path: Path) -> None:
    folder, empty = tmp_path / "model", tmp_path / "empty"
    model = train(rows, {"model": folder, "overwrite": True}, checkpoint={"folder": str(folder / "checkpoints")}).model
    (folder / "model.json").unlink()  # a damaged model can be replaced too
    empty.mkdir()
    for path in (folder, folder, empty, tmp_path / "new"):
        model.save(path, overwrite=True)
        assert sparkdl.load(path).classes == (0, 1)
