"""Incremental snapshots and checkpoints store only changed embedding rows and restore the full state."""

from __future__ import annotations

import errno
import json
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, CheckpointPlan, DataSpec, Training
from sparkdl.distributed.protocol.messages import MessageKind
from sparkdl.distributed.worker.link import DriverConnection
from sparkdl.errors import ModelFormatError
from sparkdl.nn import BatchNorm, Ctx, Dense, Embedding, Flatten, Layout, Sequential
from sparkdl.nn.initializers import Zeros
from sparkdl.nn.layer import ParamSpec
from sparkdl.optim import Adam
from sparkdl.optim.outer import SlowMo
from sparkdl.storage.files import LocalFiles
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging, ParameterServer, Strategy, TreeAggregate
from sparkdl.train import TrainState
from sparkdl.train.checkpoint import reader as checkpoint_files
from sparkdl.train.checkpoint.reader import read_latest_checkpoint
from sparkdl.train.checkpoint.writer import CheckpointManager
from sparkdl.train.sparse import dirty_rows as changed_rows
from sparkdl.train.sparse import embedding_tables as tables
from sparkdl.train.sparse.dirty_rows import DirtyRowTracker
from sparkdl.train.sparse.embedding_tables import SparseEmbeddingGroup, SparseEmbeddings
from tests.support.callbacks import Does
from tests.support.case_groups import within

pytestmark = pytest.mark.usefixtures("one_core")

SHAPES = {"a/W": (2, 3), "ids/E": (900, 3), "b/W": (4,), "words/E": (500, 1), "words/b": (500,)}
LAYOUT = Layout({n: ParamSpec(s, Zeros()) for n, s in SHAPES.items()} | {"mean": ParamSpec((5,), Zeros(), False)})
TABLES = SparseEmbeddings(
    (SparseEmbeddingGroup(("ids/E",), (0,), 900), SparseEmbeddingGroup(("words/E", "words/b"), (1,), 500))
)


def begun() -> TrainState:
    """Create a training state that tracks changed embedding rows."""
    run, rng = TrainState(rng_vector(0, LAYOUT.size)), np.random.default_rng(1)
    run.opt_state = {"m": rng_vector(1, LAYOUT.num_trainable), "t": np.zeros(1, np.int64)}
    run.strategy_state = {"shared": rng_vector(2, LAYOUT.size), "own/m": rng.normal(size=(2, LAYOUT.num_trainable))}
    run.epoch_metrics = np.zeros(2)
    run.marks = DirtyRowTracker(LAYOUT, TABLES)
    return run


def rng_vector(seed: int, size: int) -> Any:
    return np.random.default_rng(seed).normal(size=size).astype(np.float32)


def advance(run: TrainState, steps: int, rng: np.random.Generator, count: int = 3) -> None:
    """Modify some embedding rows and all dense entries of every array."""
    for _ in range(steps):
        rows = np.unique(rng.integers(0, 1400, count))
        words = rows[rows >= 900] - 900
        at = {"ids/E": rows[rows < 900], "words/E": words, "words/b": words}
        for vector in (run.params, run.opt_state["m"], run.strategy_state["shared"], *run.strategy_state["own/m"]):
            for s in LAYOUT.segments:
                if s.stop <= len(vector):
                    vector[s.start : s.stop].reshape(s.shape)[at.get(s.name, slice(None))] += 1
        run.opt_state["t"] += 1
        run.step, run.step_in_epoch = run.step + 1, run.step_in_epoch + 1
        run.mark_rows_changed(rows)


def contents(run: TrainState) -> dict[str, bytes]:
    return {name: a.tobytes() for name, a in run.snapshot().arrays.items()}


def kept(folder: Path, files: LocalFiles | None = None, **options: Any) -> CheckpointManager:
    return CheckpointManager(files or LocalFiles(), str(folder), LAYOUT, **options)


def state_of(path: Path) -> Any:
    return json.loads((path / "state.json").read_text())


def restored(folder: Path) -> TrainState:
    run = begun()
    assert kept(folder).restore(run)
    return run


def test_incremental_checkpoint_restores_the_full_state(tmp_path: Path) -> None:
    run, saved, rng = begun(), kept(tmp_path, keep_last=99), np.random.default_rng(0)
    found, bases = dict[int, dict[str, bytes]](), dict[int, str | None]()
    for _ in range(12):
        advance(run, 2, rng, count=14)
        saved.save(run)
        found[run.step] = contents(run)
        assert contents(restored(tmp_path)) == found[run.step]
        state = state_of(tmp_path / f"step-{run.step:08d}")
        bases[run.step] = state.get("builds_on", {}).get("name")
        assert state["format_version"] == (1 if bases[run.step] is None else 2)
    whole = [step for step, base in bases.items() if base is None]
    assert 2 <= len(whole) <= 4  # periodic full checkpoints
    assert all(base == f"step-{max(w for w in whole if w <= step):08d}" for step, base in bases.items() if base)
    sizes = {step: (tmp_path / f"step-{step:08d}" / "state.safetensors").stat().st_size for step in found}
    assert sizes[4] < sizes[6] < sizes[2] / 4


def test_unknown_dirty_rows_force_a_full_checkpoint(tmp_path: Path) -> None:
    run, saved, rng = begun(), kept(tmp_path, keep_last=9), np.random.default_rng(0)
    for rows in ((), None, ()):
        advance(run, 1, rng)
        if rows is None:
            run.params += 1
            run.mark_rows_changed(None)
        saved.save(run)
        assert contents(restored(tmp_path)) == contents(run)
    assert ["builds_on" in state_of(tmp_path / f"step-{step:08d}") for step in (1, 2, 3)] == [False, False, True]


def test_best_weights_are_written_when_they_have_changed(tmp_path: Path) -> None:
    run, saved, rng = begun(), kept(tmp_path, keep_last=9), np.random.default_rng(0)
    sizes = []
    for step in range(1, 7):
        advance(run, 1, rng)
        run.callback_state = {"BestModel": {"value": 1.0, "params": rng_vector(step // 5, LAYOUT.size)}}
        saved.save(run)
        sizes.append((tmp_path / f"step-{step:08d}" / "state.safetensors").stat().st_size)
        best = restored(tmp_path).callback_state["BestModel"]["params"]
        assert best.tobytes() == rng_vector(step // 5, LAYOUT.size).tobytes()
    assert max(sizes[1:4]) < LAYOUT.size * 4 < sizes[4]


@pytest.mark.parametrize("damage", ["flipped", "gone"])
@pytest.mark.quick_sample
def test_corrupt_base_falls_back_to_the_previous_full_checkpoint(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, damage: str
) -> None:
    """keep_last = 2 always retains two full checkpoints."""
    run, saved, rng, found = begun(), kept(tmp_path, keep_last=2), np.random.default_rng(0), {}
    whole: list[int] = []
    while len(whole) < 3 or whole[-1] > run.step - 3:
        advance(run, 1, rng, count=20)
        saved.save(run)
        found[run.step] = contents(run)
        whole += [run.step] if "builds_on" not in state_of(tmp_path / f"step-{run.step:08d}") else []
    there = sorted(int(path.name.removeprefix("step-")) for path in tmp_path.iterdir())
    assert there == [*whole[-2:], run.step - 1, run.step]
    file = tmp_path / f"step-{whole[-1]:08d}" / "state.safetensors"
    if damage == "gone":
        file.unlink()
    else:
        file.write_bytes(file.read_bytes()[:-1] + b"?")
    back = restored(tmp_path)
    assert (back.step, contents(back)) == (whole[-2], found[whole[-2]])
    assert f"step-{run.step:08d} is damaged (the incremental checkpoint builds on" in caplog.text
    assert f"step-{whole[-1]:08d}, which cannot be used: " in caplog.text


def test_older_release_rejects_incremental_checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run, saved = begun(), kept(tmp_path)
    monkeypatch.setattr(checkpoint_files, "FORMAT_VERSION", 1)
    saved.save(run)
    assert restored(tmp_path).step == 0
    advance(run, 1, np.random.default_rng(0))
    saved.save(run)
    with pytest.raises(ModelFormatError, match=r"has format version 2, .* Upgrade sparkdl"):
        restored(tmp_path)


class Disk(LocalFiles):
    """A file system with limited capacity and injectable I/O errors."""

    def __init__(self, folder: Path, capacity: int) -> None:
        self.folder, self.capacity, self.broken = folder, capacity, False

    def room(self, path: str) -> int:
        return self.capacity - sum(p.stat().st_size for p in self.folder.rglob("*") if p.is_file())

    def write_bytes(self, path: str, data: bytes) -> None:
        if self.broken:
            raise OSError(errno.EIO, "Input/output error", path)
        if len(data) > self.room(path):
            raise OSError(errno.ENOSPC, "No space left on device", path)
        super().write_bytes(path, data)


@within("seed", range(4))
@pytest.mark.long
def test_no_full_disk_leaves_a_checkpoint_without_its_base(tmp_path: Path, seed: int) -> None:
    """Under random stops and disk failures, the latest and all retained checkpoints stay readable."""
    rng, folder = np.random.default_rng(seed), tmp_path / str(seed)
    folder.mkdir()
    disk = Disk(folder, int(rng.uniform(1.2, 4.5) * 105_000) + 64_000)
    options: dict[str, Any] = {"keep_last": int(rng.integers(1, 4)), "keep_best": rng.choice([None, "val_loss"])}
    run, saved, found = begun(), kept(folder, disk, **options), dict[int, dict[str, bytes]]()
    readable = False
    for _ in range(25):
        advance(run, 1, rng, int(rng.choice([2, 30])))
        if rng.random() < 0.2:
            run.epoch, run.step_in_epoch = run.epoch + 1, 0
            run.history.append({"epoch": run.epoch, "val_loss": float(rng.random())})
        disk.broken = rng.random() < 0.1
        saved.save(run)
        found[run.step] = contents(run)
        newest = read_latest_checkpoint(LocalFiles(), str(folder))
        assert newest is not None or not readable
        readable = newest is not None
        if rng.random() < 0.1 and newest is not None:  # the job is killed and a new one resumes
            run, saved = begun(), kept(folder, disk, **options)
            saved.restore(run)
            assert contents(run) == found[run.step]
    names = checkpoint_files.list_checkpoint_names(LocalFiles(), str(folder))
    for name in names:  # each can be read
        assert read_latest_checkpoint(LocalFiles(), str(folder)) is not None
        tensors = checkpoint_files._read_checkpoint(LocalFiles(), str(folder / name)).tensors
        own = {key: a.tobytes() for key, a in tensors.items()}
        assert own == found[checkpoint_files.parse_step(name)]


class Stops(Callback):
    """Ends a fit after some step."""

    def __init__(self, step: int) -> None:
        self.step = step

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        if run.step >= self.step:
            run.stop("enough")


@pytest.fixture
def small_tables_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "LEAST", 1000)


NET = (Embedding(3000, 4), Flatten(), BatchNorm(), Dense(2))


def fit(strategy: Strategy, layers: Any = NET, data: Any = None, **more: Any) -> Any:
    """3 epochs of 20 updates."""
    rng = np.random.default_rng(0)
    rows = pa.table({"ids": list(rng.integers(0, 3000, (400, 2))), "y": rng.integers(0, 2, 400)})
    training = Training(epochs=3, batch_size=20, dashboard=False)
    settings = {"optimizer": Adam(0.01), "workers": 2, "training": training, "strategy": strategy} | more
    return sparkdl.fit(rows if data is None else data(rows), Sequential(layers), DataSpec(("ids",), "y"), **settings)


@pytest.mark.long
@pytest.mark.usefixtures("small_tables_are_large")
@pytest.mark.parametrize(
    ("strategy", "says"),
    [
        (TreeAggregate(), True),
        (AllReduce(), True),
        (AllReduce(shard_tables=True), False),
        (Gossip(), True),
        (ModelAveraging(3), True),
        (ModelAveraging(7, SlowMo(), optimizer_state="average"), True),
        (ModelAveraging(4, optimizer_state="reset", start_step=5), True),
        (ModelAveraging(4, optimizer_state="reset", through="driver"), True),
        (ParameterServer("bsp", servers=2), True),
        (ParameterServer("bsp", update_on="workers", window=2), True),
        (ParameterServer("bsp", servers=1, dedicated=True, group=2), True),
    ],
    ids=[
        "tree",
        "allreduce",
        "sharded",
        "gossip",
        "averaging",
        "slowmo",
        "post-local",
        "driver",
        "servers",
        "downpour",
        "groups",
    ],
)
def test_resume_from_incremental_checkpoint_is_bitwise_identical(
    strategy: Strategy, says: bool, tmp_path: Path
) -> None:
    """`says` is True if the strategy reports its changed rows."""
    plan = CheckpointPlan(str(tmp_path), every_steps=4, keep_last=99)
    fit(strategy, checkpoints=plan, callbacks=[Stops(30)])
    there = sorted(tmp_path.glob("step-*"))
    partial = [path for path in there if "builds_on" in state_of(path)]
    assert bool(partial) == says
    for path in there[there.index(partial[-1]) + 1 :] if partial else ():  # as if the job had been killed before
        shutil.rmtree(path)
    assert np.array_equal(fit(strategy, checkpoints=plan).params, fit(strategy).params)


@pytest.mark.usefixtures("small_tables_are_large")
@pytest.mark.parametrize(
    "strategy",
    [AllReduce(), ModelAveraging(7), ParameterServer("bsp", servers=2)],
    ids=["allreduce", "averaging", "servers"],
)
@pytest.mark.long
def test_workers_report_only_modified_rows(
    strategy: Strategy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Each launch starts with a full snapshot, and recovery gives the same result as with full snapshots.

    With 60 updates, the fit ends in the middle of a round of 7.
    """
    sent, send, count = list[int](), DriverConnection.send, [0]

    def noted(self: DriverConnection, kind: MessageKind, data: Any = None, arrays: Any = None) -> None:
        if kind in (MessageKind.STATE, MessageKind.EPOCH):
            sent.append(sum(a.nbytes for a in arrays.values()))
        send(self, kind, data or {}, arrays or {})

    def fall(ctx: Ctx) -> None:
        count[0] += ctx.train
        if count[0] == 70:
            raise OSError("disk")

    monkeypatch.setattr(DriverConnection, "send", noted)
    plan = CheckpointPlan(str(tmp_path), every_steps=4)
    found = fit(strategy, (*NET, Does(fall)), checkpoints=plan)
    sizes = [*sent]
    # The survivor is at step 34, or at 33 if the failure also aborted the step before.
    source = "the surviving workers' state, epoch 1, step 3[34]" if strategy == AllReduce() else "epoch 1, step 32"
    assert re.search(f"failed: OSError: disk; resuming from {source}", caplog.text)
    monkeypatch.setattr(changed_rows, "MAX_DIRTY_FRACTION", -1)
    assert found.params.tobytes() == fit(strategy, (*NET, Does())).params.tobytes()
    assert [i for i, size in enumerate(sizes) if size > 0.9 * max(sizes)] == [0, 8]  # after steps 4 and 36
    assert np.median(sizes) < max(sizes) / 4
