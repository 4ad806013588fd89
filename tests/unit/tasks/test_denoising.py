"""Anomaly detectors and autoencoders. test_task_contract.py covers saving, resuming, Spark and the command line."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl.apps.anomalies import network
from sparkdl.apps.anomalies.metrics import RANKINGS
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, DataError
from sparkdl.tasks.registry import TASKS
from sparkdl.tuning import distill, ensemble

pytestmark = pytest.mark.usefixtures("one_core")
long = pytest.mark.long

COLUMNS = Inputs([Input("n", (2,)), Input("c", (1,), 5), Input("t", (3,))])
ONCE = {"workers": 1, "training": {"epochs": 1}}


def make_table(count, seed):
    """Return a messy table. Each seed covers a later period and has new ids."""
    rng = np.random.default_rng(seed)
    group = rng.integers(0, 4, count)
    signal = rng.normal(size=count)
    hours = 24 * (60 * seed + rng.integers(0, 60, count)) + rng.uniform(9, 17, count)
    return pd.DataFrame(
        {
            "price": 1000 + 50 * signal + 100 * group,
            "size": signal + 0.1 * rng.normal(size=count),
            "amount": np.exp(2 * signal),
            "city": np.array(["Bern", "Graz", "Linz", "Ulm"])[group],
            "channel": np.where(group > 1, "web", "shop"),
            "version": 7.0,
            "gaps": np.where(rng.random(count) < 0.2, np.nan, 2 * signal),
            "empty": np.nan,
            "time": pd.Timestamp("2024-01-01") + pd.to_timedelta(hours, "h").round("s"),
            "order_id": seed * count + np.arange(count),
        }
    )


TRAIN = make_table(1500, 0)
LATER = make_table(200, 1)


def fit_table(**net):
    training = {"epochs": 25, "batch_size": 128}
    spec = DataSpec(list(TRAIN))
    return sparkdl.fit(TRAIN, {"hidden": 48, **net}, spec, training=training, optimizer={"lr": 0.015}, workers=1)


@pytest.fixture(scope="module")
def detector():
    return fit_table(name="anomaly", contamination=0.02)


@pytest.fixture(scope="module")
def autoencoder():
    return fit_table(name="autoencoder", dim=6)


def make_encoded_rows(count):
    rng = np.random.default_rng(0)
    x = np.column_stack([rng.normal(size=count), np.ones(count), rng.integers(0, 5, count), rng.random((count, 3))])
    x[::3, :2] = 0
    return x


@pytest.mark.parametrize(("dim", "detects"), [(0, False), (0, True), (2, False)])
@long
def test_gradients_equal_finite_differences(dim, detects):
    net = network.Denoiser(COLUMNS.parts, (0, 3, 4), (6.0,) * 3, 8, dim, 1.0, detects=detects)
    model = nn.Model(net, net.build_loss(), COLUMNS)
    rng = np.random.default_rng(0)
    params, direction = rng.normal(0, 0.3, (2, model.layout.size))
    x = make_encoded_rows(30)
    w = rng.random(30)

    def compute(params):
        grad = np.zeros_like(params)
        ctx = nn.Ctx(train=True, rng=np.random.default_rng(1))
        return model.accumulate_gradients(params, grad, x, x[:, :1], w, ctx)[0].loss, grad

    slope = (compute(params + 1e-6 * direction)[0] - compute(params - 1e-6 * direction)[0]) / 2e-6
    assert compute(params)[1] @ direction == pytest.approx(slope, rel=1e-5)


def test_the_noise_of_a_row_changes_with_the_step_but_not_with_the_worker_or_the_batch():
    x = make_encoded_rows(400)

    def draw(rows, key, worker=0):
        return network.draw_uniform(rows, nn.Ctx(True, np.random.default_rng(worker), step_key=key), 25)

    u = draw(x, (0, 1, 2, 3))
    np.testing.assert_array_equal(draw(x[7:9], (0, 1, 2, 3), worker=5), u[7:9])
    for other in ((0, 1, 2, 4), (2**32, 1, 2, 3), None):
        assert abs(np.corrcoef(u.ravel(), draw(x, other).ravel())[0, 1]) < 0.04
    np.testing.assert_allclose(np.quantile(u, (0.1, 0.5, 0.9)), (0.1, 0.5, 0.9), atol=0.02)


def test_outside_a_fit_each_pass_draws_new_noise():
    x = make_encoded_rows(4)
    ctx = nn.Ctx(train=True, rng=np.random.default_rng(0))
    assert (network.draw_uniform(x, ctx, 3) != network.draw_uniform(x, ctx, 3)).all()


@long
def test_with_a_large_seed_the_weights_do_not_depend_on_the_workers():
    def fit(workers):
        training = {"epochs": 3, "seed": 2**40 + 1}
        spec = DataSpec(["size", "city"])
        return sparkdl.fit(LATER, {"name": "anomaly", "hidden": 8}, spec, training=training, workers=workers).params

    np.testing.assert_allclose(fit(2), fit(1), atol=1e-5)


@long
def test_lbfgs_rejects_the_noise():
    with pytest.raises(ConfigError, match="deterministic loss"):
        sparkdl.fit(LATER, "anomaly", DataSpec("size"), strategy="lbfgs", **ONCE)


@long
def test_ranking_metrics_equal_scikit_learn():
    metrics = pytest.importorskip("sklearn.metrics")
    rng = np.random.default_rng(0)
    y = rng.integers(-1, 2, 500).astype(float)
    scores = np.exp(np.round(2 * rng.normal(size=500) + y, 1))
    w = rng.random(500)
    for metric, reference in zip(RANKINGS, (metrics.roc_auc_score, metrics.average_precision_score), strict=True):
        sums = np.zeros(metric.accumulator_size(()))
        metric.update(sums, scores, scores, y[:, None], w)
        assert metric.result(sums) == pytest.approx(reference(y[y >= 0], scores[y >= 0], sample_weight=w[y >= 0]))


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("size", LATER["size"] + 2),
        ("amount", 1e4 * LATER["amount"]),
        ("city", "Rome"),
        ("channel", LATER["channel"].map({"web": "shop", "shop": "web"})),
        ("version", 7.1),
        ("price", np.nan),
        ("time", LATER["time"] - pd.Timedelta(hours=12)),
    ],
    ids=["out of context", "heavy tail", "unseen", "wrong category", "constant", "missing", "at night"],
)
@long
def test_a_wrong_value_raises_the_score_and_gets_the_attribution(detector, column, value):
    rows = LATER.assign(**{column: value})
    scores = detector.predict(rows)
    assert (scores[:, None] > detector.predict(LATER)).mean() > 0.9
    why = detector.explain(rows)
    np.testing.assert_allclose(why.values.sum(axis=1) + why.baseline, scores)
    suspects = 3 if column == "channel" else 1  # it conflicts with the city and the price
    assert why.features.index(column) in why.values.mean(axis=0).argsort()[-suspects:]


@long
def test_a_group_of_anomalies_among_the_training_rows_is_found():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(500, 6))
    x[:25] = 3 + 0.1 * x[:25]
    rows = pd.DataFrame(x).add_prefix("x")
    net = {"name": "anomaly", "hidden": 32}
    model = sparkdl.fit(rows, net, DataSpec(list(rows)), training={"epochs": 40}, optimizer={"lr": 0.03}, workers=1)
    scores = model.predict(rows)
    assert (scores[:25, None] > scores[25:]).mean() > 0.85


@pytest.mark.parametrize("detects", [True, False])
@long
def test_a_resumed_or_fine_tuned_detector_keeps_its_method(detects, tmp_path, monkeypatch):
    def fit(epochs, spec, **options):
        return sparkdl.fit(
            LATER, {"name": "anomaly", "hidden": 8}, spec, training={"epochs": epochs}, workers=1, **options
        )

    plan = sparkdl.CheckpointPlan(str(tmp_path / "checkpoints"))
    task = type(TASKS["anomaly"])
    complete = task._complete_model
    with monkeypatch.context() as patch:
        patch.setattr(task, "_complete_model", lambda self, net, _, share: complete(self, net, detects, share))
        first = fit(1, DataSpec("size"), checkpoints=plan)
    resumed = fit(2, DataSpec("size"), checkpoints=plan)
    first.save(tmp_path / "model")
    tuned = fit(1, DataSpec("size"), weights=tmp_path / "model", strategy="model_averaging")
    assert [each.model.loss.detects for each in (first, resumed, tuned)] == [detects] * 3


@long
def test_scores_keep_rising_far_from_the_data_and_ignore_the_batch(detector):
    for sign in (1, -1):
        far = LATER.iloc[[0] * 9].assign(size=sign * np.array([4, 6, 10, 30, 1e3, 2e3, 1e9, 1e40, 1e300]))
        assert (np.diff(detector.predict(far)) > 0).all()
    scores = detector.predict(LATER)
    assert scores.shape == (len(LATER),)
    np.testing.assert_allclose(detector.predict(pd.concat([far, LATER[:5]]))[9:], scores[:5], rtol=1e-4)
    np.testing.assert_allclose(detector.predict(LATER.iloc[3].to_dict()), scores[3:4], rtol=1e-4)


@long
def test_the_threshold_is_a_quantile_of_the_training_scores(detector):
    expected = np.quantile(detector.predict(TRAIN), 0.98, method="lower")
    assert expected <= detector.threshold < 1.0003 * expected
    assert detector.predict_labels(LATER).mean() < 0.06  # neither new ids nor later dates are anomalies


@long
def test_reconstructions_have_the_units_and_names_of_the_columns(autoencoder):
    rows = make_table(300, 0).set_axis(range(100, 400))
    restored = autoencoder.reconstruct(rows)
    assert autoencoder.embed(rows).shape == (300, 6)
    assert restored.index.equals(rows.index)
    assert (restored["price"] - rows["price"]).std() < 0.25 * rows["price"].std()
    assert (restored["gaps"] - 2 * rows["size"])[rows["gaps"].isna()].std() < 1
    assert (restored["time"] - rows["time"]).abs().median() < pd.Timedelta(days=4)
    assert (restored["city"] == rows["city"]).mean() > 0.95
    assert (restored["version"] == 7).all()
    assert restored[["empty", "order_id"]].isna().all(axis=None)
    assert autoencoder.predict(rows)[:, 3].tolist() == restored["city"].tolist()
    assert autoencoder.reconstruct(rows[:0]).shape == (0, rows.shape[1])


@pytest.mark.parametrize("zone", ["Europe/Berlin", "+09:00"])
@long
def test_reconstructed_times_keep_their_zone(zone):
    rows = pa.table({"t": pa.array(pd.date_range("2024-03-31", periods=40, freq="3min", tz="UTC"))})
    rows = rows.cast(pa.schema({"t": pa.timestamp("us", zone)}))
    model = sparkdl.fit(rows, {"name": "autoencoder", "hidden": 8}, DataSpec("t"), **ONCE)
    restored = model.reconstruct(rows)
    assert restored.schema == rows.schema
    assert (restored.to_pandas()["t"] - rows.to_pandas()["t"]).abs().max() < pd.Timedelta(hours=16)
    assert model.predict(rows)[:, 0].tolist() == restored["t"].to_pylist()


@long
def test_reconstructed_times_stay_local_in_a_zone_that_only_java_has():
    spec = DataSpec("time", columns={"time": {"kind": "time", "zone": "SystemV/EST5"}})
    model = sparkdl.fit(LATER, {"name": "autoencoder", "hidden": 8}, spec, **ONCE)
    assert model.reconstruct(LATER)["time"].notna().all()


@long
def test_unsupported_operations_name_the_network(detector, autoencoder):
    for operation in (
        lambda: detector.reconstruct(LATER),
        lambda: ensemble([detector, detector]),
        lambda: distill(detector, TRAIN, "mlp"),
        lambda: autoencoder.explain(LATER),
    ):
        with pytest.raises(ConfigError, match="anomaly"):
            operation()
    with pytest.raises(DataError, match=r"'label' has '(bern|graz|linz|ulm)'"):
        detector.evaluate(LATER.assign(label=LATER["city"]), 1, label="label")


@pytest.mark.parametrize(
    ("net", "spec", "options", "message"),
    [
        ({"name": "anomaly", "contamination": 0.7}, {}, {}, "contamination.*0.7"),
        ({"name": "autoencoder", "contamination": 0.1}, {}, {}, "contamination"),
        ("anomaly", {"task": "quantile"}, {}, "'quantile'"),
        ("anomaly", {}, {"loss": "mse"}, "own loss"),
        ("anomaly", {}, {"metrics": ["f1"]}, "'f1'"),
        ("anomaly", {"numbers": "quantile"}, {}, "'quantile'"),
        ("mlp", {"task": "anomaly"}, {}, "own network"),
        ("mlp", {}, {"loss": "reconstruction"}, 'task "autoencoder"'),
    ],
)
def test_wrong_settings_are_rejected_before_reading(net, spec, options, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        sparkdl.fit(tmp_path / "absent", net, DataSpec(["a", "b"], **spec), **options)


def test_the_task_and_the_network_imply_each_other_in_a_configuration():
    data = {"train": "rows", "features": ["a"]}
    by_task = from_dict({"data": data | {"task": "anomaly"}, "model": {"contamination": 0.1}})
    by_network = from_dict({"data": data, "model": {"name": "anomaly", "contamination": 0.1}})
    assert (by_task.model, by_task.data.spec.task) == (by_network.model, by_network.data.spec.task)


@long
def test_other_tables(monkeypatch):
    x = np.random.default_rng(0).normal(size=(40, 3))
    arrays = sparkdl.fit(pa.table({"x": list(x)}), "autoencoder", DataSpec("x"), **ONCE)
    assert arrays.predict(x).shape == x.shape
    with pytest.raises(ConfigError, match="contamination"):
        sparkdl.fit(TRAIN[:1], "tabular", DataSpec("size", task="anomaly"), **ONCE).predict_labels(LATER)
    with pytest.raises(ConfigError, match="'city'"):
        sparkdl.fit(LATER, "anomaly", DataSpec("city", columns={"city": {"kind": "category", "hash": 8}}), **ONCE)
    monkeypatch.setattr(network, "MAX_STATES", 4)
    categories = sparkdl.fit(LATER, "autoencoder", DataSpec("city"), **ONCE)
    assert {*categories.predict(LATER)[:, 0]} <= {
        None,
        *categories.data.preprocess.features[0].vocabulary.values[:2].to_pylist(),
    }


FLAT = 0.3 * np.random.default_rng(0).normal(size=(200, 2)) @ np.random.default_rng(1).normal(size=(2, 4))
BRIEFLY = {"workers": 1, "training": {"epochs": 12}, "optimizer": {"lr": 0.05}}
CODE = (nn.Node("code", "input", nn.Dense(2)), nn.Node("decoded", "code", nn.Dense(4)))


@pytest.mark.parametrize(
    ("net", "loss", "label"),
    [
        ([nn.Dense(2), nn.Dense(4)], nn.Reconstruction(), "zero"),
        ([nn.Dense(2), nn.ReLU(), nn.Dense(8)], nn.Reconstruction(nn.Huber()), "zero"),
        (nn.Graph(CODE, ("input", "decoded")), nn.Reconstruction(), "zero"),
        (nn.Graph(CODE[:1], ("code", "input")), nn.Reconstruction(), "zero"),
        ([nn.Dense(5)], nn.Joint([nn.MSE(), nn.Reconstruction()], [(1,), (4,)]), ("zero", "one")),
    ],
    ids=["ordinary", "twice as wide", "swapped", "too narrow", "joint"],
)
@long
def test_reconstruction_rejects_outputs_that_are_not_a_reconstruction_and_the_input(net, loss, label):
    rows = pa.table({"x": list(FLAT), "zero": np.zeros(200), "one": np.ones(200)})
    with pytest.raises(ConfigError, match=r"second half|input's size, 4"):
        sparkdl.fit(rows, net, DataSpec("x", label), loss=loss, **ONCE)


def build_towers(positive, negative):
    """Return a graph of three dense towers. The arguments name the node whose weights a tower shares, if any."""
    towers = zip("apn", "xyz", (None, positive, negative), strict=True)
    nodes = [nn.Node(name, x, shares=other) if other else nn.Node(name, x, nn.Dense(2)) for name, x, other in towers]
    return nn.Graph(nodes, ("a", "p", "n"), [Input(name, (2,)) for name in "xyz"])


def fit_triplets(net, loss):
    rows = pa.table(
        {"x": list(np.random.default_rng(0).normal(size=(40, 6))), "zero": np.zeros(40), "one": np.ones(40)}
    )
    label = ("zero", "one") if isinstance(loss, nn.Joint) else "zero"
    return sparkdl.fit(rows, net, DataSpec("x", label), loss=loss, **ONCE)


@pytest.mark.parametrize(
    ("net", "loss"),
    [
        ([nn.Dense(8), nn.ReLU(), nn.Dense(6)], nn.Triplet()),
        ([nn.Dense(6, bias=False), nn.Reshape((3, 2))], nn.Triplet()),
        (build_towers("a", None), nn.Triplet()),
        ([nn.Dense(7)], nn.Joint([nn.MSE(), nn.Triplet()], [(1,), (6,)])),
    ],
    ids=["ordinary", "without bias", "separate negative", "joint"],
)
@long
def test_triplet_rejects_separate_weights_for_the_positive_and_the_negative(net, loss):
    with pytest.raises(ConfigError, match="same weights"):
        fit_triplets(net, loss)


@pytest.mark.parametrize(
    "net",
    [build_towers("a", "a"), build_towers(None, "p"), [nn.Reshape((3, 2)), nn.Dense(8), nn.ReLU(), nn.Dense(4)]],
    ids=["one encoder", "separate anchor", "reshaped"],
)
@long
def test_triplet_accepts_shared_weights(net):
    assert fit_triplets(net, nn.Triplet()).updates > 0


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        (pd.DataFrame(100 + 50 * FLAT, columns=[*"abcd"]), {"standardize": True}),
        (pd.DataFrame({"x": list(100 * FLAT)}), {"scale": 0.01, "shape": (2, 2)}),
        (pd.DataFrame({"x": list(FLAT)}), {}),
    ],
    ids=["columns", "scaled images", "arrays"],
)
@long
def test_an_ordinary_network_reconstructs_its_features(rows, options, tmp_path):
    net = [nn.Flatten(), nn.Dense(2), nn.Dense(4), nn.Reshape(options.get("shape", (4,)))]
    sparkdl.fit(rows, net, DataSpec(list(rows), task="autoencoder", **options), **BRIEFLY).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    x = np.array(rows.to_numpy().tolist()).reshape(-1, 4)
    error = np.mean((model.predict(rows).reshape(-1, 4) - x) ** 2)
    assert model.evaluate(rows, 1)["mse"] == pytest.approx(error, rel=1e-2)
    assert error < 0.02 * x.var(axis=0).mean()


@long
def test_a_pytorch_autoencoder_needs_no_label():
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.Linear(2, 4))
    spec = DataSpec([*"abcd"], task="autoencoder")
    model = sparkdl.fit(pd.DataFrame(FLAT, columns=[*"abcd"]), module, spec, loss=torch.nn.MSELoss(), **BRIEFLY)
    restored = model.to_torch()(torch.tensor(FLAT, dtype=torch.float32)).detach().numpy()
    assert np.mean((restored - FLAT) ** 2) < 0.02 * FLAT.var()
