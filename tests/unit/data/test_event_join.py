"""The point-in-time join in memory."""

from datetime import date, datetime, timedelta

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from sparkdl import attach_events
from sparkdl.errors import SparkdlError
from tests.support.event_tables import (
    REFUSED,
    SEEN,
    TIME_PAIRS,
    check_histories,
    check_keys_and_fields,
    draw_case,
    list_seen,
)

ROWS = pd.DataFrame({"user": [2, 1, 9], "day": pd.to_datetime(["2024-03-10"] * 3)}, index=["c", "a", "c"])
ORDERS = pd.DataFrame(
    {"user": [1, 1, 2], "day": ["2024-03-08 12:00", "2024-03-10 00:00", "2024-03-01"], "n": [5, 6, 7]}
)


def attach(rows=ROWS, events=ORDERS, **options):
    return attach_events(rows, events, **{"key": "user", "time": "day", **options})


@pytest.mark.parametrize("times", TIME_PAIRS, ids="/".join)
def test_rows_see_exactly_the_latest_events_before_their_time(times):
    for seed in range(3):
        rows, events, options, expected = draw_case((seed, TIME_PAIRS.index(times)), times)
        if seed == 2 and "integer" not in times:  # whose nulls would round them
            rows, events = rows.to_pandas(), events.to_pandas().sample(frac=1, random_state=0)
        histories = pa.array(attach_events(rows, events, **options)["events"]).to_pylist()
        check_histories(histories, expected, options["delay"])


def test_pandas_rows_keep_their_order_and_index():
    result = attach()
    pd.testing.assert_frame_equal(result.drop(columns="events"), ROWS)
    assert "events" not in ROWS
    assert result["events"].tolist() == [
        [{"day": datetime(2024, 3, 1), "age": 9.0, "n": 7}],
        [{"day": datetime(2024, 3, 8, 12), "age": 1.5, "n": 5}],
        [],
    ]


def test_pandas_result_survives_parquet(tmp_path):
    attach().to_parquet(tmp_path / "rows.parquet")
    assert [len(history) for history in pd.read_parquet(tmp_path / "rows.parquet")["events"]] == [1, 1, 0]


def test_other_names_and_a_field_called_age():
    events = ORDERS.rename(columns={"user": "buyer", "day": "at", "n": "Age"}).assign(kind=pd.Categorical([*"aba"]))
    options = {"event_key": "buyer", "event_time": "at", "column": "orders", "delay": timedelta(hours=36)}
    assert attach(events=events, **options)["orders"].tolist()[:2] == [
        [{"at": datetime(2024, 3, 1), "age_": 9.0, "Age": 7, "kind": "a"}],
        [],
    ]
    assert list(attach(events=events, fields="kind", **options)["orders"].iloc[0][0]) == ["at", "age", "kind"]


def test_structs_give_their_members_and_lists_are_left_out():
    events = ORDERS.assign(cart=[{"size": size, "shop": "a"} for size in (1, 2, 3)], items=[[1]] * 3)
    assert list(attach(events=events)["events"].iloc[0][0]) == ["day", "age", "n", "cart.size", "cart.shop"]
    assert list(attach(events=events, fields="cart")["events"].iloc[0][0]) == ["day", "age", "cart.size", "cart.shop"]
    assert attach(events=events, fields="cart.size")["events"].iloc[0][0]["cart.size"] == 3


def list_histories(rows, events):
    return attach(rows, events, time="at")["events"].to_pylist()


@pytest.mark.parametrize(("now", "times", "seen"), SEEN.values(), ids=SEEN)
def test_an_event_that_may_follow_the_row_is_hidden(now, times, seen):
    assert list_seen(list_histories, now, times) == seen


@pytest.mark.parametrize(("now", "times", "message"), REFUSED.values(), ids=REFUSED)
def test_numbers_that_are_not_in_one_unit_are_refused(now, times, message):
    with pytest.raises(SparkdlError, match=message):
        list_seen(list_histories, now, times)


def test_keys_and_fields():
    check_keys_and_fields(list_histories)


def test_instants_beside_local_clocks_need_a_zone():
    events = ORDERS.assign(day="2024-03-08 12:00+09:00", paid=pd.Timestamp("2024-03-09", tz="UTC"))
    with pytest.raises(SparkdlError, match=r"'paid'.*zone="):
        attach(events=events)
    assert len(attach(events=events, zone="Asia/Tokyo")["events"].iloc[0]) == 1


def test_a_result_beyond_the_memory_is_refused():
    table = pa.table({"user": np.zeros(10**6, int), "day": np.arange(10**6)})
    with pytest.raises(SparkdlError, match=r"499,999,500,000 attached events.*latest"):
        attach(table, table, latest=10**6)


def test_zone_places_the_start_of_a_date():
    rows = pd.DataFrame({"user": [1], "day": [date(2024, 3, 10)]})
    events = pd.DataFrame({"user": [1], "day": pd.to_datetime(["2024-03-09 20:00Z"])})
    assert len(attach(rows, events)["events"][0]) == 1
    assert len(attach(rows, events, zone="Asia/Tokyo")["events"][0]) == 0


def test_empty_tables():
    assert attach(events=ORDERS[:0])["events"].tolist() == [[], [], []]
    assert attach(events=pd.DataFrame({"user": [], "day": []}))["events"].tolist() == [[], [], []]
    assert attach(rows=ROWS[:0])["events"].tolist() == []


def test_one_key_with_a_million_events():
    events = pa.table({"user": np.zeros(10**6, int), "day": np.arange(10**6)[::-1]})
    rows = pa.table({"user": np.zeros(5000, int), "day": np.arange(1, 5001) * 200})
    found = attach(rows, events)["events"].combine_chunks().flatten().field("day").to_numpy()
    np.testing.assert_array_equal(found.reshape(-1, 100), rows["day"].to_numpy()[:, None] + np.arange(-100, 0))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"latest": 0}, "latest.*0"),
        ({"delay": -1}, "delay.*-1"),
        ({"delay": "2h"}, "delay.*2h"),
        ({"event_key": ["user", "n"]}, "event_key"),
        ({"key": "usr"}, "'usr' is not in the data"),
        ({"fields": ["m"]}, "'m' is not in the data"),
        ({"column": "day"}, "already have a column 'day'"),
        ({"event_time": "n"}, "'n' of the events has type int64"),
        ({"time": "user", "delay": timedelta(1)}, "timedelta"),
        ({"events": ORDERS.assign(day="03/10/2024")}, "ISO 8601.*03/10/2024"),
        ({"events": ORDERS.assign(user=True)}, "'user' of the events has type bool"),
        ({"events": ORDERS.assign(n=[[1]] * 3), "fields": "n"}, "'n' is nested"),
        ({"rows": ROWS.assign(day=ROWS.day.dt.to_period("M"))}, "'day' holds periods"),
        ({"events": "orders.csv"}, "events must be.*got str"),
    ],
)
def test_bad_arguments_are_refused(options, message):
    with pytest.raises(SparkdlError, match=message):
        attach(**options)


@pytest.mark.parametrize("zone", [None, "UTC", "Asia/Tokyo"])
def test_a_column_of_midnights_holds_dates(zone):
    rows = pd.DataFrame({"user": 1, "day": pd.DatetimeIndex(["2024-03-10 09:00", "2024-03-11 00:00"], tz=zone)})
    events = pd.DataFrame({"user": 1, "day": pd.DatetimeIndex(["2024-03-09", "2024-03-10", None], tz=zone)})
    assert [len(history) for history in attach(rows, events)["events"]] == [1, 2]
    events.loc[2, "day"] = pd.Timestamp("2024-03-12 01:00", tz=zone)
    assert [len(history) for history in attach(rows, events)["events"]] == [1, 2]
