"""Approximate recommendations, compared with exact ones."""

import pickle
import sys
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.apps.recommendation import item_index
from sparkdl.apps.recommendation.ranking import select_top_k
from sparkdl.errors import ConfigError, MissingDependencyError
from sparkdl.ml import NeuralNetworkRecommender

pytest.importorskip("faiss")
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

RNG = np.random.default_rng(0)
USERS = np.repeat(np.arange(1500), 8)
EVENTS = pd.DataFrame({"user": USERS, "item": USERS % 60 * 50 + RNG.integers(50, size=len(USERS))})
SPEC = sparkdl.Interactions(width=18, approximate=True)
NOTHING = np.empty(0, int), np.empty(0, int)


@pytest.fixture(autouse=True)
def searches(monkeypatch):
    """Index small catalogs too, and record the number of queries in each use of an index."""
    counts = []
    original = item_index.ItemIndex.select_top_k

    def select(self, queries, *args):
        counts.append(len(queries))
        return original(self, queries, *args)

    monkeypatch.setattr(item_index, "MIN_ROWS", 1000)
    monkeypatch.setattr(item_index.ItemIndex, "select_top_k", select)
    return counts


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("recommender") / "model"
    sparkdl.fit(EVENTS, "recommender", SPEC, workers=1, training={"epochs": 5}).save(folder)
    return folder


def read_pairs(lists):
    return {(key, entry["item"]): entry["score"] for key, entries in lists.to_numpy() for entry in entries}


def assert_close(found, exact):
    found, exact = read_pairs(found), read_pairs(exact)
    assert len(found) == len(exact)
    shared = found.keys() & exact.keys()
    assert len(shared) >= 0.95 * len(exact)
    np.testing.assert_allclose([found[pair] for pair in shared], [exact[pair] for pair in shared], atol=1e-4)


@pytest.mark.parametrize("options", [{}, {"k": 40}, {"exclude_seen": False}, {"items": list(range(0, 3000, 2))}])
def test_lists_have_most_of_the_best_items_and_their_exact_scores(saved, options, searches):
    model = sparkdl.load(saved)
    exact = model.recommend(EVENTS, approximate=False, **options)
    assert not searches
    found = model.recommend(EVENTS, **options)
    assert sum(searches[-2:]) == 1500
    assert_close(found, exact)
    assert read_pairs(found).keys().isdisjoint(map(tuple, EVENTS.to_numpy())) == options.get("exclude_seen", True)
    assert all(item % 2 == 0 for _, item in read_pairs(found)) == ("items" in options)


def test_similar_items_and_metrics_use_the_index(saved, searches):
    model = sparkdl.load(saved)
    assert_close(model.similar_items(), model.similar_items(approximate=False))
    assert searches[-1] == EVENTS.item.nunique()
    model.evaluate_recommendations(EVENTS[:7], EVENTS[7:8])
    assert searches[-1] == 1


def test_an_index_is_built_once_and_follows_the_weights(saved, searches):
    model = sparkdl.load(saved)
    whole = read_pairs(model.recommend(EVENTS))
    searches.clear()
    assert read_pairs(model.recommend(EVENTS[:8])).keys() <= whole.keys()
    assert searches == [1]
    other = replace(model, params=model.params[::-1].copy())
    assert_close(other.recommend(EVENTS), other.recommend(EVENTS, approximate=False))
    assert pickle.loads(pickle.dumps(model.bound_task)).state == model.bound_task.state


def test_longer_lists_reuse_the_index(saved, searches):
    model = sparkdl.load(saved)
    model.recommend(EVENTS[:8], k=2)
    first = model.bound_task._indexes[False].index
    longer = model.recommend(EVENTS[:8], k=30)
    assert model.bound_task._indexes[False].index.serialized is first.serialized
    assert read_pairs(longer) == read_pairs(sparkdl.load(saved).recommend(EVENTS[:8], k=30))


def test_queries_that_exclude_most_rows_still_get_full_lists():
    table = RNG.normal(size=(10_000, 6)).astype(np.float32)
    queries = table[:3]
    excluded = np.repeat([0, 2], [9997, 3000]), np.concatenate([np.arange(9997), np.arange(3000)])
    index = item_index.build_index(table).calibrate(table[:50], table, 5, NOTHING)
    found = index.select_top_k(queries, table, 5, excluded)
    assert np.bincount(found.owners).tolist() == [3, 5, 5]
    assert found.items[:3].tolist() == select_top_k(queries, table, 5, excluded).items[:3].tolist()
    assert found.items[-5:].min() >= 3000


def test_spark_gets_the_same_lists(saved, spark):
    model = sparkdl.load(saved)
    found = read_pairs(model.recommend(spark.createDataFrame(EVENTS)).toPandas())
    expected = read_pairs(model.recommend(EVENTS))
    # Spark forms other batches, whose rounding can swap two nearly tied items at the end of a list.
    np.testing.assert_allclose(sorted(found.values()), sorted(expected.values()), atol=1e-4)
    assert len(found.keys() - expected.keys()) <= 2


def test_the_estimator_searches_approximately(spark, searches):
    model = NeuralNetworkRecommender(rank=8, maxIter=2, approximate=True).fit(spark.createDataFrame(EVENTS))
    found = model.recommendForAllUsers(5).collect()
    assert searches  # of the calibration
    exact = model.setApproximate(False).recommendForAllUsers(5).collect()
    pairs = [{(row.user, entry.item) for row in rows for entry in row.recommendations} for rows in (found, exact)]
    assert len(pairs[0] & pairs[1]) >= 0.9 * 5 * 1500


def test_errors_come_before_the_training(saved, monkeypatch):
    with pytest.raises(ConfigError, match="approximate must be True, False or None"):
        sparkdl.load(saved).recommend(EVENTS, approximate="yes")
    monkeypatch.setitem(sys.modules, "faiss", None)
    with pytest.raises(MissingDependencyError, match="pip install faiss-cpu"):
        sparkdl.fit(EVENTS, "recommender", SPEC, workers=1)
    assert len(sparkdl.load(saved).recommend(EVENTS, approximate=False)) == 1500


@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_an_mlflow_model_requires_faiss(saved, tmp_path):
    pytest.importorskip("mlflow")
    from sparkdl.tracking.mlflow_model import package_model

    assert "faiss-cpu==" in (package_model(sparkdl.load(saved), tmp_path) / "requirements.txt").read_text()


def test_a_server_builds_the_index_or_fails_before_the_first_request(saved, searches, monkeypatch):
    pytest.importorskip("starlette")
    from sparkdl.serve.follower import ModelFollower

    ModelFollower(lambda: ("1", sparkdl.load(saved)))
    assert searches
    monkeypatch.setitem(sys.modules, "faiss", None)
    with pytest.raises(MissingDependencyError):
        ModelFollower(lambda: ("1", sparkdl.load(saved)))
