"""Blocked top-k, the catalog, and the histories and examples of the recommender."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.apps.recommendation import histories, ranking
from sparkdl.apps.recommendation.spec import Interactions
from sparkdl.apps.recommendation.task import Recommendation
from sparkdl.errors import ConfigError, DataError

TIMED = Interactions(time="time", window=3)


def fit_state(events, spec=TIMED, previous=None):
    return Recommendation(spec).fit_state(pa.table(events), previous)


def list_examples(task, events):
    """Return the ids in each training row and in each validation row."""
    ids = [None, *task.catalog.ids.to_pylist()]
    rows = task.make_training_examples(pa.table(events)).to_pylist()
    return [[[ids[i] for i in row["items"] if i] for row in rows if row["valid"] == flag] for flag in (False, True)]


@pytest.mark.parametrize("k", [1, 3, 8, 100])
@pytest.mark.parametrize("levels", [1, 3, 1000])
def test_blocked_top_k_equals_a_stable_sort(k, levels, monkeypatch):
    monkeypatch.setattr(ranking, "BLOCK_QUERIES", 4)
    monkeypatch.setattr(ranking, "BLOCK_ITEMS", 7)
    rng = np.random.default_rng(0)
    queries = rng.integers(-2, 3, (10, 2)).astype(np.float32)
    table = rng.integers(levels, size=(30, 2)).astype(np.float32)
    is_excluded = rng.random((10, 30)) < np.linspace(0, 1, 10)[:, None]
    lists = ranking.select_top_k(queries, table, k, np.nonzero(is_excluded))
    for owner, scores in enumerate(queries @ table.T):
        expected = [i for i in np.argsort(-scores, kind="stable") if not is_excluded[owner, i]][:k]
        assert lists.items[lists.owners == owner].tolist() == expected
        assert lists.scores[lists.owners == owner].tolist() == scores[expected].tolist()


@pytest.mark.parametrize(
    "ids", [["é", "", "b"], [2**63 - 1, -(2**63), 2**53 + 1], pa.array([2**64 - 1, 0, 5], pa.uint64()), [3.0, 1.0, 2.0]]
)
def test_the_catalog_keeps_ids_exactly_and_ranks_them_by_distinct_users(ids):
    items = pa.array(ids).take([2, 2, 2, 2, 0, 1, 0, 1, 0])
    task = fit_state({"user": [1] * 5 + [2, 2, 3, 3], "item": items, "time": range(9)})
    assert task.catalog.ids.to_pylist() == pa.array(ids).to_pylist()
    assert task.catalog.counts.tolist() == [3, 2, 1]


def test_fine_tuning_appends_new_items_to_the_catalog():
    old = fit_state({"user": [1, 1, 2], "item": ["b", "a", "b"], "time": [1, 2, 3]})
    new = fit_state({"user": [1, 1, 2], "item": ["c", "a", "c"], "time": [1, 2, 3]}, previous=old)
    assert new.catalog.ids.to_pylist() == ["b", "a", "c"]
    assert new.catalog.by_popularity.tolist() == [3, 2, 1]
    assert new.list_grown_tables(old) == {(3, 4)}


def test_each_event_but_the_first_is_one_target_and_validation_takes_the_last():
    events = {"user": np.repeat(np.arange(40), 17), "item": np.arange(680), "time": np.tile(np.arange(17), 40)}
    train, valid = list_examples(fit_state(events), events)
    assert all(row == list(range(row[0], row[0] + len(row))) and len(row) <= 4 for row in train + valid)
    held_out = [row[-1] for row in valid]
    assert sorted([item for row in train for item in row[1:]] + held_out) == [i for i in range(680) if i % 17]
    assert {item % 17 for item in held_out} == {15, 16}
    assert not {*held_out} & {item for row in train for item in row}


@pytest.mark.parametrize("repeats", [False, True])
@pytest.mark.parametrize("time", ["time", None])
def test_examples_depend_neither_on_the_row_order_nor_on_the_order_of_tied_ids(time, repeats):
    rng = np.random.default_rng(0)
    events = pa.table({"user": rng.integers(30, size=600), "item": rng.integers(50, size=600), "time": [1, 2] * 300})
    task = fit_state(events, Interactions(time=time, repeats=repeats))
    train, valid = list_examples(task, events)
    assert [train, valid] == list_examples(task, events.take(rng.permutation(600)))
    assert 0.4 < np.mean(np.concatenate([np.diff(row) > 0 for row in train])) < 0.6
    assert any(len({*row}) < len(row) for row in train) == repeats


def test_training_takes_only_the_latest_events_of_a_huge_history():
    events = {"user": np.zeros(50_000, int), "item": np.arange(50_000) % 7000, "time": np.arange(50_000)}
    train, valid = list_examples(fit_state(events, Interactions(time="time", repeats=True)), events)
    assert sum(len(row) - 1 for row in train) + len(valid) == histories.MAX_EVENTS - 1
    assert (train + valid)[-1][-1] == 49_999 % 7000


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"item": ["a", None, "b"]}, "'item'.*null for user 1"),
        ({"item": [1.0, 2.0, np.nan]}, "'item'.*null for user 2"),
        ({"time": [1, 2, None]}, "'time'.*null for user 2"),
        ({"item": [1.0, 2.5, 3.0]}, "'item'.*2.5"),
        ({"item": [True, False, True]}, "'item'.*bool"),
        ({"user": [1, 2, 3]}, "two different items.*'user'"),
    ],
)
def test_unusable_events_are_explained(change, message):
    with pytest.raises(DataError, match=message):
        fit_state({"user": [1, 1, 2], "item": ["a", "b", "a"], "time": [1, 2, 3]} | change)


@pytest.mark.parametrize(
    "options", [{"item": "user"}, {"item": "similar"}, {"time": 3}, {"width": 0}, {"window": 1.5}, {"repeats": "no"}]
)
def test_invalid_interactions_are_rejected(options):
    with pytest.raises(ConfigError, match=f"{next(iter(options))}|similar"):
        Interactions(**options)
