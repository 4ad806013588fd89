"""Recommendations from events as businesses keep them: times as text, ratings, anonymous rows, changing sources."""

import pickle
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.apps.recommendation.catalog import Catalog
from sparkdl.apps.recommendation.task import Recommendation
from sparkdl.backends.spark.serialization import hash_content
from sparkdl.errors import ConfigError, DataError
from sparkdl.ml import NeuralNetworkRecommender

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = sparkdl.Interactions("user", "item", time="time", width=8, window=4, negatives=16)
EVENTS = pd.DataFrame([(u, (u + day) % 40, day) for u in range(200) for day in range(6)], columns=list(SPEC.columns))
BRIEFLY = {"workers": 1, "training": {"epochs": 1}}


@pytest.fixture(scope="module")
def model():
    return sparkdl.fit(EVENTS, "recommender", SPEC, **BRIEFLY)


def cut(events, spec=SPEC):
    task = Recommendation(spec)
    rows = task.open_frame(events)
    return task.fit_state(rows, None).make_training_examples(rows)


@pytest.mark.parametrize(
    "write",
    [
        lambda times: times.dt.strftime("%Y-%m-%d %I:%M %p"),
        lambda times: times.dt.strftime("%d/%m/%Y %H:%M"),
        lambda times: times.dt.strftime("%b %d, %Y %I:%M %p"),
        lambda times: [t.tz_localize("UTC").tz_convert(f"Etc/GMT{t.hour - 12:+d}").isoformat() for t in times],
        lambda times: (times - times.min()).dt.total_seconds().astype(int).astype(str),
    ],
    ids=["AM and PM", "day-first", "month names", "offsets", "seconds"],
)
@pytest.mark.quick_sample
def test_times_as_text_are_ordered_as_times(write):
    events = EVENTS[:120]
    times = pd.Timestamp("2024-01-31 02:00") + pd.to_timedelta(7 * events.time, "h")
    assert cut(events.assign(time=write(times))).equals(cut(events))


def test_text_that_is_no_time_is_refused():
    with pytest.raises(DataError, match="'Monday'"):
        cut(EVENTS.assign(time="Monday"))


def test_empty_anonymous_and_disliked_events_teach_nothing(caplog):
    others = pd.DataFrame({"user": [None, None, 3], "item": [None, 7, 30], "time": [None, 1, 2], "stars": [None, 5, 1]})
    events = pd.concat([EVENTS.assign(stars=4), others]).astype("Int64")
    assert cut(events, replace(SPEC, rating="stars", min_rating=4)).equals(cut(EVENTS))
    assert "skipping 1 events without a value in column 'user'" in caplog.text
    with pytest.raises(ConfigError, match="min_rating"):
        replace(SPEC, rating="stars")


def test_a_disliked_item_is_not_recommended_again(model):
    task = Recommendation(replace(SPEC, rating="stars", min_rating=4), model.bound_task.state, model.bound_task.arrays)
    events = pa.table({"user": [1, 1, 2], "item": [5, 6, 7], "time": [0, 1, 0], "stars": [5, 1, 1]})
    lists = task.recommend(model._network, events, k=40)["recommendations"].to_pylist()
    assert [{*range(40)} - {entry["item"] for entry in each} for each in lists] == [{5, 6}, {7}]
    liked = model.recommend(events[:1], k=40)["recommendations"][0].as_py()
    assert [entry["item"] for entry in lists[0]] == [entry["item"] for entry in liked if entry["item"] != 6]


def test_an_event_on_both_sides_of_an_evaluation_counts_once(model):
    past, later = EVENTS[EVENTS.time < 5], EVENTS[EVENTS.time == 5]
    expected = model.evaluate_recommendations(past, later)
    for sides in [(past, EVENTS[EVENTS.time > 3]), (past, EVENTS), (EVENTS, later)]:
        assert model.evaluate_recommendations(*sides) == pytest.approx(expected)


def test_other_item_ids_are_refused_but_new_items_are_not(model, monkeypatch):
    renamed = EVENTS.assign(item=EVENTS.item + 1000)
    for call in (model.recommend, model.evaluate):
        with pytest.raises(DataError, match=r"must know some of the items.*1000"):
            call(renamed)
    assert len(model.recommend(renamed[:12])) == 2
    assert len(model.recommend(renamed[:0], users=[1, 2])) == 2
    monkeypatch.setattr("sparkdl.apps.recommendation.task.CHECKED_EVENTS", 600)
    assert len(model.recommend(pd.concat([renamed, EVENTS[:1]]))) == 200


def test_an_event_with_a_placeholder_time_is_skipped(model):
    events = EVENTS.assign(time=[f"2024-01-0{day + 1}" for day in EVENTS.time])
    odd = pd.concat([events, pd.DataFrame({"user": [3], "item": [30], "time": ["9999-12-31"]})])
    assert Recommendation(SPEC).fit_state(pa.table(odd), None).state["events"] == 1000
    assert model.recommend(odd).equals(model.recommend(events))
    assert not model.recommend(odd[-1:]).equals(model.recommend(odd[:0], users=[3]))


def test_random_events_do_not_beat_popularity():
    for seed in range(4):
        events = EVENTS.assign(item=np.random.default_rng(seed).integers(0, 40, len(EVENTS)))
        assert sparkdl.fit(events, "recommender", SPEC, **BRIEFLY).verdict.beats_baseline is False


@pytest.mark.parametrize("count", [0, 1, 2, 7, 64])
@pytest.mark.parametrize("write", [int, "ü{}".format])
def test_the_catalog_finds_what_a_dict_finds(count, write):
    ids = [write(number) for number in np.random.default_rng(0).permutation(100)[:count] - 50]
    wanted = pa.array([None, *map(write, range(-60, 60))])
    numbers = {item: number for number, item in enumerate(ids, 1)}
    found = Catalog(pa.array(ids, wanted.type), np.ones(count)).find(wanted)
    assert found.tolist() == [numbers.get(item, 0) for item in wanted.to_pylist()]


def test_a_catalog_with_leading_spaces_finds_both_spellings():
    assert Catalog(pa.array([" b", " a"]), np.ones(2)).find(pa.array(["a", " b", "c"])).tolist() == [2, 1, 0]


@pytest.mark.long
def test_a_changing_source_is_read_once_and_a_stage_outlives_it(spark, tmp_path):
    path = str(tmp_path / "events")
    spark.range(0, 6000, 1, 2).selectExpr("id div 10 user", "id % 50 item", "id % 10 time").write.parquet(path)
    events = spark.read.parquet(path).where("pmod(xxhash64(user, current_timestamp()), 5) = 0")
    stage = NeuralNetworkRecommender(timeCol="time", rank=4, maxIter=1, numWorkers=1).fit(events)
    users = sorted(row.id for row in stage.userFactors.collect())
    assert len(users) == stage.trained.data.train_rows == stage.trained.bound_task.state["users"]
    spark.range(3).selectExpr("id user", "id item", "id time").write.parquet(path, mode="overwrite")
    assert sorted(row.user for row in stage.recommendForAllUsers(1).collect()) == users


def test_repeated_calls_share_one_broadcast_with_the_sorted_catalog(model):
    task = Recommendation(model.bound_task.source, model.bound_task.state, model.bound_task.arrays)
    digests = set()
    for _ in range(2):
        recommender = task.create_recommender(model._network)
        digests.add(hash_content(recommender))
        task.recommend(model._network, pa.table(EVENTS))
    assert len(digests) == 1
    assert "_sorted_positions" in vars(pickle.loads(pickle.dumps(recommender)).catalog)


def test_with_repeats_the_last_rating_decides(model):
    spec = replace(SPEC, rating="stars", min_rating=4, repeats=True)
    task = Recommendation(spec, model.bound_task.state, model.bound_task.arrays)
    events = pa.table(
        {"user": [1] * 6 + [2], "item": [5, 6, 6, 7, 7, 99, 8], "time": range(7), "stars": [5, 5, 1, 1, 5, 1, 1]}
    )
    lists = task.recommend(model._network, events, k=40)["recommendations"].to_pylist()
    assert [{*range(40)} - {entry["item"] for entry in each} for each in lists] == [{6}, {8}]


def test_versions_that_like_other_events_have_other_goals():
    specs = [SPEC, *(replace(SPEC, rating="stars", min_rating=lowest) for lowest in (3, 4))]
    assert len({Recommendation(spec).describe_goal() for spec in specs}) == 3


def test_an_option_of_forecasts_is_refused(model):
    with pytest.raises(ConfigError, match="--mean does not apply"):
        model.bound_task.score_frame(model, EVENTS, mean=True)
