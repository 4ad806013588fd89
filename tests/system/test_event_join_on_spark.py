"""The point-in-time join on Spark, alone and in retraining."""

from contextlib import closing

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest

from sparkdl import attach_events, config, lake, load
from sparkdl._base.versions import create_dataframe
from sparkdl.errors import ConfigError, ConflictError, DataError
from sparkdl.fitting.run import refit
from sparkdl.lake.sources.factory import open_source
from sparkdl.lake.sources.query import QuerySource
from tests.support.event_tables import (
    REFUSED,
    SEEN,
    TIME_PAIRS,
    check_histories,
    check_keys_and_fields,
    draw_case,
    list_seen,
)


def compare_with_local_join(spark, times):
    rows, events, options, expected = draw_case(TIME_PAIRS.index(times), times)
    previous = spark.conf.get("spark.sql.session.timeZone")
    spark.conf.set("spark.sql.session.timeZone", "Europe/Paris")
    try:
        joined = attach_events(create_dataframe(spark, rows), create_dataframe(spark, events).repartition(3), **options)
        found = joined.toArrow().sort_by("number")
    finally:
        spark.conf.set("spark.sql.session.timeZone", previous)
    local = attach_events(rows, events, **options).sort_by("number")
    assert found.cast(local.schema).to_pylist() == local.to_pylist()
    by_number = found["events"].to_pylist()
    check_histories([by_number[number] for number in rows["number"].to_pylist()], expected, options["delay"])


def test_spark_gives_the_local_result(spark):
    compare_with_local_join(spark, ("aware", "offset text"))


@pytest.mark.parametrize("times", TIME_PAIRS, ids="/".join)
def test_every_pair_of_time_types(spark, times):
    compare_with_local_join(spark, times)


@pytest.fixture
def list_histories(spark):
    def attach(*tables):
        joined = attach_events(*(create_dataframe(spark, each) for each in tables), key="user", time="at")
        return joined.toArrow()["events"].to_pylist()

    return attach


@pytest.mark.parametrize(("now", "times", "seen"), SEEN.values(), ids=SEEN)
def test_an_event_that_may_follow_the_row_is_hidden(list_histories, now, times, seen):
    assert list_seen(list_histories, now, times) == seen


@pytest.mark.parametrize(("now", "times", "message"), REFUSED.values(), ids=REFUSED)
def test_numbers_that_are_not_in_one_unit_are_refused(list_histories, now, times, message):
    with pytest.raises(DataError, match=message):
        list_seen(list_histories, now, times)


def test_keys_and_fields(list_histories):
    check_keys_and_fields(list_histories)


def test_keys_follow_their_collation(spark):
    rows = spark.sql("SELECT collate('Ann', 'UTF8_LCASE') AS name, DATE'2024-01-05' AS day")
    events = spark.sql("SELECT explode(array('ann', 'ANN', 'Bob')) AS name, TIMESTAMP'2024-01-02 10:00' AS day")
    assert len(attach_events(rows, events, key="name", time="day").first().events) == 2


def test_a_column_of_midnights_holds_dates(spark):
    rows = spark.sql("SELECT 1 AS user, TIMESTAMP'2024-03-10 09:00:00' AS at")
    events = spark.sql("SELECT 1 AS user, explode(array(TIMESTAMP'2024-03-09', TIMESTAMP'2024-03-10', NULL)) AS at")
    assert len(attach_events(rows, events, key="user", time="at").first().events) == 1


@pytest.mark.parametrize(
    ("returned", "kind"),
    [
        ("TIMESTAMP'2024-03-09'", "timestamp"),
        ("'2024-03-09T10:00+09:00'", "timestamp"),
        ("'2024-03-09T10:00'", "timestamp_ntz"),
    ],
)
def test_the_time_of_an_event_has_a_zone_if_a_field_has_one(spark, returned, kind):
    rows = spark.sql("SELECT 1 AS user, DATE'2024-03-10' AS at")
    events = spark.sql(f"SELECT 1 AS user, '2024-03-08T09:00' AS at, {returned} AS returned")
    joined = attach_events(rows, events, key="user", time="at", zone="Asia/Tokyo")
    assert joined.selectExpr("typeof(events[0].at)").first()[0] == kind
    local = attach_events(rows.toArrow(), events.toArrow(), key="user", time="at", zone="Asia/Tokyo")
    assert joined.toArrow()["events"].to_pylist() == local["events"].to_pylist()


def test_local_events_and_unusual_columns(spark):
    rows = spark.sql("SELECT 1 AS User, DATE'2024-03-10' AS `a.day`, map('k', 1) AS known, 2 AS key0")
    events = pd.DataFrame({"user": [1], "a.day": pd.to_datetime(["2024-03-08"]), "age": pd.Categorical(["old"])})
    joined = attach_events(rows, events, key="user", time="a.day")
    assert joined.columns == [*rows.columns, "events"]
    (row,) = joined.collect()
    assert row[:4] == rows.first()
    assert (row.events[0].age_, row.events[0].age) == (2.0, "old")
    with pytest.raises(Exception, match=r"ISO 8601.*10/03/2024"):
        attach_events(rows, events.assign(**{"a.day": "10/03/2024"}), key="user", time="a.day").collect()


CONFIG = """
[data]
features = ["x", "orders"]
label = "y"
task = "regression"
key = ["user"]
[training]
epochs = 2
workers = 1
dashboard = false
[evaluation]
margin = 100.0
holdout_fraction = 0.2
[registry]
path = "registry"
name = "m"
[monitor]
path = "scored"
[lake]
path = "lake"
partition = "day"
[[lake.events]]
path = "orders"
format = "{form}"
column = "orders"
key = "user"
time = "day"
event_time = "at"
latest = 5
delay = 0.5
"""
JOIN = {"column": "orders", "key": "user", "time": "day", "event_time": "at", "latest": 5, "delay": 0.5}
PERSON = 7


def write_orders(folder, orders, form):
    if form == "delta":
        pytest.importorskip("deltalake").write_deltalake(folder / "orders", orders, mode="overwrite")
    else:
        (folder / "orders").mkdir(exist_ok=True)
        pq.write_table(orders, folder / "orders" / "part-0.parquet")


def write_lake(folder, form):
    rng = np.random.default_rng(0)
    users = rng.integers(0, 60, 900)
    times = np.datetime64("2024-03-01", "us") + rng.integers(-120, 120, 900).astype("timedelta64[h]")
    shops = np.where(users == PERSON, "only-hers", "common")
    orders = pa.table({"user": users, "at": times, "price": rng.random(900), "shop": shops})
    days = np.datetime64("2024-03-01") + np.arange(4).repeat(60)
    rows = pa.table({"user": np.tile(np.arange(60), 4), "day": days, "x": rng.random(240), "y": rng.random(240)})
    pq.write_to_dataset(rows, folder / "lake", partition_cols=["day"])
    write_orders(folder, orders, form)
    (folder / "job.toml").write_text(CONFIG.format(form=form))
    return rows, orders, folder / "job.toml"


@pytest.mark.parametrize("form", ["parquet", "delta"])
def test_training_scoring_monitoring_and_erasure_share_the_join(spark, tmp_path, form):
    rows, orders, job = write_lake(tmp_path, form)
    registry = lake.Registry.at(str(tmp_path / "registry"), "m")
    lake.retrain(job, "2024-03-03")
    lake.score_partition(lake.ServedModel(registry), "2024-03-04", str(tmp_path / "scored"))
    scored = pq.read_table(tmp_path / "scored").sort_by("user")
    assert "orders" not in scored.column_names
    model = load(registry.require_production_version().model_path)
    expected = model.predict(attach_events(rows[180:], orders, **JOIN))
    np.testing.assert_allclose(np.ravel(scored["prediction"].to_pylist()), np.ravel(expected), atol=1e-4)
    (observation,) = lake.monitor(job, "2024-03-04").observations
    assert observation.missing["orders"] == 0

    assert not lake.erase(job).versions
    write_orders(tmp_path, orders.filter(pc.field("user") != PERSON), form)
    assert lake.erase(job, confirm=True, accept_worse=True, mask=["only-hers"]).versions == ("000001",)
    assert not lake.erase(job).versions


def test_events_that_change_during_the_listing_are_a_conflict(spark, tmp_path, monkeypatch):
    _, orders, job = write_lake(tmp_path, "parquet")
    summarize = QuerySource._summarize_partitions

    def rewrite_afterwards(*arguments):
        manifest = summarize(*arguments)
        write_orders(tmp_path, orders[:100], "parquet")
        return manifest

    monkeypatch.setattr(QuerySource, "_summarize_partitions", rewrite_afterwards)
    with closing(open_source(spark, config.load(job).lake)) as source, pytest.raises(ConflictError, match="orders"):
        source.list_partitions("2024-03-03")


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_the_gap_applies_on_spark_and_in_retraining(spark, tmp_path, monkeypatch, policy):
    stages = []
    combine = refit.combine_stages
    monkeypatch.setattr(refit, "combine_stages", lambda *models: stages.extend(models) or combine(*models))
    x = np.random.default_rng(0).random(12 * 80)
    rows = pa.table({"day": np.datetime64("2024-03-01") + np.arange(12).repeat(80), "x": x, "y": 2 * x})
    pq.write_to_dataset(rows, tmp_path / "lake", partition_cols=["day"])
    sections = {
        "data": {"features": ["x"], "label": "y", "task": "regression", "valid_time": "day", "valid_gap": 2},
        "model": {"name": "tabular", "hidden": 16, "members": 2, "bags": 1},
        "training": {"workers": 1, "epochs": 3},
        "window": {"policy": policy},
        "evaluation": {"margin": 100.0},
        "lake": {"path": "lake", "partition": "day"},
        "registry": {"path": "registry", "name": "m"},
    }
    job = config.from_dict(sections, folder=str(tmp_path))
    registry = lake.Registry.at(tmp_path / "registry", "m")
    for day in (11, 12):
        assert lake.retrain(job, f"2024-03-{day}", spark=spark).decision == "promoted"
        trained = registry.read_manifest(registry.require_production_version()).partition_values
        assert trained[-1] <= f"2024-03-{day - 2:02}"
    first, final = (each.data for each in stages[:2])
    assert first.train_rows + first.valid_rows < final.train_rows


def test_the_gap_of_a_numeric_time_is_not_taken_for_days(spark, tmp_path):
    rows = pa.table({"day": ["2024-03-01", "2024-03-05"], "month": [3, 3], "x": [0.5, 1.5], "y": [1.0, 2.0]})
    pq.write_to_dataset(rows, tmp_path / "lake", partition_cols=["day"])
    sections = {
        "data": {"features": ["x"], "label": "y", "task": "regression", "valid_time": "month", "valid_gap": 1},
        "lake": {"path": "lake", "partition": "day"},
        "registry": {"path": "registry", "name": "m"},
    }
    with pytest.raises(ConfigError, match=r"'month'.*lake\.label_delay"):
        lake.retrain(config.from_dict(sections, folder=str(tmp_path)), "2024-03-05", spark=spark)
