"""The recommender as users meet it: training, lists, metrics, storage, workers, commands, retraining and Spark."""

from __future__ import annotations

import dataclasses
import runpy

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyspark.ml import Pipeline, PipelineModel
from pyspark.ml.evaluation import RankingEvaluator

import sparkdl
from sparkdl import Interactions
from sparkdl.apps.recommendation.task import Recommendation
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.partitions.window import plan_training_window
from sparkdl.lake.registry.store import Registry
from sparkdl.ml import NeuralNetworkRecommender
from tests.support.lakes import Tables, run_night
from tests.support.spark_processes import ROOT

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = Interactions(time="time", width=16, window=4)
OPTIONS = {"optimizer": {"lr": 0.02}, "workers": 1}


def make_events(users=120, items=30, days=range(6), prefix="i"):
    """Let each user walk around a ring of items, one per day."""
    rows = [(2**40 + user, f"{prefix}{(user + day) % items}", day) for user in range(users) for day in days]
    return pd.DataFrame(rows, columns=["user", "item", "time"]).sample(frac=1, random_state=0)


def train(events=None, spec=SPEC, epochs=4, **options):
    events = make_events() if events is None else events
    return sparkdl.fit(events, "recommender", spec, training={"epochs": epochs}, **OPTIONS | options)


def to_dict(lists):
    """Map the first column to the first field of each entry in the second."""
    return {key: [next(iter(entry.values())) for entry in entries] for key, entries in lists.to_numpy()}


def history(*items):
    return pd.DataFrame({"user": "new", "item": items, "time": range(len(items))})


@pytest.fixture(scope="module")
def model():
    return train()


def test_the_next_item_is_learned_and_compared_with_popularity(model):
    scores = model.evaluate_recommendations(make_events(), make_events(days=[6]), k=3)
    assert scores["users"] == 120
    assert scores["ndcg_at_3"] > 0.9
    assert scores["baseline_recall_at_3"] < 0.5
    assert model.evaluate(make_events(days=range(7))) == model.evaluate_recommendations(
        make_events(), make_events(days=[6])
    )
    assert "popularity" in str(model.verdict)


def test_lists_omit_the_whole_history_unless_asked(model):
    seen = [f"i{i}" for i in range(27)]
    assert to_dict(model.recommend(history(*seen), 1)) == {"new": ["i27"]}
    assert {*to_dict(model.recommend(history(*seen)))["new"]} == {"i27", "i28", "i29"}
    assert len(to_dict(model.recommend(history(*seen), 10**9, exclude_seen=False))["new"]) == 30
    assert to_dict(model.recommend(history(*seen), items=["i3", "i29", "unknown"])) == {"new": ["i29"]}
    assert to_dict(model.recommend(history(*seen), items=[])) == {"new": []}


def test_users_without_known_items_get_the_popular_ones():
    events = pd.DataFrame({"user": [1, 1, 2, 2, 3, 3, 3], "item": [7, 8, 8, 9, 8, 9, 2**62 + 1]})
    model = train(events, Interactions(width=4), epochs=1)
    asked = pa.table({"user": [4, 5, 6, 6, 6], "item": [None, 99, 7, 8, 9]})
    expected = {4: [8, 9], 5: [8, 9], 6: [2**62 + 1]}
    assert to_dict(model.recommend(asked, 2).to_pandas()) == expected
    assert to_dict(model.recommend(asked, 2, users=[6, 0, 6]).to_pandas()) == {0: [8, 9], 6: expected[6]}
    assert model.recommend(events[:0]).empty
    assert to_dict(model.recommend(pd.DataFrame(columns=["user", "item"]), 1, users=["a"])) == {"a": [8]}


def test_unsigned_ids_keep_all_their_bits():
    events = pd.DataFrame({"user": 1, "item": np.array([2**64 - 1, 2**64 - 2], np.uint64)})
    model = train(events, Interactions(width=4), epochs=1)
    assert model.similar_items([2**64 - 1]).similar[0][0]["item"] == 2**64 - 2


@pytest.mark.parametrize("column", ["user", "item"])
@pytest.mark.parametrize("ids", [np.float64([2**60 + 1, 2**60 + 2]), np.float32([2**24, 2**24 + 1])], ids=["64", "32"])
def test_ids_that_were_rounded_to_floats_are_refused(model, column, ids):
    with pytest.raises(DataError, match=f"'{column}' holds ids as floats"):
        model.recommend(history("i1", "i2").assign(**{column: ids}))


def test_item_ids_in_a_csv_file_keep_their_leading_zeros(tmp_path):
    history("007", "7", "0451524934").to_csv(tmp_path / "events.csv", index=False)
    assert {*train(tmp_path / "events.csv", epochs=1).item_embeddings().item} == {"007", "7", "0451524934"}


@pytest.mark.parametrize("form", ["2010-{:02}", "2010{:02}01", "2010/{:02}/01 08:00", "2010-{:02}-01T08:00:00.5+01:00"])
def test_times_may_be_strings_that_start_with_the_year(model, form):
    events = history("i2", "i1")
    assert model.recommend(events.assign(time=[form.format(9), form.format(12)])).equals(model.recommend(events))


def test_similar_items_are_the_nearest_embeddings(model):
    table = model.item_embeddings()
    vectors = np.stack(table.embedding)
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
    nearest = table.item.to_numpy()[np.argsort(-vectors @ vectors.T)[:, 1:4]]
    assert to_dict(model.similar_items(k=3)) == dict(zip(table.item, nearest.tolist(), strict=True))
    assert to_dict(model.similar_items(["unknown"])) == {"unknown": []}


def test_a_saved_model_gives_the_same_lists_for_categorical_columns(model, tmp_path):
    model.save(tmp_path / "model")
    events = make_events(10)
    lists = sparkdl.load(tmp_path / "model").recommend(events.astype({"user": "category", "item": "category"}))
    assert to_dict(lists) == to_dict(model.recommend(events))


def test_misuse_is_explained(model, tmp_path):
    with pytest.raises(ConfigError, match="positive integer; got 0"):
        model.recommend(history("i1"), k=0)
    with pytest.raises(ConfigError, match="exclude_seen must be"):
        model.recommend(history("i1"), exclude_seen="no")
    with pytest.raises(DataError, match="time"):
        model.recommend(history("i1")[["user", "item"]])
    with pytest.raises(DataError, match="no event to predict"):
        model.evaluate(history("i1"))
    with pytest.raises(DataError, match="'item' must hold one value per event"):
        model.recommend(history(["i1", "i2"]))
    with pytest.raises(ConfigError, match="mixup"):
        sparkdl.fit(make_events(), "recommender", SPEC, training={"mixup": 0.2})
    with pytest.raises(ValueError, match='Use the model "recommender"'):
        sparkdl.fit(make_events(), "mlp", sparkdl.DataSpec("user", "time"), loss="sampled_softmax")
    model.save(tmp_path / "model")
    with pytest.raises(ConfigError, match=r"width must be 16.*got 64"):
        train(spec=Interactions(time="time"), weights=tmp_path / "model")


@pytest.mark.long
def test_the_set_encoder_finds_the_rest_of_a_group():
    rng = np.random.default_rng(0)
    rows = [(user, user % 5 * 8 + item) for user in range(150) for item in rng.permutation(8)[:5]]
    model = train(pd.DataFrame(rows, columns=["user", "item"]), Interactions(width=16))
    assert {*to_dict(model.recommend(history(8, 9, 10), 5))["new"]} == {11, 12, 13, 14, 15}


@pytest.mark.long
def test_repeats_are_learned_and_recommended():
    rows = [(user, user % 10 + 10 * (day % 2), day) for user in range(60) for day in range(8)]
    spec = Interactions(time="time", width=16, repeats=True)
    model = train(pd.DataFrame(rows, columns=["user", "item", "time"]), spec)
    assert to_dict(model.recommend(history(3, 13, 3), 1)) == {"new": [13]}


@pytest.mark.long
def test_fine_tuning_keeps_the_old_items_and_learns_new_ones(model, tmp_path):
    model.save(tmp_path / "model")
    events = pd.concat([make_events(), make_events(prefix="new").eval("user = -user")])
    unchanged = train(events, epochs=1, weights=tmp_path / "model", optimizer={"lr": 1e-12})
    old = model.item_embeddings()
    np.testing.assert_allclose(np.stack(unchanged.item_embeddings(old).embedding), np.stack(old.embedding), atol=1e-6)
    tuned = train(events, weights=tmp_path / "model")
    assert to_dict(tuned.recommend(history("new3", "new4"), 1)) == {"new": ["new5"]}


@pytest.mark.long
def test_a_large_catalog_is_updated_sparsely_and_equally_by_any_workers(monkeypatch):
    build = Recommendation.build_network
    # Only dropout masks are drawn per worker.
    monkeypatch.setattr(Recommendation, "build_network", lambda *a: dataclasses.replace(build(*a), dropout=0.0))
    events = pd.DataFrame({"user": np.arange(17_000) // 4, "item": np.arange(17_000), "time": 0})
    options = {
        "training": {"epochs": 1, "batch_size": 16, "steps_per_epoch": 3},
        "optimizer": {"name": "sgd", "lr": 0.1},
    }
    runs = [(1, None), (3, "allreduce"), (2, {"name": "allreduce", "shard_tables": True})]
    spec = Interactions(time="time", window=3, negatives=32)
    first, *others = (sparkdl.fit(events, "recommender", spec, workers=n, strategy=s, **options) for n, s in runs)
    for other in others:
        np.testing.assert_allclose(other.params, first.params, atol=1e-5)
        assert other.history["val_loss"] == pytest.approx(first.history["val_loss"])
    tasks = []
    sparkdl.fit(events, "recommender", spec, workers=1, on_start=tasks.append, **options)
    assert tasks[0].sparse_embeddings.tables[0].names == ("items/E",)


@pytest.mark.long
def test_a_user_with_a_million_events(model):
    bot = pd.DataFrame({"user": 0, "item": np.tile([f"i{i}" for i in range(25)], 40_000), "time": range(10**6)})
    fitted = train(pd.concat([make_events(), bot]), epochs=1)
    assert fitted.data.train_rows < model.data.train_rows + 10
    assert {*to_dict(fitted.recommend(bot))[0]} == {f"i{i}" for i in range(25, 30)}


@pytest.mark.long
def test_the_example_runs(capsys):
    runpy.run_path(str(ROOT / "examples" / "recommend.py"), run_name="__main__")
    _, after_jazz, like_opera = capsys.readouterr().out.splitlines()
    assert after_jazz.count("jazz") == 5
    assert like_opera.count("opera") == 4


def test_spark_trains_and_ranks_like_pandas(model, spark):
    events = spark.createDataFrame(make_events()).repartition(2)
    np.testing.assert_array_equal(train(events).params, model.params)
    lists = model.recommend(events, 3, users=spark.createDataFrame([(2**40,), (0,)], ["user"]))
    assert lists.dtypes == [("user", "bigint"), ("recommendations", "array<struct<item:string,score:float>>")]
    expected = to_dict(model.recommend(make_events(), 3, users=[2**40, 0]))
    assert {user: [entry.item for entry in entries] for user, entries in lists.collect()} == expected


def test_spark_does_not_truncate_an_id_to_that_of_another_user(model, spark):
    events = spark.createDataFrame([(1, "i1", 0)], "user int, item string, time int")
    with pytest.raises(DataError, match="same type as column 'user'"):
        model.recommend(events, users=[2**32 + 1])
    with pytest.raises(Exception, match="same type as column 'user', int"):
        model.recommend(events, users=spark.createDataFrame([(1.5,)], ["user"])).collect()


def test_metrics_equal_sparks_ranking_evaluator(model, spark):
    rng = np.random.default_rng(0)
    later = pd.DataFrame({"user": 2**40 + rng.integers(130, size=400), "item": rng.integers(33, size=400), "time": 9})
    past = make_events()
    frames = map(spark.createDataFrame, (past, later.assign(item="i" + later.item.astype(str))))
    scores = model.evaluate_recommendations(*frames, k=4)
    lists = to_dict(model.recommend(past, 4, users=later))
    rows = [([float(i[1:]) for i in lists[user]], [*{*map(float, own)}]) for user, own in later.groupby("user").item]
    ranked = spark.createDataFrame(rows, ["prediction", "label"])
    for name in ("ndcg", "recall"):
        assert scores[f"{name}_at_4"] == pytest.approx(RankingEvaluator(metricName=f"{name}AtK", k=4).evaluate(ranked))
    assert scores["hit_rate_at_4"] == pytest.approx(np.mean([bool({*a} & {*b}) for a, b in rows]))


def test_the_estimator_has_the_methods_of_als(spark, tmp_path, caplog):
    rows = make_events(20, 10, range(4)).set_axis(["id", "song", "day"], axis=1).assign(rating=1)
    events = spark.createDataFrame(pd.concat([rows, rows.assign(song="disliked", rating=0)]))
    estimator = NeuralNetworkRecommender(userCol="id", itemCol="song", rank=8, maxIter=1, regParam=0.1, numWorkers=1)
    assert "regParam" in caplog.text
    Pipeline(stages=[estimator.setTimeCol("day")]).fit(events).save(str(tmp_path / "model"))
    (model,) = PipelineModel.load(str(tmp_path / "model")).stages
    users, items = (dict(table.collect()) for table in (model.userFactors, model.itemFactors))
    assert (len(users), len(items), model.rank) == (20, 10, 8)
    seen = {*zip(rows.id, rows.song, strict=True)}
    scores = {(u, i): np.dot(users[u], items[i]) for u in users for i in items if (u, i) not in seen}
    ranked = sorted(scores, key=scores.get, reverse=True)

    lists = model.recommendForAllUsers(2).collect()
    assert {row.id: [e.song for e in row.recommendations] for row in lists} == {
        user: [i for u, i in ranked if u == user][:2] for user in users
    }
    pairs = spark.createDataFrame([(2**40, "i9"), (0, "i9"), (2**40, "disliked")], ["id", "song"])
    assert model.recommendForUserSubset(pairs, 2).count() == 1
    ((song, best),) = model.recommendForItemSubset(pairs, 3).collect()
    assert [e.rating for e in best] == pytest.approx([scores[u, i] for u, i in ranked if i == song][:3], abs=1e-5)
    predicted = sorted(model.transform(pairs).collect())
    np.testing.assert_allclose([row.prediction for row in predicted], [np.nan, np.nan, scores[2**40, "i9"]], atol=1e-5)
    assert model.setColdStartStrategy("drop").transform(pairs).count() == 1
    with pytest.raises(ConfigError, match="implicitPrefs"):
        estimator.setImplicitPrefs(False).fit(events)


@pytest.mark.long
def test_retraining_adds_items_and_is_gated_on_later_events(tmp_path):
    new = make_events(days=range(4, 9), prefix="new").eval("user = -user")
    events = pd.concat([make_events(days=range(9)), new])
    lake = Tables(
        {day: pa.Table.from_pandas(rows, preserve_index=False) for day, rows in events.groupby(events.time // 4)}
    )
    sections = {
        "interactions": {"time": "time", "width": 16},
        "optimizer": {"name": "adam", "lr": 0.02},
        "training": {"epochs": 4, "workers": 1},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "evaluation": {"holdout": 1},
        "registry": {"path": "registry", "name": "songs"},
    }
    config = from_dict(sections, folder=str(tmp_path))
    registry = Registry.at(config.registry.path, config.registry.name)
    assert run_night(config, registry, lake, 1).decision == "promoted"
    second = run_night(config, registry, lake, 2)
    evaluation = second.record["evaluation"]
    assert (second.decision, evaluation["metric"]) == ("promoted", "ndcg_at_10")
    assert evaluation["score"]["champion"] <= 0.5 < 0.8 < evaluation["score"]["challenger"]


def test_new_item_numbers_are_no_drift(spark, tmp_path):
    events = make_events(days=range(2)).eval("item = user + time").eval("day = time")
    events.to_parquet(tmp_path / "lake", partition_cols=["day"], index=False)
    sections = {
        "interactions": {"time": "time"},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "evaluation": {"holdout": 1},
    }
    config = from_dict(sections, folder=str(tmp_path))
    with LakeTable(config, spark) as lake:
        manifest = lake.list_partitions("1")
        window = plan_training_window(config.window, config.evaluation, manifest, None)
        report = lake.check_data_quality(lake.read_training_window(manifest, window), window, None)
    assert report.rows == {"0": 120}
    assert report.now["item"].low is None  # no range is recorded to compare later ids with


@pytest.mark.parametrize(("copies", "repeats", "is_told"), [(3, False, True), (3, True, False), (1, False, False)])
def test_a_fit_tells_if_it_ignores_most_events_as_repeats(caplog, copies, repeats, is_told):
    events = pa.Table.from_pandas(pd.concat([make_events()] * copies), preserve_index=False)
    Recommendation(dataclasses.replace(SPEC, repeats=repeats)).fit_state(events, None)
    assert ("interactions.repeats = true" in caplog.text) is is_told
