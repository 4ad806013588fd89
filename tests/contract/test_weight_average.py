"""The moving average of the weights equals its formula with every strategy that supports it."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import BestModel, Callback, nn
from sparkdl.errors import ConfigError
from sparkdl.lake.run.optimizer_state import OptimizerState
from sparkdl.optim import SGD, Adam
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.tensors import from_safetensors
from sparkdl.strategies import AllReduce, ModelParallel, TreeAggregate
from sparkdl.train.checkpoint.reader import read_latest_checkpoint
from sparkdl.train.sparse import working_set
from sparkdl.train.weight_average import LAG, move_to_average, prepare_average, update_average

pytestmark = pytest.mark.usefixtures("one_core")

TABLE = (13_000, 8)
HEAD = (nn.Dense(6), nn.Tanh(), nn.Dense(3))
PLAIN = nn.Sequential((nn.Embedding(*TABLE), nn.Flatten(), *HEAD))
NORMALIZED = nn.Sequential((nn.Embedding(*TABLE), nn.Flatten(), nn.BatchNorm(), *HEAD))
IDS = np.random.default_rng(0).integers(0, 90, (150, 2))
ROWS = pa.table({"ids": list(IDS.astype(float)), "label": IDS[:, 0] % 3, "valid": np.arange(150) >= 120})
SPEC = sparkdl.DataSpec(("ids",), "label", valid_column="valid")
DECAY = 0.6  # the warm-up ends after 8 of the 18 updates


class Trajectory(Callback):
    """Records the raw weights and the state of their average after every update."""

    def __init__(self):
        self.weights = []
        self.lags = []

    def step_end(self, run, logs):
        self.weights.append(run.params.copy())
        self.lags.append(run.opt_state.get(LAG, run.params).copy())


class StopAtStep(Callback):
    def step_end(self, run, logs):
        if run.step == 8:
            run.stop("test")


def average(weights, decay=DECAY):
    result = 0.0
    for t, w in enumerate(weights, 1):
        d = min(decay, (1 - 1 / t) ** 4)
        result = d * result + (1 - d) * w
    return result


def fit(net=PLAIN, *, training=None, rows=ROWS, spec=SPEC, **options):
    training = {"epochs": 3, "batch_size": 20, "dtype": "float64", "ema_decay": DECAY} | (training or {})
    options = {"optimizer": SGD(0.3), "strategy": TreeAggregate(), "workers": 1} | options
    return sparkdl.fit(rows, net, spec, training=sparkdl.Training(dashboard=False, **training), **options)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_rarely_updated_values_get_the_exact_average(dtype):
    rng = np.random.default_rng(0)
    params = rng.normal(size=40).astype(dtype)
    state = {}
    prepare_average(state, params, 0, DECAY, sparse=True)
    weights = []
    for step in range(300):
        used = np.flatnonzero(rng.random(40) < np.geomspace(1e-3, 1, 40))
        part = {name: vector[used] for name, vector in state.items()}
        values = params[used]
        with update_average(part, values, step, DECAY):
            values += rng.normal(size=len(used))
        params[used] = values
        for name, vector in part.items():
            state[name][used] = vector
        weights.append(params.astype(float))
    move_to_average(state, params, 300, DECAY)
    np.testing.assert_allclose(params, average(weights), rtol=0, atol=100 * np.finfo(dtype).eps)


@pytest.mark.parametrize("decay", [-0.1, 1.0, float("nan")])
def test_invalid_decay_is_rejected(decay):
    with pytest.raises(ValueError, match="ema_decay"):
        sparkdl.Training(ema_decay=decay)


@pytest.mark.long
@pytest.mark.parametrize(
    ("net", "updates", "gathered"),
    [(NORMALIZED, "dense", 1000), (NORMALIZED, "sparse", 1000), (PLAIN, "sparse", 0)],
    ids=["dense", "sparse", "sparse-in-place"],
)
def test_model_is_the_average_of_an_unchanged_trajectory(net, updates, gathered, monkeypatch):
    monkeypatch.setattr(working_set, "MAX_GATHERED", gathered)
    raw, averaged = Trajectory(), Trajectory()
    training = {"embedding_updates": updates}
    fit(net, training=training | {"ema_decay": 0}, optimizer=Adam(0.05), callbacks=[raw])
    model = fit(net, training=training, optimizer=Adam(0.05), callbacks=[averaged])
    np.testing.assert_array_equal(averaged.weights, raw.weights)
    np.testing.assert_allclose(model.params, average(raw.weights), rtol=0, atol=1e-13)
    assert model.history["val_loss"][-1] == pytest.approx(model.evaluate(ROWS.slice(120))["loss"], rel=1e-12)
    if updates == "sparse":  # a step writes only the rows of its 40 lookups, and row 0
        written = np.diff(averaged.lags, axis=0)[:, : np.prod(TABLE)].reshape(-1, *TABLE).any(axis=2)
        assert written.sum(axis=1).max() <= 41


@pytest.mark.long
@pytest.mark.parametrize("updates", ["dense", "sparse"])
def test_updates_without_sample_weight_count_as_steps(updates):
    rows = ROWS.append_column("w", pa.array((np.arange(150) % 40 == 0).astype(float)))
    spec = sparkdl.DataSpec(("ids",), "label", weight="w")
    raw = Trajectory()
    model = fit(rows=rows, spec=spec, training={"embedding_updates": updates}, callbacks=[raw])
    np.testing.assert_allclose(model.params, average(raw.weights), rtol=0, atol=1e-13)


@pytest.mark.long
@pytest.mark.parametrize("strategy", [TreeAggregate(), AllReduce()], ids=["tree", "allreduce"])
def test_best_epoch_has_its_averaged_weights(strategy):
    raw = Trajectory()
    fit(callbacks=[raw])
    model = fit(strategy=strategy, workers=2, callbacks=[BestModel("loss", mode="max")])
    np.testing.assert_allclose(model.params, average(raw.weights[:6]), rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "net", "training"),
    [
        (AllReduce(sync_batch_norm=True), NORMALIZED, {}),
        (AllReduce(sync_batch_norm=True, shard_tables=True), NORMALIZED, {}),
        (AllReduce(), PLAIN, {"virtual_workers": 4}),
        (ModelParallel(pipeline=2, microbatches=1), NORMALIZED, {"embedding_updates": "dense"}),
        (ModelParallel(pipeline=1, tensor=2), PLAIN, {}),
    ],
    ids=["allreduce", "shard-tables", "virtual", "pipeline", "tensor"],
)
def test_two_workers_equal_one(strategy, net, training):
    actual, expected = fit(net, strategy=strategy, workers=2, training=training), fit(net)
    np.testing.assert_allclose(actual.params, expected.params, rtol=0, atol=1e-12)
    np.testing.assert_allclose(actual.history["val_loss"], expected.history["val_loss"], rtol=1e-10)


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "updates"),
    [(TreeAggregate(), "dense"), (TreeAggregate(), "sparse"), (AllReduce(), "sparse")],
    ids=["tree-dense", "tree-sparse", "allreduce-sparse"],
)
def test_resume_is_bitwise_identical(strategy, updates, tmp_path):
    training = {"embedding_updates": updates, "dtype": "float32"}
    options = {"strategy": strategy, "workers": 2, "optimizer": Adam(0.05), "freeze": ["dense_3"]}
    fit(NORMALIZED, training=training | {"epochs": 2}, checkpoints=tmp_path, callbacks=[StopAtStep()], **options)
    assert ("builds_on" in read_latest_checkpoint(LocalFiles(), str(tmp_path)).state) == (updates == "sparse")
    resumed = fit(NORMALIZED, training=training, checkpoints=tmp_path, **options)
    whole = fit(NORMALIZED, training=training, **options)
    assert 0 < resumed.updates < whole.updates
    np.testing.assert_array_equal(resumed.params, whole.params)
    assert resumed.history["val_loss"] == whole.history["val_loss"]
    np.testing.assert_array_equal(
        fit(NORMALIZED, training=training, checkpoints=tmp_path, **options).params, whole.params
    )


@pytest.mark.long
def test_averaging_can_start_and_end_at_a_named_checkpoint(tmp_path):
    raw = Trajectory()
    fit(training={"ema_decay": None}, callbacks=[raw])
    first, second, third = (str(tmp_path / name) for name in "abc")
    fit(training={"ema_decay": None, "epochs": 1}, checkpoints=first)
    with pytest.raises(ConfigError, match=r"training.ema_decay was absent, is 0.6"):
        fit(checkpoints=first)
    model = fit(training={"epochs": 2}, checkpoints=sparkdl.CheckpointPlan(second, resume=first))
    np.testing.assert_allclose(model.params, average([raw.weights[5]] * 6 + raw.weights[6:12]), rtol=0, atol=1e-13)
    model = fit(training={"ema_decay": None}, checkpoints=sparkdl.CheckpointPlan(third, resume=second))
    np.testing.assert_array_equal(model.params, raw.weights[-1])
    for folder in (first, third):
        assert read_latest_checkpoint(LocalFiles(), folder).tensors.keys() == {"params", "metrics", "opt/t"}


@pytest.mark.long
def test_retraining_keeps_the_optimizer_state_and_restarts_the_average():
    first = OptimizerState()
    fit(optimizer=Adam(0.05), callbacks=[first], on_start=first.set_layout)
    stored = from_safetensors(first.to_bytes())
    assert {name.partition("/")[0] for name in stored} == {"m", "v", "t"}
    second, raw = OptimizerState(stored), Trajectory()
    model = fit(optimizer=Adam(0.05), callbacks=[second, raw], on_start=second.set_layout)
    assert from_safetensors(second.to_bytes())["t"].tolist() == [36]
    np.testing.assert_allclose(model.params, average(raw.weights), rtol=0, atol=1e-13)
