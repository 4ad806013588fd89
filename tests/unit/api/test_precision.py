"""Fits and predictions with `training.precision = "bfloat16"`."""

import functools

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn, optim
from sparkdl.compiled import kernel_status, use_compiled_kernels
from sparkdl.errors import ConfigError
from sparkdl.fitting.plan import precision as choice
from sparkdl.fitting.run import execution
from sparkdl.ops.matmul import matmul
from sparkdl.strategies import AllReduce, ModelParallel, TreeAggregate
from tests.support.amx import use_amx

pytestmark = pytest.mark.usefixtures("one_core")

X = np.random.default_rng(0).standard_normal((64, 64), np.float32)
ROWS = pa.table({"x": list(X), "y": (X[:, :8].sum(axis=1) > 0).astype(int)})
DENSE = nn.Sequential([nn.Dense(48), nn.ReLU(), nn.Dense(2)])
NETWORKS = {
    "dense": DENSE,
    "convolution": nn.Sequential([nn.Reshape((2, 2, 16)), nn.Conv2D(32, 1), nn.ReLU(), nn.Flatten(), nn.Dense(2)]),
    "lstm": nn.Sequential([nn.Reshape((4, 16)), nn.LSTM(130), nn.Dense(2)]),
    "transformer": nn.Sequential([nn.Reshape((4, 16)), nn.TransformerBlock(2, 32), nn.Flatten(), nn.Dense(2)]),
}


def fit(net=DENSE, precision="bfloat16", training=None, **options):
    training = {"epochs": 2, "precision": precision, **(training or {})}
    options = {"workers": 1, "optimizer": optim.SGD(0.05), "schedule": optim.ConstantRate(), **options}
    return sparkdl.fit(ROWS, net, sparkdl.DataSpec(("x",), "y"), training=training, **options)


@functools.cache
def fit_once(precision, workers=1):
    return fit(precision=precision, workers=workers)


def assert_rounded(actual, exact):
    assert 1e-6 < np.linalg.norm(actual - exact) / np.linalg.norm(exact) < 2e-2


@pytest.mark.parametrize("name", NETWORKS)
@pytest.mark.quick_sample
def test_float32_weights_follow_those_of_a_fit_in_float32(name):
    model = fit(NETWORKS[name])
    assert model.params.dtype == np.float32
    assert (model.params.view(np.uint32) & 0xFFFF).astype(bool).mean() > 0.9
    assert_rounded(model.params, fit(NETWORKS[name], "float32").params)


@pytest.mark.parametrize("strategy", [AllReduce(), TreeAggregate(), ModelParallel()], ids=lambda s: type(s).__name__)
@pytest.mark.quick_sample
def test_strategies_round_and_say_if_a_rank_emulates(strategy, caplog):
    exact = fit(precision="float32", strategy=strategy, workers=2)
    assert "bfloat16" not in caplog.text
    assert_rounded(fit(strategy=strategy, workers=2).params, exact.params)
    assert caplog.text.count("emulates bfloat16") == (not kernel_status().has_bfloat16)


@pytest.mark.parametrize("name", ["dense", "convolution"])
@pytest.mark.quick_sample
def test_virtual_workers_stay_bitwise(name):
    one, three = (fit(NETWORKS[name], training={"virtual_workers": 4}, workers=n) for n in (1, 3))
    np.testing.assert_array_equal(one.params, three.params)
    assert_rounded(one.params, fit(NETWORKS[name], "float32", {"virtual_workers": 4}).params)


@pytest.mark.parametrize("virtual_workers", [None, 2])
def test_the_loss_is_not_rounded(virtual_workers):
    factor = np.full((1, 1), 1.001, np.float32)
    products = set()

    class Probe(nn.SoftmaxCrossEntropy):
        def __call__(self, *args):
            products.add(matmul(factor, np.ones_like(factor)).item())
            return super().__call__(*args)

    fit(loss=Probe(), training={"epochs": 1, "virtual_workers": virtual_workers})
    assert products == {factor.item()}


def test_a_resumed_fit_is_bitwise_and_keeps_its_precision(tmp_path):
    fit(training={"epochs": 1}, checkpoints=tmp_path)
    with pytest.raises(ConfigError, match=r"training\.precision"):
        fit(precision="float32", checkpoints=tmp_path)
    np.testing.assert_array_equal(fit(checkpoints=tmp_path).params, fit_once("bfloat16").params)


def test_a_model_scores_in_its_precision_until_that_is_changed(tmp_path):
    model = fit_once("bfloat16")
    model.save(tmp_path / "model")
    predictions = sparkdl.load(tmp_path / "model").predict(X)
    np.testing.assert_array_equal(predictions, model.predict(X))
    np.testing.assert_allclose(model.predict(X[3:4]), predictions[3:4], rtol=1e-5)
    assert_rounded(predictions, model.with_precision("float32").predict(X))
    assert_rounded(model.embed(X), model.with_precision("float32").embed(X))
    assert fit(precision="float32", weights=str(tmp_path / "model")).model.precision == "float32"


def test_bagged_and_quantized_models_keep_the_precision():
    table = pa.table({"a": X[:, 0], "b": X[:, 1], "y": ROWS["y"]})
    network = {"name": "tabular", "bags": 2}
    training = {"epochs": 1, "precision": "bfloat16"}
    model = sparkdl.fit(table, network, sparkdl.DataSpec(("a", "b"), "y"), training=training, workers=1)
    assert model.model.precision == model.quantized().model.precision == "bfloat16"


def test_float64_and_unknown_precisions_are_refused():
    with pytest.raises(ValueError, match='needs the dtype "float32"'):
        sparkdl.Training(dtype="float64", precision="bfloat16")
    model = fit(precision="float32", training={"dtype": "float64", "epochs": 1})
    with pytest.raises(ValueError, match="needs float32 weights"):
        model.with_precision("bfloat16")
    with pytest.raises(ValueError, match="bfloat16"):
        model.with_precision("bf16")


@pytest.fixture
def speedups(monkeypatch):
    """Each worker's speedup in bfloat16. The gradients run, but no test depends on their time."""
    by_worker = [2.0, 2.0]
    measure = choice._time_gradients
    monkeypatch.setattr(execution, "MIN_TIMED_FIT", 0)
    monkeypatch.setattr(choice, "_has_bfloat16", lambda handle: by_worker[handle.part] > 0)
    monkeypatch.setattr(
        choice, "_time_gradients", lambda task, handle: measure(task, handle) and by_worker[handle.part]
    )
    return by_worker


@pytest.mark.parametrize(("slowest", "expected"), [(1.5, "bfloat16"), (0.75, "float32"), (0, "float32")])
@pytest.mark.quick_sample
def test_auto_takes_bfloat16_only_if_every_worker_gains(slowest, expected, speedups):
    speedups[1] = slowest
    model = fit(precision="auto", workers=2)
    np.testing.assert_array_equal(model.params, fit_once(expected, workers=2).params)
    assert model.model.precision == "auto"
    assert model.settings["training.precision"].value == expected


def test_a_fit_too_short_to_repay_the_timing_stays_in_float32(monkeypatch):
    monkeypatch.setattr(choice, "measure_speedup", None)
    assert fit(precision="auto").settings["training.precision"].value == "float32"


def test_a_resumed_fit_keeps_the_choice_of_auto(speedups, tmp_path):
    for epochs in (1, 2):
        fit(precision="auto", training={"epochs": epochs}, checkpoints=tmp_path)
        speedups[0] = 0
    resumed = fit(precision="auto", training={"epochs": 3}, checkpoints=tmp_path)
    np.testing.assert_array_equal(resumed.params, fit(training={"epochs": 3}).params)


def test_all_bags_take_the_choice_of_auto(speedups):
    table = pa.table({"a": X[:, 0], "b": X[:, 1], "y": ROWS["y"]})
    arguments = table, {"name": "tabular", "bags": 2}, sparkdl.DataSpec(("a", "b"), "y")
    auto, fixed = (sparkdl.fit(*arguments, training={"epochs": 1, "precision": p}) for p in ("auto", "bfloat16"))
    np.testing.assert_array_equal(auto.params, fixed.params)
    assert auto.model.precision == "auto"


def test_a_model_of_auto_scores_in_bfloat16_only_with_amx(speedups, tmp_path):
    fit(precision="auto").save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    exact = model.with_precision("float32").predict(X)
    with use_amx("0"):
        np.testing.assert_array_equal(model.predict(X), exact)
    with use_compiled_kernels(True), use_amx("emulate"):
        assert_rounded(model.predict(X), exact)


def test_only_a_long_fit_that_would_gain_says_so(speedups, caplog, monkeypatch):
    exact = fit_once("float32")
    monkeypatch.setattr(execution, "LONG_FIT_S", 0)
    speedups[0] = 1.2
    fit(precision="float32")
    assert '"auto"' not in caplog.text
    speedups[0] = 2.5
    fit(precision="float32", training={"int8": True, "epochs": 1})
    assert '"auto"' not in caplog.text
    np.testing.assert_array_equal(fit(precision="float32").params, exact.params)
    assert '"auto", the workers would compute gradients 2.5 times' in caplog.text


def test_a_failed_timing_does_not_end_a_fit_in_float32(monkeypatch):
    monkeypatch.setattr(execution, "LONG_FIT_S", 0)
    monkeypatch.setattr(choice, "_has_bfloat16", lambda handle: np.empty(1 << 50))
    assert fit(precision="float32").updates


def test_a_divided_model_is_never_sent_whole_to_be_timed(monkeypatch):
    monkeypatch.setattr(choice, "measure_speedup", None)
    monkeypatch.setattr(execution, "MIN_TIMED_FIT", 0)
    assert fit(precision="auto", strategy=ModelParallel(), workers=2).updates


def test_auto_leaves_float64_alone(speedups):
    auto, exact = (fit(precision=p, training={"dtype": "float64", "epochs": 1}) for p in ("auto", "float32"))
    np.testing.assert_array_equal(auto.params, exact.params)
