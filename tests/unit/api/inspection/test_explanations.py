"""Explanations as tables, charts and replies of the server."""

import json
from datetime import datetime, timedelta

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl._base.versions import create_dataframe
from sparkdl.api.inspection import explained_rows
from sparkdl.errors import ConfigError, DataError
from tests.support.event_rows import NOW, make_order, train_model
from tests.support.task_rows import fit_quickly, make_rows

DECISIVE = make_order(9, "north", returned=True)
# Unsorted, with a null and with an event after the row's time.
ORDERS = [make_order(2, "east"), None, make_order(-1, "north"), DECISIVE, make_order(30, "north")]
ROW = {"now": NOW, "shop": "north", "orders": ORDERS}


def test_an_event_has_the_effect_of_its_removal():
    model = train_model()
    row = model.explain([{**ROW, "orders": None}, ROW]).describe(1)
    orders = row["features"][0]
    assert (orders["name"], orders["value"], orders["typical"]) == ("orders", 3, 3)
    assert orders["events"][0]["fields"] == DECISIVE
    assert row["prediction"] == pytest.approx(model.predict(ROW)[0, 1], abs=1e-5)
    for event in orders["events"]:
        without = model.predict({**ROW, "orders": [order for order in ORDERS if order != event["fields"]]})
        assert event["effect"] == pytest.approx(row["prediction"] - without[0, 1], abs=1e-5)


def test_a_long_history_is_explained_by_the_events_that_the_model_reads():
    orders = [DECISIVE, *(make_order(10 + i / 100, "east") for i in range(2000))]
    features = train_model().explain({**ROW, "orders": orders}).describe()["features"]
    assert [each["value"] for each in features if each["name"] == "orders"] == [256]


def test_an_explanation_does_not_copy_the_events_that_the_model_ignores(monkeypatch):
    sizes, store = [], explained_rows.store_events
    monkeypatch.setattr(explained_rows, "store_events", lambda *given: sizes.append(given[4].nbytes) or store(*given))
    rows = pa.Table.from_pylist([{"orders": [{"amount": i}], "y": i / 3} for i in range(60)])
    model = sparkdl.fit(rows, label="y", epochs=1, workers=1, effort="fast")
    model.explain([{"orders": [{"amount": 1}] * 5000}]).describe()
    assert max(sizes) < 5000


def test_a_small_spark_dataframe_is_explained(spark, monkeypatch):
    model = train_model()
    rows = pa.Table.from_pylist([ROW, {**ROW, "orders": []}])
    frame = create_dataframe(spark, rows)
    np.testing.assert_allclose(model.explain(frame).values, model.explain(rows).values, atol=1e-5)
    monkeypatch.setattr(explained_rows, "MAX_COLLECTED_ROWS", 1)
    with pytest.raises(ConfigError, match=r"at most 1 rows.*attributions="):
        model.explain(frame)


def test_the_report_counts_the_rows_of_the_returned_model():
    rows = make_rows(200).assign(when=np.arange(200))
    model = sparkdl.fit(rows, label="amount", features=["x"], spec={"valid_time": "when"}, epochs=1, effort="fast")
    (fit,) = model.report().fits
    assert (fit["training_rows"], fit["about"]["data"]["training_rows"]) == (200, 170)


def test_a_baseline_may_have_events():
    model = train_model()
    why = model.explain({**ROW, "orders": []}, baseline=ROW)
    np.testing.assert_allclose(why.baseline, model.predict(ROW)[:, 1], atol=1e-5)
    with pytest.raises(ConfigError, match="before the baseline's time"):
        model.explain(ROW, baseline={"orders": ORDERS})


def test_tables_and_charts_show_values_and_events_as_text(tmp_path):
    why = train_model().explain({**ROW, "shop": "<b>$x_{$", "orders": [{**DECISIVE, "store": "<b>$x_{$"}]})
    for text in (str(why), why._repr_html_()):
        assert all(part in text for part in ("y = True has a probability", "typical", "1 event", "2024-05-23"))
    assert "<b>$" not in why._repr_html_()
    pytest.importorskip("matplotlib")
    features, events = why.plot(tmp_path / "why.png").axes
    assert sorted(bar.get_width() for bar in features.patches) == pytest.approx(sorted(why.values[0]))
    assert "returned True" in events.get_yticklabels()[0].get_text()


def test_values_stand_beside_the_typical_ones_in_every_form_of_input():
    rows = make_rows(50)
    model = fit_quickly(rows, "amount", {"features": ["x", "size"], "standardize": True}, net=nn.Dense(1), loss="mse")
    batches = pa.Table.from_batches(pa.Table.from_pandas(rows).to_batches(7))
    for x in (rows, rows[["x", "size"]].to_numpy(), batches):
        found = {each["name"]: each for each in model.explain(x).describe(14)["features"]}
        assert (found["x"]["value"], found["x"]["typical"]) == pytest.approx((rows.x[14], rows.x.mean()), abs=1e-5)
    why = model.with_invalid_rows_allowed().explain(rows[:4].assign(x=[np.inf, 1, 2, 3]))
    assert all(part in str(why) for part in ("Row 0 is invalid", "Row 1: amount is predicted as", "3 of 4 rows"))
    with pytest.raises(ConfigError, match="one of the 4 explained rows"):
        why.describe(4)


def test_events_without_any_value_are_explained():
    rows = pa.Table.from_pylist([{"orders": [{"amount": i}], "y": i / 3} for i in range(60)])
    model = sparkdl.fit(rows, label="y", epochs=1, workers=1)
    assert model.explain([{"orders": [{"amount": None}]}]).describe()["features"][0]["value"] == 1


def test_one_of_several_labels_is_explained_by_its_name_with_readable_values():
    rows = make_rows(60)[["x", "amount"]].assign(
        wait=timedelta(hours=2) * (1 + np.arange(60) % 3), churn=["no", "yes"] * 30, plan=list("abc") * 20
    )
    model = sparkdl.fit(rows, label=["churn", "plan", "amount"], epochs=1, workers=1)
    assert "churn = yes has a probability" in str(model.explain(rows[:1], target="churn"))
    assert "plan = b has a probability" in str(model.explain(rows[:1], target="plan_b"))
    with pytest.raises(ConfigError, match=r"'plan_c', 'amount'; got None\. Pass it as"):
        model.explain(rows[:1])
    why = model.explain(rows[1:2], target="amount")
    assert {each["name"]: each["typical"] for each in why.describe()["features"]}["wait"] == timedelta(hours=4)
    why.values[0] = [0.5, 1e-9]
    assert "about 0" in str(why)


def request(model, rows, **params):
    pytest.importorskip("starlette")
    from sparkdl.serve.app import Limits, ScoringApp
    from sparkdl.serve.board import Board
    from sparkdl.serve.follower import ModelFollower
    from sparkdl.serve.protocol import JSON

    app = ScoringApp(ModelFollower(lambda: ("1", model)), None, Limits(1 << 20, 1, 1), None, None, Board())
    body = json.dumps({"dataframe_records": rows, "params": params}, default=datetime.isoformat)
    return json.loads(app._score(body.encode(), JSON).body)


def test_the_server_explains_a_few_rows_on_request():
    model = train_model()
    assert "explanations" not in request(model, [ROW])
    reply = request(model.with_invalid_rows_allowed(), [{**ROW, "orders": 5}, ROW], explain="False", probability=True)
    skipped, row = reply["explanations"]
    assert (skipped, row["target"]) == (None, False)
    assert row["prediction"] == pytest.approx(reply["predictions"][1][0], abs=1e-5)
    assert row["features"][0]["events"][0]["fields"] == {**DECISIVE, "at": DECISIVE["at"].isoformat()}
    with pytest.raises(DataError, match="may have 32 rows"):
        request(model, [ROW] * 33, explain=True)
    with pytest.raises(DataError, match="must be true"):
        request(model, [ROW], explain=[1])


def test_the_server_rejects_events_that_all_omit_a_field():
    order = {name: value for name, value in DECISIVE.items() if name != "returned"}
    with pytest.raises(DataError, match=r"'orders' omit the field 'returned'.*Send null"):
        request(train_model(), [{**ROW, "orders": [None, order]}, {**ROW, "orders": []}])
    for orders in ([], None, [None], [order, DECISIVE], [{**order, "returned": None}]):
        assert len(request(train_model(), [{**ROW, "orders": orders}])["predictions"]) == 1
