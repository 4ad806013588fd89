"""Columns of events in feature importance, frames from PySpark, data checks and erasure."""

import json
from dataclasses import asdict
from datetime import datetime

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from sparkdl.cli.commands.serve import _list_log_columns
from sparkdl.data import Events
from sparkdl.lake import Registry
from sparkdl.lake.erasure.matching import _iter_texts
from sparkdl.lake.erasure.predictions import _lacks_owners
from sparkdl.lake.erasure.quotes import is_meant
from sparkdl.lake.erasure.remains import find_versions_with_categories
from sparkdl.lake.validation.summaries import summarize_column
from sparkdl.read.event_join.plan import EventJoin
from tests.support.event_rows import NOW, make_order, make_rows, train_model


def test_a_column_that_matters_only_through_the_events_is_important():
    importance = train_model().importance(pd.DataFrame(make_rows(200, seed=1)), metric="accuracy")
    assert np.mean(importance.columns["shop"]) > 0.1


def test_empty_histories_may_be_arrays_of_floats_as_in_a_pandas_udf():
    rows = pd.DataFrame(make_rows(30, seed=1))
    converted = rows.assign(orders=list(map(np.array, rows.orders)))
    np.testing.assert_allclose(train_model().predict(converted), train_model().predict(rows), atol=1e-6)


@pytest.mark.parametrize("is_logged", [False, True])
def test_a_history_is_summarized_by_its_latest_earlier_event(is_logged):
    histories = [[make_order(2, "east", amount=7.0), make_order(-1, "west"), make_order(5, "north")], [], None]
    histories.append([make_order(1, "south", amount="3" if is_logged else 3.0)])
    cells = [json.dumps(each, default=datetime.isoformat) for each in histories] if is_logged else histories
    values = pa.array([{"x": cell, "now": NOW.isoformat() if is_logged else NOW} for cell in cells])
    values = pa.StructArray.from_arrays([values.field("x"), values.field("now")], ["x", "now"])
    kind = Events("now", numbers=["amount"], categories=["store"], times=["at"])
    assert {name: column.to_pylist() for name, column in summarize_column("x", asdict(kind), values).items()} == {
        "x (length)": [3, 0, 0, 1],
        "x (age of the latest)": [2, None, None, 1],
        "x (latest amount)": [7, None, None, 3],
        "x (latest store)": ["east", None, None, "south"],
    }


def test_a_request_log_says_whose_history_it_holds():
    settings = {"monitor": {"key": ["id"]}, "lake": {"events": [{"key": "customer"}, {"key": ["shop", "customer"]}]}}
    assert _list_log_columns(settings) == ("id", "customer", "shop")


def test_an_erasure_doubts_logged_events_without_their_key():
    join = EventJoin(key=["customer"], time="now")
    log = pa.table({"customer": ["a", None, None, None], "events": ['[{"x": 1}]', "[]", None, '[{"x": 2}]']})
    tables = (log, log[:1].select(["events"]), log[:3], log.select(["customer"]))
    assert [_lacks_owners(each, join) for each in tables] == [True, True, False, False]


def test_an_erasure_finds_the_values_of_events(tmp_path):
    registry = Registry.at(str(tmp_path), "returns")
    registry.publish(lambda path: train_model().save(f"{path}/model"), {})
    masks = {"North": True, "store=NORTH": True, "orders.store=north": True, "amount=north": False, "nowhere": False}
    # The column "shop" has the same values, so only a mask with a column shows that the events are searched.
    assert {mask: bool(find_versions_with_categories(registry, [mask])) for mask in masks} == masks
    assert is_meant("store", "orders (latest store)")
    texts = _iter_texts(pa.chunked_array([[[{"card": 4711001, "store": "north"}]]]))
    assert [each.to_pylist() for each in texts] == [["4711001"], ["north"]]
