"""Event files, read back with TensorBoard's own reader."""

from __future__ import annotations

from pathlib import Path

import pytest

import sparkdl
from sparkdl import CheckpointPlan
from sparkdl.errors import ConfigError
from sparkdl.tracking import TensorBoard
from tests.support.reference import blobs, mlp

pytest.importorskip("tensorboardX")
accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]  # the packages' own

SPEC = sparkdl.DataSpec(features=("features",), label="label", valid_fraction=0.25)


def fit(tracker: TensorBoard, epochs: int = 2, checkpoints: CheckpointPlan | None = None) -> sparkdl.TrainedModel:
    training = sparkdl.Training(epochs=epochs, batch_size=16)
    return sparkdl.fit(
        blobs(64), mlp(), SPEC, training=training, workers=1, callbacks=[tracker], checkpoints=checkpoints
    )


def read_scalars(path: str) -> dict[str, list[tuple[int, float]]]:
    """Read the (step, value) points of each scalar tag."""
    events = accumulator.EventAccumulator(path)
    events.Reload()
    return {tag: [(e.step, e.value) for e in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


def test_each_fit_writes_scalars_to_its_own_folder(tmp_path: Path) -> None:
    tracker, other = TensorBoard(str(tmp_path / "runs"), interval_s=0), TensorBoard(str(tmp_path / "runs"))
    history = fit(tracker).history
    fit(other)
    assert len(list((tmp_path / "runs").iterdir())) == 2
    assert tracker.path is not None
    events = read_scalars(tracker.path)
    steps, losses = zip(*events["loss/train"], strict=True)
    assert list(steps) == history["step"]
    assert losses == pytest.approx(history["loss"])
    assert [step for step, _ in events["loss/valid"]] == history["step"]
    assert [step for step, _ in events["update/loss"]] == [*range(1, history["step"][-1] + 1)]


def test_resumed_fit_continues_in_its_folder(tmp_path: Path) -> None:
    plan = CheckpointPlan(str(tmp_path / "checkpoints"))
    first, second = TensorBoard(str(tmp_path / "runs")), TensorBoard(str(tmp_path / "runs"))
    fit(first, checkpoints=plan)
    history = fit(second, 4, plan).history
    assert first.path is not None
    assert second.path == first.path
    assert [step for step, _ in read_scalars(first.path)["loss/valid"]] == history["step"]


def test_unwritable_folder_fails_before_training(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="TensorBoard's folder cannot be written"):
        fit(TensorBoard(str(tmp_path / "file" / "runs")))
