from __future__ import annotations

import errno
import json
import logging
import math
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from sparkdl.compiled import use_compiled_kernels
from sparkdl.errors import ConfigError, ModelFormatError, TrainingError
from sparkdl.nn import Dense, Layout, Sequential
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.lock import Lock
from sparkdl.train.callbacks.base import Callbacks, EarlyStopping
from sparkdl.train.checkpoint.writer import CheckpointManager
from sparkdl.train.state import TrainState

LAYOUT = Layout(Sequential([Dense(4), Dense(2)]).declare_params((3,)))


def make_run(dtype: Any = np.float32, layout: Layout = LAYOUT) -> TrainState:
    params = np.zeros(layout.size, dtype)
    return TrainState(params, {"m": np.zeros_like(params), "t": np.zeros(1, np.int64)})


def trained(step: int = 120, **logs: float) -> TrainState:
    """A run after one epoch of `step` updates."""
    rng, run = np.random.default_rng(step), make_run()
    run.params[:] = rng.standard_normal(run.params.size)
    run.opt_state["m"][:] = rng.standard_normal(run.params.size)
    run.opt_state["t"][:] = step
    run.epoch, run.step, run.skipped, run.epoch_seconds = 1, step, 2, 0.1
    run.epoch_metrics = rng.standard_normal(5)
    run.epoch_rows, run.strategy_state = 77, {"algorithm": "ring", "residual": rng.standard_normal(3)}
    run.schedule_state = {"best": 0.1 + 0.2, "bad": 1}
    run.history.append({"epoch": 1, "loss": math.nan, "matrix": [[1.0]], **logs})
    return run


def checkpoints(folder: Path, **options: Any) -> CheckpointManager:
    return CheckpointManager(LocalFiles(), str(folder), options.pop("layout", LAYOUT), **options)


def names(folder: Path) -> list[str]:
    return sorted(p.name for p in folder.iterdir())


def test_restore_is_bitwise_identical(tmp_path: Path) -> None:
    run = trained()
    callbacks = Callbacks([EarlyStopping(patience=3)])
    callbacks.begin(run)
    callbacks.epoch_end(run, {"val_loss": 0.5})
    callbacks.store_callback_states(run)
    checkpoints(tmp_path).save(run)
    back = make_run()
    params = back.params
    assert checkpoints(tmp_path).restore(back) is True
    assert back.params is params  # in place: others may hold the vector
    assert back.params.tobytes() == run.params.tobytes()
    assert {k: v.tobytes() for k, v in back.opt_state.items()} == {k: v.tobytes() for k, v in run.opt_state.items()}
    assert back.opt_state["t"].dtype == np.int64
    assert back.epoch_metrics.tobytes() == run.epoch_metrics.tobytes()
    for name in (
        "epoch",
        "step",
        "step_in_epoch",
        "skipped",
        "epoch_rows",
        "epoch_seconds",
        "schedule_state",
        "history",
    ):
        assert getattr(back, name) == getattr(run, name), name
    assert back.strategy_state["residual"].tobytes() == run.strategy_state["residual"].tobytes()
    assert {k: v for k, v in back.strategy_state.items() if k != "residual"} == {"algorithm": "ring"}
    best = back.callback_state["EarlyStopping"]
    assert best["params"].tobytes() == run.params.tobytes()
    assert {k: v for k, v in best.items() if k != "params"} == {
        "monitor": "val_loss", "waited": 0, "value": 0.5, "epoch": 1,
    }  # fmt: skip
    back.epoch_metrics += 1  # all arrays are writable


def test_checkpoint_consists_of_json_and_safetensors(tmp_path: Path) -> None:
    checkpoints(tmp_path, about={"settings": {"a": 1}}).save(trained())
    assert names(tmp_path) == ["step-00000120"]
    assert names(tmp_path / "step-00000120") == ["state.json", "state.safetensors"]
    state = json.loads((tmp_path / "step-00000120" / "state.json").read_text())
    assert state["format_version"] == 1
    assert state["about"] == {"settings": {"a": 1}}
    assert state["layout"] == {"dense_0/W": [3, 4], "dense_0/b": [4], "dense_1/W": [4, 2], "dense_1/b": [2]}
    assert state["tensors"]["size"] == (tmp_path / "step-00000120" / "state.safetensors").stat().st_size
    assert set(state["versions"]) == {"sparkdl", "numpy", "kernels"}


def test_restore_returns_false_without_checkpoints(tmp_path: Path) -> None:
    assert checkpoints(tmp_path / "none").restore(make_run()) is False
    assert checkpoints(tmp_path).restore(make_run()) is False
    assert checkpoints(tmp_path).latest() is None


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("damage", [truncate, flip, Path.unlink], ids=["truncated", "flipped", "missing"])
@pytest.mark.parametrize("name", ["state.safetensors", "state.json"])
def test_corrupt_checkpoint_is_skipped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, damage: Any, name: str
) -> None:
    for step in (120, 240):
        checkpoints(tmp_path).save(trained(step))
    damage(tmp_path / "step-00000240" / name)
    run = make_run()
    with caplog.at_level(logging.WARNING):
        assert checkpoints(tmp_path).restore(run) is True
    assert run.step == 120
    assert run.params.tobytes() == trained(120).params.tobytes()
    assert "step-00000240 is damaged" in caplog.text


def test_bit_flip_never_restores_a_wrong_state(tmp_path: Path) -> None:
    for step in (120, 240):
        checkpoints(tmp_path).save(trained(step))
    state = tmp_path / "step-00000240" / "state.json"
    whole = state.read_bytes()
    runs = {120: trained(120), 240: trained(240)}
    for at in range(0, len(whole), 7):
        for bit in (1, 1 << at % 8):
            state.write_bytes(whole[:at] + bytes([whole[at] ^ bit]) + whole[at + 1 :])
            run = make_run()
            checkpoints(tmp_path).restore(run)
            right = runs[run.step]  # only the checksum was corrupted
            assert (run.get_progress_counters(), run.schedule_state) == (
                right.get_progress_counters(),
                right.schedule_state,
            )
            assert run.history == right.history


@pytest.mark.parametrize("key", ["schedule", "run", "history", "callbacks"])
def test_state_with_a_missing_key_is_corrupt(tmp_path: Path, key: str) -> None:
    for step in (120, 240):
        checkpoints(tmp_path).save(trained(step))
    path = tmp_path / "step-00000240" / "state.json"
    path.write_text(json.dumps({k: v for k, v in json.loads(path.read_text()).items() if k not in (key, "crc32")}))
    run = make_run()
    assert checkpoints(tmp_path).restore(run) is True
    assert run.step == 120


def test_restore_returns_false_if_all_are_corrupt(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    checkpoints(tmp_path).save(trained())
    truncate(tmp_path / "step-00000120" / "state.safetensors")
    assert checkpoints(tmp_path).restore(make_run()) is False
    assert "is damaged (the weights are damaged: their size is" in caplog.text


@pytest.mark.parametrize(
    ("layers", "message"),
    [
        ([Dense(4), Dense(3)], r"the network expects dense_1/W \(4, 3\), but the file has dense_1/W \(4, 2\)"),
        ([Dense(4)], r"the network expects no further parameter, but the file has dense_1/W \(4, 2\)"),
        (
            [Dense(4), Dense(2), Dense(2)],
            r"the network expects dense_2/W \(2, 2\), but the file has no further parameter",
        ),
    ],
)
def test_different_model_is_rejected(tmp_path: Path, layers: Any, message: str) -> None:
    checkpoints(tmp_path).save(trained())
    layout = Layout(Sequential(layers).declare_params((3,)))
    run = make_run(layout=layout)
    with pytest.raises(ModelFormatError, match=message):
        checkpoints(tmp_path, layout=layout).restore(run)
    assert not run.params.any()


def test_different_optimizer_or_dtype_is_rejected(tmp_path: Path) -> None:
    checkpoints(tmp_path).save(trained())
    run = make_run()
    run.opt_state["v"] = np.zeros(3)
    with pytest.raises(ModelFormatError, match=r"no v, .* float64 \(3,\)"):
        checkpoints(tmp_path).restore(run)
    del run.opt_state["v"], run.opt_state["m"]
    with pytest.raises(ModelFormatError, match=r"it holds float32 \(26,\) m, this run needs none"):
        checkpoints(tmp_path).restore(run)
    with pytest.raises(ModelFormatError, match=r"holds float32 \(26,\) params, this run needs float64 \(26,\)"):
        checkpoints(tmp_path).restore(make_run(np.float64))


def test_newer_format_is_rejected(tmp_path: Path) -> None:
    checkpoints(tmp_path).save(trained())
    path = tmp_path / "step-00000120" / "state.json"
    state = json.loads(path.read_text())
    del state["crc32"]
    path.write_text(json.dumps(state | {"format_version": 3, "versions": {"sparkdl": "9.1"}}))
    with pytest.raises(ModelFormatError, match=r"version 3, but .*up to 2\. Upgrade"):
        checkpoints(tmp_path).restore(make_run())


def test_different_kernels_log_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    pytest.importorskip("numba")
    with use_compiled_kernels(True):
        checkpoints(tmp_path).save(trained())
        checkpoints(tmp_path).restore(make_run())
    assert "bitwise identical" not in caplog.text
    with use_compiled_kernels(False):
        checkpoints(tmp_path).restore(make_run())
    assert re.search(r"written with kernels compiled \w+; with kernels NumPy the results may", caplog.text)


def test_checkpoint_without_kernel_version_is_restored(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    checkpoints(tmp_path).save(trained())
    path = tmp_path / "step-00000120" / "state.json"
    state = json.loads(path.read_text())
    del state["versions"]["kernels"], state["crc32"]
    path.write_text(json.dumps(state))
    assert checkpoints(tmp_path).restore(make_run()) is True
    assert not [r for r in caplog.records if r.levelname == "WARNING"]


def fit(kept: CheckpointManager, epochs: int, steps: int) -> list[tuple[int, int]]:
    """(epoch, step) of every checkpoint that such a fit writes."""
    run, saved = make_run(), []
    save = kept.save

    def noted(run: TrainState, **options) -> None:
        saved.append((run.epoch, run.step))
        save(run, **options)

    kept.save = noted  # type: ignore[method-assign]
    for _ in range(epochs):
        for run.step_in_epoch in range(1, steps + 1):
            run.step += 1
            if run.step_in_epoch < steps:
                kept.save_after_step_if_due(run)
        run.epoch, run.step_in_epoch = run.epoch + 1, 0
        kept.save_after_epoch_if_due(run)
    kept.save_final(run)
    return saved


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [(1, 4), (2, 8), (3, 12)]),
        ({"every_epochs": 2}, [(2, 8), (3, 12)]),
        ({"every_epochs": None}, [(3, 12)]),
        ({"every_epochs": None, "every_steps": 3}, [(0, 3), (1, 6), (2, 9), (3, 12)]),
        ({"every_epochs": 1, "every_steps": 4}, [(1, 4), (2, 8), (3, 12)]),
    ],
)
def test_checkpoints_follow_step_and_epoch_intervals(tmp_path: Path, options: Any, expected: Any) -> None:
    assert fit(checkpoints(tmp_path, **options), epochs=3, steps=4) == expected


def test_keep_last_retains_recent_checkpoints(tmp_path: Path) -> None:
    kept = checkpoints(tmp_path, keep_last=2)
    for step in (10, 20, 30):
        kept.save(trained(step))
    assert names(tmp_path) == ["step-00000020", "step-00000030"]


@pytest.mark.parametrize("resumed", [False, True])
def test_keep_best_retains_the_best_checkpoint(tmp_path: Path, resumed: bool) -> None:
    options: dict[str, Any] = {"keep_last": 1, "keep_best": "val_accuracy"}
    kept = checkpoints(tmp_path, **options)
    for step, accuracy in ((10, 0.5), (20, 0.9), (30, math.nan), (40, 0.9), (50, 0.8)):
        kept.save(trained(step, val_accuracy=accuracy))
        kept = checkpoints(tmp_path, **options) if resumed else kept
    middle = trained(60, val_accuracy=0.99)
    middle.step_in_epoch = 3  # within an epoch: the last record is not about these weights
    kept.save(middle)
    assert names(tmp_path) == ["step-00000020", "step-00000060"]


def test_keep_best_ignores_checkpoints_without_the_metric(tmp_path: Path) -> None:
    kept = checkpoints(tmp_path, keep_last=1, keep_best="val_loss")
    for step in (10, 20):
        kept.save(trained(step))
    assert names(tmp_path) == ["step-00000020"]


def test_save_deletes_temporary_folders_and_later_steps(tmp_path: Path) -> None:
    kept = checkpoints(tmp_path, keep_last=1)
    kept.save(trained(90))
    (tmp_path / ".step-00000020.abcd").mkdir()
    (tmp_path / "notes").mkdir()
    kept.save(trained(30))
    assert names(tmp_path) == ["notes", "step-00000030"]


def test_saving_a_step_again_overwrites_it(tmp_path: Path) -> None:
    kept, run = checkpoints(tmp_path), trained()
    kept.save(run)
    run.epoch = 2
    kept.save(run)
    back = make_run()
    kept.restore(back)
    assert (back.epoch, names(tmp_path)) == (2, ["step-00000120"])


def test_steps_sort_by_number_beyond_eight_digits(tmp_path: Path) -> None:
    kept = checkpoints(tmp_path)
    for step in (99_999_999, 100_000_000):
        kept.save(trained(step))
    run = make_run()
    kept.restore(run)
    assert run.step == 100_000_000
    assert len(names(tmp_path)) == 2


def test_finishing_after_a_restore_writes_nothing_new(tmp_path: Path) -> None:
    checkpoints(tmp_path).save(trained())
    before = (tmp_path / "step-00000120" / "state.json").stat().st_mtime_ns
    kept, run = checkpoints(tmp_path), make_run()
    kept.restore(run)
    kept.save_final(run)
    assert (tmp_path / "step-00000120" / "state.json").stat().st_mtime_ns == before


@pytest.mark.parametrize("name", ["every_steps", "every_epochs", "keep_last"])
def test_invalid_arguments_are_rejected(tmp_path: Path, name: str) -> None:
    with pytest.raises(ConfigError, match=f"{name} must be an integer >= 1; got 0"):
        checkpoints(tmp_path, **{name: 0})
    with pytest.raises(ConfigError, match="maximize 'gain'"):
        checkpoints(tmp_path, keep_best="gain")


class Full(LocalFiles):
    """A file system with a fixed capacity in bytes."""

    def __init__(self, folder: Path, capacity: int) -> None:
        self.folder, self.capacity = folder, capacity

    def room(self, path: str) -> int:
        return self.capacity - sum(p.stat().st_size for p in self.folder.rglob("*") if p.is_file())

    def write_bytes(self, path: str, data: bytes) -> None:
        if len(data) > self.room(path):
            raise OSError(errno.ENOSPC, "No space left on device", path)
        super().write_bytes(path, data)


def large(step: int) -> TrainState:
    """A run whose checkpoint takes 1 MB."""
    run = trained(step)
    run.strategy_state["memory"] = np.zeros(1_000_000, np.uint8)
    return run


def test_full_disk_evicts_oldest_checkpoints(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for capacity, kept in ((2_500_000, [20, 30]), (1_500_000, [30])):
        folder = tmp_path / str(capacity)
        saved = CheckpointManager(Full(folder, capacity), str(folder), LAYOUT, keep_last=3)
        for step in (10, 20, 30):
            saved.save(large(step))
        assert names(folder) == [f"step-{step:08d}" for step in kept]
        assert "the disk is full: deleting checkpoint" in caplog.text
        larger = large(40)
        larger.strategy_state["memory"] = np.zeros(3_000_000, np.uint8)
        saved.save(larger)  # the last checkpoint is not deleted needlessly
        assert names(folder) == ["step-00000030"]
        assert "training continues without it: [Errno 28] No space left on device: '" in caplog.text


def test_insufficient_disk_space_fails_before_training(tmp_path: Path) -> None:
    saved = CheckpointManager(Full(tmp_path, 1_200_000), str(tmp_path), LAYOUT)
    saved.prepare_folder(large(1))
    saved.save(large(1))
    saved.prepare_folder(large(2))  # the older checkpoint may be deleted
    saved = CheckpointManager(Full(tmp_path, 500_000), str(tmp_path / "other"), LAYOUT)
    with pytest.raises(ConfigError, match=r"a checkpoint takes 1\.1 MB, but .*other has .* MB free"):
        saved.prepare_folder(large(1))


def test_training_ends_if_checkpoints_cannot_be_written(tmp_path: Path) -> None:
    saved = CheckpointManager(Full(tmp_path, 500_000), str(tmp_path), LAYOUT)
    with pytest.raises(TrainingError, match="No space left"):
        saved.save(large(1))
    for step in (10, 20):  # a success starts the count again
        saved.save(trained(step))
        saved.save(large(step + 1))
        saved.save(large(step + 2))
    with pytest.raises(TrainingError, match="step-00000023"):
        saved.save(large(23))
    saved.save(trained(30))
    with pytest.raises(TrainingError, match="step-00000031"):
        saved.save_final(large(31))


def test_nothing_is_written_after_losing_the_lock(tmp_path: Path) -> None:
    with Lock(LocalFiles(), str(tmp_path / ".lock"), "it") as lock:
        saved = checkpoints(tmp_path, lock=lock)
        saved.save(trained(10))
        lock.lost = True
        with pytest.raises(TrainingError, match="Another job has taken"):
            saved.save(trained(20))
    assert [name for name in names(tmp_path) if name != ".lock"] == ["step-00000010"]


def test_corrupt_checkpoints_do_not_count_toward_keep_last(tmp_path: Path) -> None:
    """The checkpoint that a run resumed from is kept even if corrupt ones follow it."""
    for step in (40, 45, 50):
        checkpoints(tmp_path, keep_last=3).save(trained(step))
    truncate(tmp_path / "step-00000045" / "state.json")
    truncate(tmp_path / "step-00000050" / "state.safetensors")
    kept, run = checkpoints(tmp_path), make_run()
    assert kept.restore(run)
    kept.prepare_folder(run)
    kept.save(trained(60))
    assert names(tmp_path) == ["step-00000040", "step-00000060"]


def test_fresh_run_ignores_scores_of_an_earlier_run(tmp_path: Path) -> None:
    checkpoints(tmp_path).save(trained(3, val_loss=0.1))
    kept = checkpoints(tmp_path, keep_last=1, keep_best="val_loss")
    kept.prepare_folder(make_run())
    for step, loss in ((10, 0.5), (20, 0.4), (30, 0.6)):
        kept.save(trained(step, val_loss=loss))
    assert names(tmp_path) == ["step-00000020", "step-00000030"]


def test_partly_replaced_checkpoint_is_found(tmp_path: Path) -> None:
    checkpoints(tmp_path).save(trained(120))
    (tmp_path / "step-00000120").rename(tmp_path / ".step-00000120.old-0123abcd")
    run = make_run()
    assert checkpoints(tmp_path).restore(run) is True
    assert run.step == 120
    checkpoints(tmp_path).save(trained(130))
    assert names(tmp_path) == ["step-00000130"]
