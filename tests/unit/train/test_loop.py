"""The training loop, run on threads without a JVM."""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import Callback, CheckpointPlan, DataSpec, TrainedModel, Training, fit, nn
from sparkdl.cli import job
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, DataError, Interrupted, TrainingError
from sparkdl.optim import SGD, Adam, Clip, OnPlateau, StepDecay
from sparkdl.strategies.tree_aggregate import choose_tree_depth
from sparkdl.train import TimeBudget, TrainState
from tests.support.reference import blobs, mlp, steps

SPEC = DataSpec(features=("features",), label="label")
VALID = DataSpec(features=("features",), label="label", valid_fraction=0.25)


def train(table: pa.Table, spec: DataSpec = SPEC, **settings: Any) -> TrainedModel:
    training = Training(**{"epochs": 2, "batch_size": 16} | settings.pop("training", {}))
    return fit(table, settings.pop("net", mlp()), spec, training=training, workers=2, **settings)


class Watch(Callback):
    """Records the hook calls that it receives."""

    def __init__(self) -> None:
        self.steps: list[dict[str, float]] = []
        self.params: list[nn.Array] = []

    def step_end(self, run: TrainState, logs: Any) -> None:
        self.steps.append(dict(logs))
        self.params.append(run.params.copy())


def make_overflowing_rows() -> pa.Table:
    """Rows of which the last batch overflows float32."""
    table = blobs(48)
    x = np.array(table["features"].to_pylist())
    x[::3] *= 1e30
    return table.set_column(0, "features", [list(x)])


def test_nonfinite_gradient_error_names_the_step() -> None:
    net = nn.Sequential((nn.Dense(4), nn.Dense(3)))
    with pytest.raises(TrainingError, match=r"step \d+ \(epoch 1\).*on_nonfinite"):
        fit(
            make_overflowing_rows(),
            net,
            SPEC,
            loss=nn.SoftmaxCrossEntropy(),
            optimizer=SGD(1e9),
            training=Training(batch_size=8),
        )


def test_failure_calls_on_failure_instead_of_end() -> None:
    events: list[str] = []

    class Listener(Callback):
        def on_failure(self, run: TrainState, error: BaseException) -> None:
            events.append(f"{type(error).__name__} after step {run.step}")
            raise RuntimeError("the tracker is gone")  # which must not hide the error

        def end(self, run: TrainState) -> None:
            events.append("end")

    callbacks, net = [Listener(), Listener()], nn.Sequential((nn.Dense(4), nn.Dense(3)))
    with pytest.raises(TrainingError, match="on_nonfinite"):
        fit(
            make_overflowing_rows(), net, SPEC, optimizer=SGD(1e9), training=Training(batch_size=8), callbacks=callbacks
        )
    assert len(events) == 2
    assert events[0] == events[1]
    assert events[0].startswith("TrainingError after step")


def test_skipped_nonfinite_update_leaves_weights_unchanged() -> None:
    watch, table = Watch(), blobs(32)
    x = np.array(table["features"].to_pylist())
    x[0, 0] = np.inf
    spec = DataSpec(features=("features",), label="label", handle_invalid="keep")
    broken = table.set_column(0, "features", [list(x)])
    training = {"epochs": 1, "batch_size": 8, "on_nonfinite": "skip"}
    model = train(broken, spec, callbacks=[watch], optimizer=SGD(0.1), training=training)
    assert np.isfinite(model.params).all()
    same = [np.array_equal(a, b) for a, b in zip(watch.params, watch.params[1:], strict=False)]
    norms = [s["grad_norm"] for s in watch.steps]
    assert sum(not np.isfinite(n) for n in norms) == 1
    assert [not np.isfinite(n) for n in norms[1:]] == same


def test_clipping_bounds_the_step() -> None:
    watch = Watch()
    train(blobs(64), callbacks=[watch], optimizer=SGD(1.0), training={"clip": Clip(norm=0.01)})
    moves = [np.linalg.norm(b - a) for a, b in zip(watch.params, watch.params[1:], strict=False)]
    assert max(moves) <= 0.01 * (1 + 1e-5)
    assert max(s["grad_norm"] for s in watch.steps) > 0.01


def test_zero_weight_minibatch_leaves_weights_unchanged() -> None:
    """Only one of twenty single-row minibatches has a nonzero weight, so only one update has an effect."""
    table = blobs(20).append_column("weight", pa.array(np.eye(20)[7]))
    spec = DataSpec(features=("features",), label="label", weight="weight")
    watch = Watch()
    train(table, spec, callbacks=[watch], optimizer=SGD(0.1), training={"epochs": 1, "batch_size": 1})
    assert len(watch.params) == 20
    assert sum(not np.array_equal(a, b) for a, b in pairwise(watch.params)) <= 1
    assert np.isfinite(watch.params[-1]).all()


def test_history_has_training_and_validation_metrics() -> None:
    model = train(blobs(80), VALID, training={"epochs": 4, "validate_every": 2})
    assert model.history["epoch"] == [1, 2, 3, 4]
    assert [np.isnan(v) for v in model.history["val_loss"]] == [True, False, True, False]
    assert {"loss", "accuracy", "val_accuracy", "lr", "seconds", "samples_per_s"} <= set(model.history.names)
    assert model.history["step"][-1] == 4 * steps(model.data.train_rows, 16)


def test_epoch_schedule_follows_steps_per_epoch() -> None:
    model = train(
        blobs(80), optimizer=SGD(1.0), schedule=StepDecay(every=1, gamma=0.5), training={"steps_per_epoch": 2}
    )
    assert model.history["step"] == [2, 4]
    assert model.history["lr"] == [1.0, 0.5]


def test_scale_lr_multiplies_by_worker_count() -> None:
    watch = Watch()
    train(blobs(40), optimizer=SGD(0.1), scale_lr=True, callbacks=[watch])
    assert watch.steps[0]["lr"] == pytest.approx(0.2)


def test_schedule_with_unknown_monitor_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"schedule\.monitor.*'val_loss'\. Available"):
        train(blobs(40), schedule=OnPlateau())


def test_training_starts_from_saved_weights(tmp_path: Path) -> None:
    first = train(blobs(40))
    first.save(str(tmp_path / "model"))
    watch = Watch()
    train(blobs(40), weights=str(tmp_path / "model"), optimizer=SGD(1e-30), callbacks=[watch])
    assert np.array_equal(watch.params[0], first.params)
    with pytest.raises(sparkdl.errors.ModelFormatError, match="dense_0/W"):
        train(blobs(40), net=mlp(9), weights=str(tmp_path / "model"))


def test_a_time_budget_stops_within_an_epoch() -> None:
    model = train(blobs(80), callbacks=[TimeBudget(1e-9)])
    assert "time budget" in str(model.stop_reason)
    assert len(model.history) == 0


def test_resume_after_ctrl_c_is_bitwise_identical(tmp_path: Path) -> None:
    class Press(Callback):
        def step_end(self, run: TrainState, logs: Any) -> None:
            if run.step == 3:
                os.kill(os.getpid(), signal.SIGINT)

    plan, table = CheckpointPlan(str(tmp_path)), blobs(80)
    before = signal.getsignal(signal.SIGINT)
    with pytest.raises(Interrupted, match=r"3 updates.* checkpoint in ") as caught:
        train(table, optimizer=Adam(0.01), checkpoints=plan, callbacks=[Press()])
    assert caught.value.result.stop_reason == "interrupted"
    assert signal.getsignal(signal.SIGINT) is before
    resumed = train(table, optimizer=Adam(0.01), checkpoints=plan)
    assert np.array_equal(resumed.params, train(table, optimizer=Adam(0.01)).params)


def test_sigterm_is_propagated_after_the_checkpoint(tmp_path: Path) -> None:
    """A custom handler keeps the signal from terminating the test process."""

    class Ask(Callback):
        def step_end(self, run: TrainState, logs: Any) -> None:
            if run.step == 3:
                os.kill(os.getpid(), signal.SIGTERM)

    events: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda *_: events.append(len(list(tmp_path.glob("step-*")))))
    try:
        with pytest.raises(Interrupted):
            train(blobs(80), checkpoints=CheckpointPlan(str(tmp_path)), callbacks=[Ask()])
        stopped = train(blobs(80), callbacks=[Ask()], on_interrupt="return")
    finally:
        signal.signal(signal.SIGTERM, before)
    assert events == [1]
    assert (stopped.stop_reason, stopped.updates) == ("interrupted", 3)


@dataclass(frozen=True)
class SendsSigint(nn.Layer):
    """Identity layer that simulates Ctrl-C."""

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        return in_shape

    def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
        if ctx.train and len(x) > 4:  # not while `fit` probes the network
            os.kill(os.getpid(), signal.SIGINT)
        return x, None

    def backward(self, p: Any, cache: Any, dy: nn.Array, g: Any, ctx: nn.Ctx) -> nn.Array:
        return dy


def pressing(classes: int) -> nn.Layer:
    return nn.Sequential((SendsSigint(), nn.Dense(classes)))


def test_interrupted_job_keeps_checkpoint_and_previous_model(tmp_path: Path) -> None:
    pq.write_table(blobs(40), tmp_path / "rows.parquet")
    (tmp_path / "model").mkdir()
    rows = str(tmp_path / "rows.parquet")
    config = from_dict(
        {
            "data": {"train": rows, "test": rows, "features": ["features"], "label": "label"},
            "model": {"function": f"{__name__}:pressing"},
            "training": {"epochs": 5, "backend": "threads", "workers": 1},
            "checkpoint": {"folder": str(tmp_path / "checkpoints")},
            "output": {"model": str(tmp_path / "model"), "overwrite": True},
        },
        allow_code=[__name__],
    )
    outcome = job.train(config, None)
    assert outcome.model.stop_reason == "interrupted"
    assert list((tmp_path / "model").iterdir()) == []
    assert not (tmp_path / "metrics.json").exists()
    assert len(list((tmp_path / "checkpoints").glob("step-*"))) == 1
    assert f"checkpoints: {tmp_path}/checkpoints" in outcome.report()


def test_missing_test_data_fails_before_training(tmp_path: Path) -> None:
    pq.write_table(blobs(40), tmp_path / "rows.parquet")
    data = {"train": str(tmp_path / "rows.parquet"), "test": str(tmp_path / "none")}
    table = {"data": data | {"features": ["features"], "label": "label"}, "model": {"name": "mlp"}}
    config = from_dict(table | {"training": {"backend": "threads"}})
    with pytest.raises(DataError, match=r"none does not exist. Check the data path"):
        job.train(config, None, on_start=lambda task: pytest.fail("training has begun"))


def test_fit_outside_main_thread_installs_no_signal_handler() -> None:
    results: list[Any] = []
    thread = threading.Thread(target=lambda: results.append(train(blobs(40))))
    thread.start()
    thread.join()
    assert len(results[0].history) == 2


def test_profile_reports_phases_and_layers() -> None:
    model = train(blobs(40), training={"profile": True})
    assert model.profile is not None
    table = model.profile.format_report()
    assert all(name in table for name in ("data", "compute", "update", "dense_0", "dense_2"))


def test_wrong_output_size_is_rejected() -> None:
    with pytest.raises(ConfigError, match="K = 3, the number of classes"):
        train(blobs(40), net=mlp(classes=4))


@pytest.mark.parametrize("bad", [{"epochs": 0}, {"batch_size": 2.5}, {"seed": -1}, {"dtype": "float16"}])
def test_invalid_training_option_is_named(bad: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(bad))):
        Training(**bad)


@pytest.mark.parametrize(
    ("parts", "mib", "limit_mib", "depth"),
    [
        (1, 100, 1024, 1),
        (2, 10, 1024, 1),
        (16, 0.1, 1024, 1),  # small vectors: another stage costs more than it saves
        (64, 10, 1024, 3),  # 3 levels of 4 vectors, 1.2 s; 2 of 8 take 1.5 s, 64 one after the other 5.6 s
        (8, 100, 250, 3),  # only two vectors at a time fit
    ],
)
def test_tree_depth_minimizes_time_within_the_result_limit(parts: int, mib: float, limit_mib: int, depth: int) -> None:
    assert choose_tree_depth(parts, int(mib * 2**20), limit_mib * 2**20) == depth


def test_vector_above_the_driver_result_limit_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"2 vectors of 600\.0 MiB exceed its 1,024 MiB"):
        choose_tree_depth(8, 600 << 20, 1 << 30)
