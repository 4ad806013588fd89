"""The server's rules for rows, promotions and the request log, without HTTP."""

from __future__ import annotations

import datetime as dt
import json
import tracemalloc
from contextlib import suppress
from functools import partial

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.errors import DataError
from sparkdl.serve.app import Limits, ScoringApp
from sparkdl.serve.board import Board
from sparkdl.serve.follower import ModelFollower, Standing
from sparkdl.serve.metrics import ServerMetrics, describe_health
from sparkdl.serve.models import LoadedModel, load_version
from sparkdl.serve.protocol import CSV, JSON, Query, parse_query
from sparkdl.serve.recent import MAX_BYTES, MIN_LATER_REQUESTS, RecentRequests
from sparkdl.serve.request_log import LogLayout, RequestLog
from sparkdl.storage.files import LocalFiles
from tests.support.task_cases import CASES

pytestmark = pytest.mark.usefixtures("one_core")

OLD = {"x": 0.5, "shop": "a"}
NEW = {"x": 0.5, "z": 1.5}


def train(*features):
    x, z, y = np.random.default_rng(0).normal(size=(3, 60))
    rows = pa.table({"x": x, "z": z, "shop": ["a", "b"] * 30, "y": y})
    model = {"name": "tabular", "bags": 1, "hidden": 8}
    return sparkdl.fit(rows, model, sparkdl.DataSpec(features, "y"), loss="mse", training={"epochs": 1}, workers=1)


@pytest.fixture(scope="module")
def old():
    return train("x", "shop")


@pytest.fixture(scope="module")
def new():
    return train("x", "z")


def predict(model, body, media_type=JSON):
    loaded = LoadedModel("1", model)
    text = body if media_type == CSV else json.dumps(body)
    return loaded.predict(parse_query(text.encode(), media_type, loaded.columns)).ravel()


@pytest.mark.parametrize(
    "body",
    [
        {"inputs": {"x": 1}},
        {"inputs": {"x": [1, 2]}},
        {"instances": [{"x": 1}]},
        {"dataframe_records": [{"x": 1, "shoq": "a"}, {"x": 1}]},
        {"dataframe_split": {"columns": ["x"], "data": [[1], [2]]}},
        "x\n1\n2\n",
    ],
)
def test_a_column_that_every_row_omits_is_refused_in_every_form(old, body):
    for model in (old, old.with_invalid_rows_allowed()):
        with pytest.raises(DataError, match=r"'shop'.*--allow-omitted"):
            predict(model, body, CSV if isinstance(body, str) else JSON)


@pytest.mark.parametrize("layout", ["dataframe_records", "instances", "inputs"])
def test_a_field_that_some_rows_omit_is_null(old, layout):
    rows = [{"x": 1}, {}, {"shop": "b"}]
    expected = old.predict([dict.fromkeys(OLD) | row for row in rows]).ravel()
    for model in (old, old.with_invalid_rows_allowed()):
        np.testing.assert_allclose(predict(model, {layout: rows}), expected, atol=1e-5, equal_nan=False)


@pytest.mark.long
@pytest.mark.parametrize("task", ["forecasting", "recommendation"])
def test_a_history_may_omit_a_null(task):
    case = CASES[task]
    table = case.make_rows(240, 0)
    loaded = load_version("1", case.fit(table, training={"epochs": 1}))
    first, *rows = table.to_pylist()
    name = "y" if "y" in first else "item"
    del first[name]
    expected = loaded.predict(Query([first | {name: None}, *rows], {}))
    pd.testing.assert_frame_equal(loaded.predict(Query([first, *rows], {})), expected)


@pytest.mark.long
def test_a_recommender_needs_the_user_column_and_counts_events_without_a_user():
    case = CASES["recommendation"]
    table = case.make_rows(240, 0)
    loaded = load_version("1", case.fit(table, training={"epochs": 1}), allows_omitted=True)
    anonymous = table.drop_columns("key").to_pylist()[:2]
    with pytest.raises(DataError, match="'key'"):
        loaded.predict(Query(anonymous, {}))
    rows = [*anonymous, *table.to_pylist()]
    assert loaded.count_unscored_rows(rows, loaded.predict(Query(rows, {}))) == 2


@pytest.mark.parametrize("params", [{}, {"named": True}], ids=str)
def test_metrics_count_omitted_values_and_unscored_rows(old, params):
    board = Board()
    app = ScoringApp(Server(old.with_invalid_rows_allowed()).models, None, Limits(1000, 1, 1), None, None, board)
    for rows in ([{"X": 1, "shop": None}, {}, {"x": "many"}], []):
        app._score(json.dumps({"inputs": rows, "params": params}).encode(), JSON)
    lines = ServerMetrics(board).encode().decode().splitlines()
    assert {"sparkdl_omitted_values_total 3.0", "sparkdl_unscored_rows_total 1.0"} <= {*lines}


def test_a_server_is_degraded_while_it_refuses_most_requests_after_a_switch(old, new):
    board = Board()
    versions = [("1", old)]

    def read_standing(name):
        return Standing(versions[-1][0], is_withdrawn=name != versions[-1][0])

    models = ModelFollower(lambda: versions[-1], read_standing=read_standing, board=board)
    app = ScoringApp(models, None, Limits(1000, 1, 1), None, None, board)

    def send(*rows):
        for row in rows:
            with suppress(DataError):
                app._score(json.dumps({"inputs": [row]}).encode(), JSON)
        return describe_health(board, with_message=False)["status"]

    assert send(*[NEW] * 5) == "degraded"  # as after a restart with another version
    assert send(OLD, *[NEW] * 5) == "ok"  # a faulty client
    versions.append(("2", new))
    models.refresh()
    assert send(OLD) == "ok"
    assert send(NEW, *[OLD] * 30) == "degraded"
    assert "sparkdl_refusing 1.0" in ServerMetrics(board).encode().decode()
    assert send(*[NEW] * 10) == "ok"
    assert send(*[NEW] * 40, *[OLD] * 11) == "ok"  # a faulty client of a version that has worked


def test_an_omitted_field_can_be_read_as_missing(old):
    loaded = LoadedModel("1", old, allows_omitted=True)
    expected = old.predict([{"x": 1, "shop": None}])[0]
    for rows in ([{"x": 1}], [OLD, {"x": 1}]):
        np.testing.assert_allclose(loaded.predict(Query(rows, {}))[-1], expected, rtol=1e-5)


def test_booleans_and_numbers_may_share_a_column(old):
    rows = [OLD | {"x": x} for x in (2, True)]
    np.testing.assert_allclose(predict(old, {"inputs": rows}), old.predict([OLD | {"x": x} for x in (2, 1)]).ravel())


def test_a_value_of_any_type_costs_only_its_own_row(old, monkeypatch):
    monkeypatch.setattr("sparkdl.serve.rows.MAX_SPLITS", 16)  # too few to isolate the invalid rows one by one
    values = [[1], [1, "a"], {}, {"a": 1}, 10**30, "\ud800", "many"]
    rows = [OLD | {"x": values[i // 2 % len(values)] if i % 2 else i} for i in range(140)]
    predictions = predict(old.with_invalid_rows_allowed(), {"inputs": rows})
    np.testing.assert_allclose(predictions[::2], old.predict(rows[::2]).ravel(), rtol=1e-4, atol=1e-5)
    assert all(np.isnan(y) for y, row in zip(predictions[1::2], rows[1::2], strict=True) if row["x"] != 10**30)


class Server:
    """A follower whose production version the test sets."""

    def __init__(self, model, hold_s=1000.0):
        self.production = "1", model
        self.models = ModelFollower(lambda: self.production, hold_s=hold_s)

    def promote(self, model):
        self.production = "2", model
        return self.poll()

    def poll(self):
        self.models.refresh()
        return self.models.state.version, self.models.state.cause

    def post(self, *rows):
        model, query = self.models.route(partial(parse_query, json.dumps({"inputs": rows}).encode(), JSON))
        assert not np.isnan(model.predict(query)).any()
        self.models.remember(model, query)
        return model.version


@pytest.mark.parametrize("skips_invalid", [False, True])
@pytest.mark.quick_sample
def test_a_rare_client_holds_back_a_version(old, new, skips_invalid):
    if skips_invalid:
        old, new = old.with_invalid_rows_allowed(), new.with_invalid_rows_allowed()
    server = Server(old)
    server.post(OLD)
    for _ in range(300):
        server.post(OLD | NEW)
    assert server.promote(new) == ("1", "refuses_requests")
    assert "z" in server.models.state.reason
    assert [server.post(row) for row in (OLD, OLD | NEW, NEW)] == ["1", "1", "2"]


def test_a_field_that_few_rows_have_holds_back_no_version(old, new):
    server = Server(old)
    server.post(OLD, OLD | NEW, *[OLD] * 100)
    assert server.promote(new) == ("2", "")
    rows = [{"a": {}}, {"a": {"b": 1}}, *[{"a": {}}] * 100]
    assert rows[1] in server.models.current.excerpt(Query(rows, {})).rows


def test_a_version_takes_over_once_the_clients_have_changed(old, new):
    server = Server(old, hold_s=1e-9)
    server.post(OLD)
    assert server.promote(new) == server.poll() == ("1", "refuses_requests")
    for _ in range(MIN_LATER_REQUESTS):
        assert server.post(NEW) == "2"
    assert server.poll() == ("2", "")


def test_the_first_request_decides_about_a_version_that_needs_more_columns(old, new):
    for row, version, cause in [(OLD, "1", "refuses_requests"), (OLD | NEW, "2", "")]:
        server = Server(old)
        assert server.promote(new) == ("1", "untested")
        assert server.post(row) == version
        assert server.poll() == (version, cause)
    assert Server(old).promote(old.with_invalid_rows_allowed()) == ("2", "")
    assert Server(old, hold_s=0).promote(new) == ("2", "")


def test_values_without_names_hold_back_a_version_with_another_order(new):
    server = Server(new)
    server.post([1, 2])
    assert server.promote(train("z", "x")) == ("1", "refuses_requests")


def test_recent_requests_expire_by_later_traffic_and_are_bounded():
    now = 0
    recent = RecentRequests(Board(), 60, lambda: now)
    recent.add(Query([OLD], {}))
    for now in [59] * 100 + [60]:
        recent.add(Query([NEW], {}))
        assert (Query([OLD], {}) in recent) == (now < 60)
    for i in range(40):
        recent.add(Query([{str(i): "a" * (MAX_BYTES // 16)}], {}))
    assert 0 < sum(len(str(query)) for query in recent) < MAX_BYTES


def test_a_log_that_cannot_be_written_keeps_its_rows_up_to_a_limit(old, tmp_path):
    served = LoadedModel("1", old)
    outputs = served.predict_for_log(Query([OLD] * 100, {}))[1]
    (tmp_path / "log").touch()
    board = Board()
    log = RequestLog(LocalFiles(), str(tmp_path / "log"), LogLayout(), board=board, max_bytes=10_000)
    tracemalloc.start()
    try:
        for _ in range(20):
            log.add(served, json.loads(json.dumps([OLD | {"unlogged": [0] * 20}] * 100)), outputs, 0)
        assert tracemalloc.get_traced_memory()[0] < 100_000
    finally:
        tracemalloc.stop()
    log.flush()
    kept = board.sum("buffered_rows")
    assert (kept + log.dropped, board.sum("log_is_failing")) == (2000, 1)
    assert 0 < kept < 2000
    (tmp_path / "log").unlink()
    log.flush()
    assert len(pq.read_table(tmp_path / "log")) == kept
    assert board.sum("buffered_rows") == board.sum("log_is_failing") == 0


@pytest.mark.parametrize("keep_days", [None, 2])
def test_retention_deletes_only_expired_files_of_the_log(tmp_path, keep_days):
    name = f"requests-{'a' * 32}.parquet"
    expired = [f"day=2026-01-07/{name}", f"day=2026-01-06/{name}", f"hour=2026-01-08 11%3A00%3A00/{name}"]
    kept = [f"day=2026-01-08/{name}", f"hour=2026-01-08 12%3A00%3A00/{name}", f"old/{name}", f"day=2020-13-01/{name}"]
    kept += ["day=2026-01-06/part-0.parquet", "day=2020-01-01", "_READY"]
    for path in expired + kept:
        LocalFiles().write_bytes(f"{tmp_path}/{path}", b"")
    now = dt.datetime(2026, 1, 10, 12, 30, tzinfo=dt.UTC)
    RequestLog(LocalFiles(), str(tmp_path), LogLayout(), lambda: now, keep_days=keep_days).expire()
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}
    assert left == {*kept, *([] if keep_days else expired)}
    assert (tmp_path / "day=2026-01-07").exists() == (keep_days is None)
