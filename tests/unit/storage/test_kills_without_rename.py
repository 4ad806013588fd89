"""On a mount without rename, a kill at any file operation leaves the whole old or the whole new folder."""

from __future__ import annotations

import builtins
import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.nn import Dense, Layout
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.outputs import find_complete_folder, publish_folder
from sparkdl.train.checkpoint.writer import CheckpointManager
from sparkdl.train.state import TrainState

pytestmark = pytest.mark.usefixtures("one_core")

FILES = LocalFiles()
LAYOUT = Layout(Dense(2).declare_params((3,)))
Tree = dict[str, bytes | None]  # None is a folder


@pytest.fixture(autouse=True)
def without_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace = os.replace

    def rename(source: str, target: str) -> None:
        if str(tmp_path) in str(target):
            raise OSError(errno.ENOSYS, "no rename")
        replace(source, target)

    monkeypatch.setattr(os, "rename", rename)
    monkeypatch.setattr(os, "replace", rename)
    monkeypatch.setattr(os, "fsync", lambda handle: None)


def read_tree(folder: Path) -> Tree:
    """Read a folder without its lock files, which the next job takes over from a dead process."""
    paths = (path for path in sorted(folder.rglob("*")) if ".lock" not in path.name)
    return {str(path.relative_to(folder)): None if path.is_dir() else path.read_bytes() for path in paths}


def write_tree(folder: Path, tree: Tree) -> None:
    shutil.rmtree(folder)
    folder.mkdir()
    for name, data in tree.items():
        if data is None:
            (folder / name).mkdir()
        else:
            (folder / name).write_bytes(data)


def list_crash_states(folder: Path, write: Callable[[], object]) -> list[Tree]:
    """Run `write`, and return the contents of `folder` around each file operation: what a kill there would leave."""
    states = []

    def record() -> None:
        if (tree := read_tree(folder)) not in states[-1:]:
            states.append(tree)

    def observe(operation: Callable) -> Callable:
        def observed(*args: object, **options: object) -> object:
            record()
            result = operation(*args, **options)
            record()
            return result

        return observed

    def copy_in_halves(reader, writer) -> None:
        data = reader.read()
        for half in (data[: len(data) // 2], data[len(data) // 2 :]):
            writer.write(half)
            writer.flush()
            record()

    with pytest.MonkeyPatch.context() as patch:
        for name in ("mkdir", "rmdir", "remove", "unlink", "fsync"):
            patch.setattr(os, name, observe(getattr(os, name)))
        patch.setattr(builtins, "open", observe(open))
        patch.setattr(shutil, "copyfileobj", copy_in_halves)
        write()
    return states


@pytest.mark.long
def test_load_gives_the_old_or_the_new_model(tmp_path: Path) -> None:
    rows = pd.DataFrame({"x": np.linspace(-1, 1, 40), "y": [0, 1] * 20})
    spec = sparkdl.DataSpec(("x",), "y")
    old, new = (sparkdl.fit(rows, "mlp", spec, training={"epochs": epochs}, workers=1) for epochs in (1, 2))
    path = str(tmp_path / "model")
    old.save(path)
    epochs = []
    for state in list_crash_states(tmp_path, lambda: new.save(path, overwrite=True)):
        write_tree(tmp_path, state)
        loaded = sparkdl.load(path)
        epochs.append(len(loaded.history))
        np.testing.assert_array_equal(loaded.params, (old, new)[epochs[-1] - 1].params)
        new.save(path, overwrite=True)
        assert os.listdir(tmp_path) == ["model"]
    assert epochs == sorted(epochs)
    assert set(epochs) == {1, 2}


@pytest.mark.long
def test_second_kill_keeps_what_the_first_one_left(tmp_path: Path) -> None:
    """The versions differ in their optional files, as models with and without a pretrained encoder do."""
    path = str(tmp_path / "model")
    first, second, third = {"a": b"1", "b": b"1"}, {"a": b"2"}, {"a": b"3", "c": b"3"}

    def read() -> Tree:
        tree = read_tree(Path(find_complete_folder(FILES, path, ["a"])))
        return {name: data for name, data in tree.items() if data is not None}

    def publish(contents: dict[str, bytes]) -> None:
        publish_folder(FILES, path, contents, overwrite=True, skip_lock=True, required=["a"])

    publish(first)
    for state in list_crash_states(tmp_path, lambda: publish(second)):
        write_tree(tmp_path, state)
        survivor = read()
        assert survivor in (first, second)
        for later in list_crash_states(tmp_path, lambda: publish(third)):
            write_tree(tmp_path, later)
            assert read() in (survivor, third)
        assert read() == third
        assert os.listdir(tmp_path) == ["model"]


def make_run(step: int, value: float) -> TrainState:
    run = TrainState(np.full(LAYOUT.size, value, np.float32), {})
    run.step = step
    run.history.append({"epoch": 1, "val_loss": value})
    return run


def test_overwritten_best_checkpoint_is_restored_and_outlives_the_next_one(tmp_path: Path) -> None:
    def open_checkpoints() -> CheckpointManager:
        return CheckpointManager(FILES, str(tmp_path), LAYOUT, keep_last=1, keep_best="val_loss")

    def restore() -> tuple[int, float]:
        run = make_run(0, 0)
        assert open_checkpoints().restore(run)
        return run.step, run.params[0]

    open_checkpoints().save(make_run(10, 1))
    for state in list_crash_states(tmp_path, lambda: open_checkpoints().save(make_run(10, 2))):
        write_tree(tmp_path, state)
        survivor = restore()
        assert survivor in ((10, 1), (10, 2))
        open_checkpoints().save(make_run(20, 3))
        shutil.rmtree(tmp_path / "step-00000020")
        assert restore() == survivor


@pytest.mark.usefixtures("spark")
def test_load_gives_the_old_or_the_new_pipeline_stage(tmp_path: Path) -> None:
    from sparkdl.ml import NeuralNetworkClassifier

    path = str(tmp_path / "stage")
    NeuralNetworkClassifier(labelCol="old").save(path)
    writer = NeuralNetworkClassifier(labelCol="new").write().overwrite()
    labels = set()
    for state in list_crash_states(tmp_path, lambda: writer.save(path)):
        write_tree(tmp_path, state)
        labels.add(NeuralNetworkClassifier.load(path).getLabelCol())
    assert labels == {"old", "new"}
