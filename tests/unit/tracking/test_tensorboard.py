"""Curves that TensorBoard itself reads back. Skipped where the packages are not installed."""

from __future__ import annotations

from pathlib import Path

import pytest

import sparkdl
from sparkdl.api import CheckpointPlan
from sparkdl.errors import ConfigError
from sparkdl.tracking import TensorBoard
from tests.support.reference import blobs, mlp

pytest.importorskip("tensorboardX")
accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
pytestmark = pytest.mark.filterwarnings("ignore")  # the packages' own

SPEC = sparkdl.DataSpec(features=("features",), label="label", valid_fraction=0.25)


def fit(tracker: TensorBoard, epochs: int = 2, checkpoints: CheckpointPlan | None = None) -> sparkdl.TrainedModel:
    training = sparkdl.Training(epochs=epochs, batch_size=16)
    return sparkdl.fit(
        blobs(64), mlp(), SPEC, training=training, workers=1, callbacks=[tracker], checkpoints=checkpoints
    )


def curves(path: str) -> dict[str, list[tuple[int, float]]]:
    """What TensorBoard shows: (step, value) of each figure."""
    found = accumulator.EventAccumulator(path)
    found.Reload()
    return {tag: [(e.step, e.value) for e in found.Scalars(tag)] for tag in found.Tags()["scalars"]}


def test_each_fit_has_a_folder_of_curves(tmp_path: Path) -> None:
    tracker, other = TensorBoard(str(tmp_path / "runs"), interval_s=0), TensorBoard(str(tmp_path / "runs"))
    history = fit(tracker).history
    fit(other)
    assert len(list((tmp_path / "runs").iterdir())) == 2
    assert tracker.path is not None
    found = curves(tracker.path)
    steps, losses = zip(*found["loss/train"], strict=True)
    assert list(steps) == history["step"]
    assert losses == pytest.approx(history["loss"])
    assert [step for step, _ in found["loss/valid"]] == history["step"]
    assert [step for step, _ in found["update/loss"]] == [*range(1, history["step"][-1] + 1)]


def test_a_resumed_fit_goes_on_in_its_folder(tmp_path: Path) -> None:
    plan = CheckpointPlan(str(tmp_path / "checkpoints"))
    first, second = TensorBoard(str(tmp_path / "runs")), TensorBoard(str(tmp_path / "runs"))
    fit(first, checkpoints=plan)
    history = fit(second, 4, plan).history
    assert first.path is not None
    assert second.path == first.path
    assert [step for step, _ in curves(first.path)["loss/valid"]] == history["step"]


def test_a_folder_that_cannot_be_written_is_told_before_training(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="TensorBoard's folder cannot be written"):
        fit(TensorBoard(str(tmp_path / "file" / "runs")))
