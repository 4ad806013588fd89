"""Target statistics in the default model: what they hold, that no label leaks, and that all features support them."""

from __future__ import annotations

import tomllib
from contextlib import closing

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, DataSpec
from sparkdl.api.sources import materialize_shards
from sparkdl.columns.target_statistics import COUNT_SCALE, SMOOTHING
from sparkdl.data import Category, ShardReader
from sparkdl.data.info import get_statistics
from sparkdl.data.stats.cell_sums import GROUP_SHIFT
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.tuning import Evolution, GridSearch, distill, ensemble, search
from tests.support.lakes import Nights
from tests.support.scoring import predict_with_onnx

pytestmark = pytest.mark.usefixtures("one_core")

FEATURES = ["user", "item_id", "x"]
SHORT = {"epochs": 2, "batch_size": 64}
BRIEF = {"epochs": 1, "batch_size": 512}
ALL_VALUES = {"min_category_count": 1}
EFFECTS = np.random.default_rng(0).normal(size=1000)


def draw(seed, rows=1500, first_user=0):
    """Draw a label that depends on users with about five rows each. Each user buys two items."""
    rng = np.random.default_rng(seed)
    user = first_user + rng.integers(300, size=rows)
    x = rng.normal(size=rows)
    columns = {"user": [f"u{i}" for i in user], "item_id": (user + rng.integers(2, size=rows)) % 150, "x": x}
    return pd.DataFrame(columns).assign(y=EFFECTS[user] + 0.3 * x)


ROWS = draw(1)
NEW = draw(2, 200)
NEW.loc[:4, "user"] = ["stranger", None, "u1", "u2", "u3"]


def build_spec(changes):
    return DataSpec(FEATURES, **{"label": "y", "task": "regression", **dict(changes)})


def read(rows, net="tabular", spec=(), workers=1):
    """Return the description of the data that a fit would train on."""
    with read_data(resolve_arguments(rows, build_spec(spec), FitSettings(net), workers=workers)) as dataset:
        return dataset.shards.info


def fit(rows, net="tabular", spec=(), **options):
    return sparkdl.fit(rows, net, build_spec(spec), **{"training": SHORT, "workers": 1, **options})


def fit_briefly(rows, net="tabular", spec=(), **options):
    """Fit with a few updates, for tests that only look at the network's inputs."""
    return fit(rows, net, spec, training=BRIEF, **options)


def encode(model, rows):
    """Return the statistics (N, groups, 1 + C) that the model reads when it scores rows."""
    return select_statistics(
        model.data, model.scorer.apply_to_preprocessed_rows(lambda x: x, pa.table(rows).to_batches())
    )


def select_statistics(info, x):
    groups, width = len(get_statistics(info).groups), get_statistics(info).totals.sums.shape[1]
    return x[:, -groups * width :].reshape(len(x), groups, width)


def count_rows(model):
    totals = get_statistics(model.data).totals
    return totals.sums[totals.cells >> GROUP_SHIFT == 0, 0].sum()


def measure(model, rows):
    return np.mean((model.predict(rows).ravel() - rows["y"]) ** 2)


@pytest.fixture(scope="module")
def model():
    return fit(ROWS)


@pytest.fixture(scope="module")
def plain():
    return fit(ROWS, spec={"target_statistics": False})


def test_rare_values_are_learned_and_the_setting_switches_that_off(model, plain):
    assert get_statistics(model.data).groups == ((1, 0), (2, 0), (1, 2))
    assert get_statistics(plain.data) is None
    assert measure(model, NEW) < 0.4 * measure(plain, NEW)


@pytest.mark.parametrize(
    ("rows", "net", "spec"),
    [
        (ROWS, "mlp", {}),
        (ROWS.assign(z=1.0), "tabular", {"label": ["y", "z"]}),
        (ROWS, "tabular", {"columns": {"user": Category(hash=99), "item_id": Category(min_count=3)}}),
        (ROWS.assign(user=[f"u{i}" for i in ROWS.index], item_id=ROWS.index % 100), "tabular", {}),
        (ROWS.assign(x=ROWS.groupby("user")["y"].transform("mean")), "tabular", {}),  # x describes the user
        (ROWS.assign(item_id=0, x=0.0), "tabular", {}),  # all rows of a user share a fold
    ],
)
@pytest.mark.quick_sample
def test_other_fits_do_without(rows, net, spec):
    info = read(rows, net, spec)
    assert "statistics" not in info.to_json()["preprocess"]
    assert info.to_json()["spec"]["target_statistics"] is None
    assert info.preprocess.value_counts is None


def test_the_setting_applies_to_other_networks_and_is_checked(model, tmp_path):
    assert get_statistics(fit_briefly(ROWS, "mlp", {"target_statistics": True}).data) is not None
    with pytest.raises(ConfigError, match="with one label"):
        fit(ROWS.assign(z=1.0), spec={"target_statistics": True, "label": ["y", "z"]})
    with pytest.raises(ConfigError, match=r"data\.target_statistics must be one of"):
        DataSpec(FEATURES, "y", target_statistics="yes")
    model.save(tmp_path / "model")
    with pytest.raises(ConfigError, match="initial model reads them"):
        fit(ROWS, spec={"target_statistics": False}, weights=tmp_path / "model")


@pytest.mark.parametrize("classes", [2, 3])
@pytest.mark.quick_sample
def test_scored_rows_get_the_weighted_means_of_the_training_rows(classes):
    rows = ROWS.assign(y=ROWS["y"].rank().astype(int) % classes, w=np.resize([0, 10, 10, 10, 30], len(ROWS)))
    rows["later"] = rows.index >= 1200
    spec = {"task": "classification", "weight": "w", "valid_column": "later", "target_statistics": True}
    trained = fit_briefly(rows, spec=spec)
    targets = get_statistics(trained.data).targets
    assert len(targets.classes) == (1 if classes == 2 else 3)
    train = rows[:1200]
    found = encode(trained, NEW)
    groups = (["user"], ["item_id"], ["user", "item_id"])
    counted = [train[train["w"] > 0].groupby(names).filter(lambda own: len(own) >= 3) for names in groups]
    every = pd.concat(counted)
    for group, (names, own) in enumerate(zip(groups, counted, strict=True)):
        for i, (label, scale) in enumerate(zip(targets.classes, targets.scales, strict=True), 1):
            prior = np.average(every["y"] == label, None, every["w"])
            terms = own[names].assign(n=own["w"] / 10, s=own["w"] / 10 * ((own["y"] == label) - prior))
            sums = NEW[names].join(terms.groupby(names).sum(), on=names).fillna({"n": 0, "s": 0})
            np.testing.assert_allclose(found[:, group, 0], COUNT_SCALE * np.log1p(sums["n"]), atol=1e-6)
            np.testing.assert_allclose(found[:, group, i], sums["s"] / scale / (sums["n"] + SMOOTHING), atol=1e-3)
    assert not found[:2, [0, 2]].any()  # an unseen and a missing user


@pytest.mark.long
@pytest.mark.parametrize("copies", [1, 3])
def test_random_labels_of_nearly_unique_ids_stay_at_chance(copies):
    rng = np.random.default_rng(0)
    size = 4000
    rows = pd.DataFrame({"user": rng.integers(3000, size=size), "item_id": rng.integers(3000, size=size), "x": 0.0})
    rows = pd.concat([rows.assign(y=rng.integers(2, size=size), w=rng.integers(1, 4, size))] * copies)
    spec = {"task": "classification", "weight": "w", "columns": {"user": "category"}, "min_category_count": 99}
    assert get_statistics(fit(rows, spec=spec).data) is None  # they explain nothing
    trained = fit(rows, spec=spec | {"target_statistics": True}, metrics=["auc"])
    assert len(get_statistics(trained.data).groups) == 2
    assert all(abs(epoch[name] - 0.5) < 0.05 for epoch in trained.history for name in ("auc", "val_auc"))
    assert trained.verdict.metrics["auc"] == pytest.approx(0.5, abs=0.05)
    counts, means = encode(trained, rows)[:, 0].T  # a mean has at least three rows, with unequal weights
    assert np.corrcoef(means[counts > 0], rows["y"][counts > 0])[0, 1] ** 2 > 0.2  # the leak that the fit avoids


def test_a_replayed_row_does_not_read_its_label(tmp_path):
    def read_inputs(rows):
        fit_briefly(rows, spec={"valid_fraction": 0.0}).save(tmp_path / "model", overwrite=True)
        info = fit_briefly(rows[:500], spec={"valid_fraction": 0.0}, weights=tmp_path / "model").data
        shards = materialize_shards(rows[:1], info.evaluation_spec, preprocess=info.preprocess, workers=1)
        with shards as (_, written), closing(ShardReader(written.handles[0], info)) as reader:
            return select_statistics(info, reader.read_training_batch(np.arange(1))[0])

    low, high = (read_inputs(ROWS.assign(y=[y, *ROWS["y"][1:]])) for y in (-2.0, 2.0))
    assert low[0, 0, 0] > 0
    np.testing.assert_allclose(low, high, atol=0.005)  # each row moves the prior a little


@pytest.mark.long
def test_each_bag_omits_its_validation_rows_and_the_model_counts_all(monkeypatch):
    seen = []
    from_batches = ShardReader.from_batches

    def record(info, train, valid):
        seen.append((info, train, valid))
        return from_batches(info, train, valid)

    monkeypatch.setattr(ShardReader, "from_batches", record)
    bagged = fit(ROWS, {"name": "tabular", "bags": 2}, ALL_VALUES)
    ((info, train, valid),) = seen
    own = get_statistics(info).with_totals(get_statistics(info).count([train]))
    expected = valid[0].copy()
    own.refresh(expected)
    np.testing.assert_array_equal(valid[0], expected)
    assert count_rows(bagged) > info.train_rows + 0.9 * len(valid[1])
    assert np.isfinite(ensemble([bagged, fit(ROWS, spec=ALL_VALUES)]).predict(NEW)).all()


@pytest.mark.long
def test_hidden_categories_prepare_the_network_for_unseen_values():
    rows = draw(3, 6000)
    strangers = draw(4, 500, first_user=500).assign(item_id=-1)
    assert measure(fit(rows), strangers) < 1.25 * strangers["y"].var()


def test_the_sums_do_not_depend_on_the_workers_or_the_order():
    rows = ROWS.assign(w=np.random.default_rng(0).random(len(ROWS)))
    one = read(rows, spec={"weight": "w"})
    other = read(rows[::-1], spec={"weight": "w"}, workers=5)
    assert get_statistics(one).to_json() == get_statistics(other).to_json()


def test_a_resumed_fit_is_identical(model, tmp_path):
    class Stop(Callback):
        def epoch_end(self, run, logs):
            run.stop("interrupted")

    fit(ROWS, checkpoints=tmp_path, callbacks=[Stop()])
    np.testing.assert_array_equal(fit(ROWS, checkpoints=tmp_path).predict(NEW), model.predict(NEW))


def test_all_ways_of_scoring_agree(model, tmp_path):
    expected = model.predict(NEW)
    model.save(tmp_path / "model")
    np.testing.assert_array_equal(sparkdl.load(tmp_path / "model").predict(NEW), expected)
    assert model.evaluate(ROWS)["mse"] == pytest.approx(measure(model, ROWS), rel=1e-4)
    np.testing.assert_allclose(model.quantized().predict(NEW), expected, atol=0.1)
    table = pa.table(NEW)
    for row, y in zip(table[:8].to_pylist(), expected, strict=False):
        assert model._predictor.encoder.encode(row) is not None
        np.testing.assert_allclose(model.predict(row).ravel(), y, atol=1e-5)
    model.save_onnx(tmp_path / "model.onnx")
    np.testing.assert_allclose(predict_with_onnx(tmp_path / "model.onnx", table), expected, atol=1e-4)


def test_numbers_that_may_be_codes_get_statistics():
    rows, new = (each.dropna().query("user != 'stranger'") for each in (draw(3, 4000), NEW))
    rows, new = (each.assign(user=each["user"].str[1:].astype(int)) for each in (rows, new))
    trained = fit_briefly(rows, spec={"ambiguous": "user"})
    assert "user:category" in get_statistics(trained.data).vocabularies
    expected = trained.predict(new).ravel()
    np.testing.assert_allclose(trained.predict(pa.table(new).to_pylist()[0]).item(), expected[0], atol=1e-5)
    found = trained.explain(new[:3])
    np.testing.assert_allclose(found.values.sum(axis=1) + found.baseline, expected[:3], atol=1e-5)


def test_explanations_credit_the_columns(model):
    baseline = {"user": "u7", "item_id": 7, "x": 0.0}
    rows = pd.DataFrame([baseline | {"user": "u8"}, baseline | {"user": "u9", "item_id": 9}])
    found = model.explain(rows, baseline=baseline)
    np.testing.assert_allclose(found.baseline, model.predict(baseline).item(), atol=1e-5)
    np.testing.assert_allclose(found.values.sum(axis=1) + found.baseline, model.predict(rows).ravel(), atol=1e-5)
    # Equal rows can round differently at different positions of a batch.
    assert np.flatnonzero(np.abs(found.values[0]) > 1e-5).tolist() == [0]
    assert next(iter(model.importance(NEW, workers=1).columns)) == "user"


def test_fine_tuning_learns_new_values_and_counts_no_row_twice(model, tmp_path):
    model.save(tmp_path / "model")
    assert count_rows(fit_briefly(ROWS, weights=tmp_path / "model")) == count_rows(model)
    tuned = fit(pd.concat([ROWS[:500], draw(5, first_user=300)]), weights=tmp_path / "model")
    later = draw(6, 300, first_user=300)
    assert measure(tuned, later) < 0.3 * measure(model, later)


def test_fine_tuning_never_mixes_the_sums_of_two_labels(model, tmp_path, caplog):
    model.save(tmp_path / "model")
    rows = ROWS[:500].assign(z=-ROWS["y"])
    tuned = fit_briefly(rows, spec={"label": "z", "valid_fraction": 0.0}, weights=tmp_path / "model")
    counts = rows["user"].value_counts()
    assert count_rows(tuned) == counts[counts >= 3].sum()
    assert "keep the label's name 'y'" in caplog.text
    with pytest.raises(ConfigError, match="model does not fit the data"):
        fit_briefly(rows, spec={"label": ["y", "z"]}, weights=tmp_path / "model")


@pytest.mark.parametrize("file", ["", "weights.safetensors"])
@pytest.mark.quick_sample
def test_fine_tuning_keeps_the_inputs(model, plain, tmp_path, file):
    for first in (model, plain):
        first.save(tmp_path / "model", overwrite=True)
        assert fit_briefly(ROWS, weights=tmp_path / "model" / file).data.shape == first.data.shape


@pytest.mark.long
def test_searches_and_students_use_them(model, tmp_path):
    spec = DataSpec(FEATURES, "y", task="regression")
    options = {"sampler": GridSearch(), "training": SHORT, "folder": str(tmp_path)}
    for _ in range(2):
        assert search(ROWS, "tabular", spec, {"optimizer.lr": [0.01]}, **options).model.data.shape == model.data.shape
    student = distill(model, ROWS, "mlp", training={"epochs": 5}, workers=1).model
    assert measure(student, NEW) < 1.5 * measure(model, NEW)


@pytest.mark.long
def test_the_settings_of_an_evolved_network_keep_them():
    spec = DataSpec(FEATURES, "y", task="regression")
    result = search(ROWS, "tabular", spec, {}, sampler=Evolution(2, population=2), training=SHORT)
    settings = tomllib.loads(result.to_toml())["data"]
    del settings["numbers"]
    assert fit(ROWS, "mlp", settings).data.shape.parts[-1] == result.model.data.shape.parts[-1]


@pytest.mark.long
@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_retraining_counts_each_new_row_once(tmp_path, policy):
    days = {day: pa.table(draw(day, 600, first_user=0 if day < 5 else 100)) for day in range(1, 8)}
    window = {"policy": policy} | ({"lookback": 2} if policy == "holdout" else {})
    sections = {
        "data": {"features": FEATURES, "valid_fraction": 0.0, **ALL_VALUES},
        "model": {"members": 1, "hidden": 32},
        "window": window,
    }
    nights = Nights(tmp_path, days, **sections, training=SHORT if policy == "holdout" else {"batch_size": 256})
    nights.run(4, force=True)
    first = nights.production
    for day in (5, 6, 7):
        nights.run(day, force=True)
    trained = ("5", "6", "7") if policy == "adaptive" else ("4", "5", "6")
    assert count_rows(nights.production) == count_rows(first) + len(nights.lake.select(trained, held_out=False))
    later = draw(9, first_user=100)
    assert measure(nights.production, later) < 0.5 * measure(first, later)


def test_spark_and_the_estimator_give_the_same_statistics(spark, model):
    from sparkdl.ml import NeuralNetworkRegressor

    df = spark.createDataFrame(ROWS).repartition(3)
    on_spark = fit(df, workers=2)
    assert get_statistics(on_spark.data).to_json() == get_statistics(model.data).to_json()
    scored = model.transform(df).toPandas()
    np.testing.assert_allclose(scored["prediction"], model.predict(scored).ravel(), atol=1e-4)
    stage = NeuralNetworkRegressor(featuresCol=FEATURES, labelCol="y", network="tabular", maxIter=1, numWorkers=1)
    assert stage.fit(df).trained.data.shape == model.data.shape


def test_a_value_with_statistics_but_no_embedding_is_not_reported_as_unseen():
    rows = draw(1, 3000).assign(user=[f"u{i // 4}" if i < 2900 else f"rare{i // 3}" for i in range(3000)])
    model = fit_briefly(rows, spec={"target_statistics": True, "valid_fraction": 0.0, "min_category_count": 4})
    assert "rare980" not in model.data.preprocess.features[0].vocabulary.values.to_pylist()
    scored = rows.iloc[:4].assign(user=["u1", "rare980", "stranger", None])
    assert model.measure_unseen_categories(scored)["user"] == 0.25


def test_fine_tuning_cannot_add_statistics(plain, tmp_path):
    plain.save(tmp_path / "model")
    with pytest.raises(ConfigError, match="target_statistics = false"):
        fit_briefly(ROWS, spec={"target_statistics": True}, weights=tmp_path / "model")
    tuned = fit_briefly(ROWS, spec={"target_statistics": False}, weights=tmp_path / "model")
    assert get_statistics(tuned.data) is None


def test_the_keys_count_against_the_limit_of_the_vocabularies(monkeypatch):
    encoder = read(ROWS, spec={"target_statistics": True}).preprocess
    assert list(encoder.statistics.vocabularies) == ["user", "item_id"]
    embedded = sum(f.index_vocabulary.values.nbytes for f in encoder.features if f.index_vocabulary)
    limit = embedded + pa.array(ROWS["user"].unique()).cast(pa.string()).nbytes + 200
    monkeypatch.setattr(sparkdl._base.limits, "MAX_VOCABULARY_BYTES", limit)
    assert list(get_statistics(read(ROWS, spec={"target_statistics": True})).vocabularies) == ["user"]
