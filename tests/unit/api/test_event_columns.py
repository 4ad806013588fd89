"""Columns of event histories, from the guess of their fields to predictions."""

import json
import logging
from dataclasses import replace
from datetime import datetime, timedelta

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl._base.inputs import Input
from sparkdl.columns.events.encoder import list_event_encoders
from sparkdl.columns.events.kind import holds_events
from sparkdl.data import DataInfo, Events
from sparkdl.data.info import find_ordering_time
from sparkdl.errors import ConfigError, DataError
from sparkdl.storage.upgrade import upgrade
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging

pytestmark = pytest.mark.usefixtures("one_core")

NEW_YORK = "America/New_York"
START = datetime(2024, 1, 1)
SHOPS = ["north", "south", "east", "west"]
TIMED = {"columns": {"orders": {"kind": "events", "time": "now"}}}


def draw_rows(count, seed=0, start=START):
    """The label says whether the latest order in the row's shop was returned."""
    rng = np.random.default_rng(seed)
    rows = []
    for _ in range(count):
        now = start + timedelta(days=rng.uniform(0, 300))
        shop = str(rng.choice(SHOPS))
        ages = np.sort(rng.uniform(1, 60, rng.integers(0, 7)))[::-1]
        orders = [
            {
                "at": now - timedelta(days=age),
                "store": str(rng.choice(SHOPS)),
                "amount": None if rng.random() < 0.1 else rng.lognormal(),
                "returned": bool(rng.random() < 0.5),
            }
            for age in ages
        ]
        own = [order["returned"] for order in orders if order["store"] == shop]
        rows.append({"now": now, "shop": shop, "orders": orders, "y": bool(own and own[-1])})
    return rows


def fit(rows, *arguments, **options):
    data = pd.DataFrame(rows) if isinstance(rows, list) else rows
    options = {"workers": 1, "epochs": 1, "callbacks": [sparkdl.Progress(quiet=True)], **options}
    return sparkdl.fit(data, *arguments, label="y", **options)


def get_kind(model, name="orders"):
    return model.data.preprocess.column_kinds[name]


@pytest.fixture(scope="module")
def model():
    return fit(draw_rows(1500), {"name": "tabular", "bags": 2}, spec=TIMED, epochs=10)


@pytest.fixture(scope="module")
def row():
    return next(row for row in draw_rows(50, seed=1) if len(row["orders"]) > 4)


def test_the_default_model_finds_the_latest_event_in_the_rows_category(model):
    expected = Events("now", numbers=("amount", "returned"), categories=("store",), times=("at",), caseless=["store"])
    assert get_kind(model) == sparkdl.data.Events(**{**vars(expected), "matches": [["store", "shop"]]})
    assert model.evaluate(pd.DataFrame(draw_rows(300, seed=1)))["accuracy"] > 0.95


def test_frames_dicts_and_saved_models_agree(model, tmp_path):
    rows = draw_rows(20, seed=2)
    rows[0]["orders"] = None
    expected = model.predict(pd.DataFrame(rows))
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    np.testing.assert_allclose(loaded.predict(pa.Table.from_pylist(rows)), expected, atol=1e-5)
    np.testing.assert_allclose(np.vstack([loaded.predict(row) for row in rows]), expected, atol=1e-5)
    as_json = json.loads(json.dumps(rows, default=datetime.isoformat))
    np.testing.assert_allclose(loaded.predict(as_json), expected, atol=1e-5)


def test_the_order_of_timed_events_and_null_events_do_not_matter(model, row):
    shuffled = {**row, "orders": [None, *row["orders"][::-1]]}
    np.testing.assert_allclose(model.predict(shuffled), model.predict(row), atol=1e-6)


@pytest.mark.parametrize("delay", [timedelta(0), timedelta(days=3), None])
def test_an_event_that_is_not_before_the_row_is_left_out_with_a_warning(model, row, delay, caplog):
    late = {"at": None if delay is None else row["now"] + delay, "store": row["shop"], "returned": not row["y"]}
    with caplog.at_level(logging.WARNING):
        predicted = model.predict({**row, "orders": [*row["orders"], late]})
    np.testing.assert_allclose(predicted, model.predict(row), atol=1e-6)
    assert "not known to precede the row's time" in caplog.text


def test_times_without_a_zone_are_in_that_of_the_row(model, row):
    zoned = {**row, "now": pd.Timestamp(row["now"], tz="Asia/Tokyo")}
    np.testing.assert_allclose(model.predict(zoned), model.predict(row), atol=1e-5)


def order_in_tokyo(hour, write=pd.Timestamp, zone="Asia/Tokyo"):
    time = pd.Timestamp(START + timedelta(hours=hour), tz="Asia/Tokyo")
    return {"at": write(time.tz_convert(zone)), "amount": float(hour)}


def list_days_in_tokyo(write=pd.Timestamp, zone="Asia/Tokyo"):
    """The third history is the second one, followed by an order at 3:00 on the row's date."""
    histories = [[order_in_tokyo(hour, write, zone) for hour in (-5, -1, 3)[:count]] for count in (1, 2, 3)]
    return pd.DataFrame({"now": START.date(), "orders": histories * 10, "y": [0, 1] * 15})


def sees_the_last_order(model, rows):
    one, two, three = model.predict(rows[:3])
    assert np.abs(one - two).min() > 1e-5
    return not np.allclose(two, three, rtol=1e-7, atol=1e-6)


@pytest.mark.parametrize("write", [pd.Timestamp, pd.Timestamp.isoformat])
def test_a_plain_date_starts_in_the_zone_of_the_events(write):
    rows = list_days_in_tokyo(write)
    model = fit(rows, "mlp", spec=TIMED)
    assert not sees_the_last_order(model, rows)
    converted = {"now": START.date(), "orders": [order_in_tokyo(hour, write, "UTC") for hour in (-5, -1, 3)]}
    np.testing.assert_allclose(model.predict(converted), model.predict(rows[1:2]), atol=1e-6)


def test_a_model_without_a_zone_keeps_utc_and_fine_tuning_finds_one(tmp_path):
    rows = list_days_in_tokyo()
    parent = fit(list_days_in_tokyo(zone="UTC"), "mlp", spec=TIMED)
    record = parent.data.to_json()
    for kind in (record["spec"]["columns"]["orders"], *(each["kind"] for each in record["preprocess"]["table"])):
        kind.pop("zone", None)  # as in release 0.10.0
    stored = replace(parent, data=DataInfo.from_json(upgrade("model", {"data": record, "history": []})["data"]))
    for each in (parent, stored):
        assert sees_the_last_order(each, rows)
        fit(rows, weights=each).save(tmp_path / "tuned", overwrite=True)
        tuned = sparkdl.load(tmp_path / "tuned")
        assert get_kind(tuned).zone == tuned.data.spec.columns["orders"].zone == "Asia/Tokyo"
        assert not sees_the_last_order(tuned, rows)


def test_fine_tuning_keeps_a_declared_zone():
    rows = list_days_in_tokyo()
    parent = fit(rows, "mlp", spec={"columns": {"orders": Events("now", zone="UTC")}})
    assert sees_the_last_order(fit(rows, weights=parent), rows)


def test_a_field_that_no_event_has_is_refused(model, row):
    orders = [{"amt" if key == "amount" else key: value for key, value in order.items()} for order in row["orders"]]
    with pytest.raises(DataError, match=r"must have the field 'amount'; got .*amt"):
        model.predict({**row, "orders": orders})


def test_one_row_may_omit_a_field_but_many_may_not(model, row):
    omitted = {**row, "orders": [{k: v for k, v in order.items() if k != "amount"} for order in row["orders"]]}
    null = {**row, "orders": [{**order, "amount": None} for order in row["orders"]]}
    np.testing.assert_allclose(model.predict(omitted), model.predict(null), atol=1e-6)
    with pytest.raises(DataError, match="must have the field 'amount'"):
        model.predict([omitted] * 30)


def test_a_rows_times_do_not_depend_on_its_neighbors(model, row):
    def write(format_time, offset):
        orders = [{**order, "at": format_time(order["at"])} for order in row["orders"]]
        return {**row, "now": row["now"].isoformat() + offset, "orders": orders}

    own = write(datetime.isoformat, "-05:00")
    unix = write(lambda at: f"{at.timestamp():.0f}", "+09:00")
    np.testing.assert_allclose(model.predict([unix, unix, own])[2], model.predict([own])[0], atol=1e-6)


def test_rows_may_spell_a_field_in_different_letter_cases(model, row):
    capitals = {**row, "orders": [{key.upper(): value for key, value in order.items()} for order in row["orders"]]}
    np.testing.assert_allclose(model.predict([row, capitals]), model.predict([row, row]), atol=1e-6)


def fit_field(values, name="v", **options):
    events = pd.DataFrame({"id": np.arange(len(values)) // 2, "at": START, name: values})
    rows = pd.DataFrame({"id": range(len(values) // 2), "at": START + timedelta(2)})
    rows = sparkdl.attach_events(rows, events, key="id", time="at").assign(y=rows.id % 2)
    return fit(rows[["events", "y"]], "mlp", **options), rows


@pytest.mark.parametrize(
    ("values", "is_number", "is_category"),
    [
        (pd.Categorical(np.arange(80) % 7), False, True),
        (pd.Categorical(np.arange(80) % 7, ordered=True), True, False),
        (5000 + 7 * (np.arange(80) % 30), True, True),
        ([f"{i % 30:05}" for i in range(80)], True, True),
        ([f"{i}.5 {'kg' if i % 2 else 'pcs'}" for i in range(80)], True, True),
        ([f"a note about order {i}, which the customer wrote" for i in range(80)], False, True),
    ],
    ids=["categorical", "ordered", "codes", "padded", "several units", "text"],
)
def test_a_field_that_may_hold_codes_is_read_as_its_column_would_be(values, is_number, is_category):
    model, rows = fit_field(values)
    kind = get_kind(model, "events")
    assert ("v" in kind.numbers, "v" in kind.categories) == (is_number, is_category)
    np.testing.assert_allclose(model.predict([{"events": rows.events[3]}]), model.predict(rows)[3:4], atol=1e-5)


def test_a_field_is_missing_if_a_few_values_are_unreadable_and_refused_if_most_are():
    model, _ = fit_field([f"${i}.50" for i in range(80)])

    def predict(values):
        return model.predict([{"events": [{"at": START, "age": 2.0, "v": value}]} for value in values])

    np.testing.assert_allclose(predict(["$3.50", "unknown"]), predict(["$3.50", None]), atol=1e-6)
    with pytest.raises(DataError, match=r"'events\.v' of the input is unreadable in 30 of 30 events"):
        predict([f"{i} apples" for i in range(30)])


def test_unix_times_may_be_strings():
    model, rows = fit_field([str(1_700_000_000 + 999 * i) for i in range(80)], name="paid_at")
    assert set(get_kind(model, "events").times) == {"at", "paid_at"}
    assert np.isfinite(model.predict(rows)).all()


def test_categories_that_differ_only_in_letter_case_stay_apart():
    assert not get_kind(fit_field(["mW", "MW"] * 40)[0], "events").caseless


def test_an_ambiguous_field_is_refused_until_its_kind_is_given():
    dates = [f"{1 + i % 12:02}/{1 + i % 7:02}/2023" for i in range(80)]
    with pytest.raises(DataError, match=r"ambiguous format.*data\.columns\.events = .*kinds"):
        fit_field(dates)
    given = {"kind": "events", "kinds": {"v": {"kind": "time", "format": "day-first"}}}
    assert get_kind(fit_field(dates, spec={"columns": {"events": given}})[0], "events").times == ("at", "v")


def test_a_long_history_keeps_its_latest_events(row):
    model = fit(draw_rows(100), spec={"columns": {"orders": Events(length=3)}})
    whole, latest, first = (model.predict({**row, "orders": row["orders"][at]}) for at in np.s_[:, -3:, :3])
    np.testing.assert_allclose(whole, latest, atol=1e-6)
    assert not np.allclose(whole, first, atol=1e-6)


def test_attached_ages_order_the_events_and_absolute_times_add_no_trend(row):
    def attach(row, shift=timedelta(0)):
        orders = [
            {**o, "age": (row["now"] - o["at"]) / timedelta(days=1), "at": o["at"] + shift} for o in row["orders"]
        ]
        return {"orders": orders, "y": row["y"]}

    model = fit(list(map(attach, draw_rows(100))))
    assert model.predict({"orders": []}).shape == model.predict({"orders": attach(row)["orders"]}).shape == (1, 2)
    assert (get_kind(model).age, get_kind(model).times) == ("age", ("at",))
    np.testing.assert_allclose(model.predict(attach(row, timedelta(days=4000))), model.predict(attach(row)), atol=1e-5)


def test_fields_are_inferred_from_json_lines_with_several_histories(tmp_path):
    rng = np.random.default_rng(0)
    with (tmp_path / "rows.jsonl").open("w") as file:
        for i in range(60):
            clicks = [
                {"ts": 1_700_000_000_000 + i + k, "page_id": k, "age": int(rng.integers(90))} for k in range(i % 4)
            ]
            transfers = [{"from": "a", "value": 1.5, "card": {"valid": True}, "day": f"2024-01-{1 + i % 9:02}"}]
            print(json.dumps({"clicks": clicks, "transfers": transfers, "x": i % 7, "y": i % 2 == 0}), file=file)
    model = fit(str(tmp_path / "rows.jsonl"))
    assert get_kind(model, "clicks") == Events(numbers=("age",), categories=("page_id",), times=("ts",))
    parsing = {"kinds": {"day": {"kind": "time", "format": "iso"}}, "lenient": ["day"], "caseless": ["from"]}
    expected = Events(numbers=("card.valid", "value"), categories=("from",), times=("day",), **parsing)
    assert get_kind(model, "transfers") == expected


@pytest.mark.parametrize("strategy", [AllReduce(), ModelAveraging(), Gossip()], ids=lambda each: type(each).__name__)
def test_peers_train_on_events_with_the_preprocessing_of_one_worker(strategy):
    rows = draw_rows(120)
    alone, shared = fit(rows, "mlp"), fit(rows, "mlp", strategy=strategy, workers=2)
    assert shared.data.preprocess.to_json()["table"][2] == alone.data.preprocess.to_json()["table"][2]
    assert np.isfinite(shared.predict(rows)).all()


def test_a_network_for_lists_skips_the_padding_without_changing_its_outputs():
    layers = nn.ListTokens(Input("items", (80,), 9), 4), nn.GRU(5, mask_value=0.0)
    net = nn.Sequential(layers)
    rng = np.random.default_rng(0)
    x = rng.integers(1, 9, (4, 80)) * (np.arange(80) < np.array([[80], [3], [0], [5]]))
    p = {"list_tokens_0": {"E": rng.normal(size=(9, 4))}, "gru_1": {"l0": {}}}
    for name, spec in layers[1].declare_params((80, 4)).items():
        p["gru_1"]["l0"][name.removeprefix("l0/")] = rng.normal(size=spec.shape)
    y, (_, (_, *groups)) = net.forward(p, x, nn.Ctx())
    assert [steps for _, steps, _ in groups] == [slice(0, 80), slice(0, 5)]
    np.testing.assert_allclose(y, net.fused_layers.forward(p, x, nn.Ctx())[0], atol=1e-9)


def test_transfers_with_the_field_names_of_messages_are_events():
    rows = [{"sent": [{"from": f"account {i % 3}", "value": f"{i}.50"}], "x": i % 3, "y": i % 2} for i in range(40)]
    assert get_kind(fit(rows, "mlp"), "sent").numbers == ("value",)


@pytest.mark.parametrize(
    ("senders", "values", "is_events"),
    [
        (["system", "north", "south"], [f"{i}.50" for i in range(30)], True),
        (["north", "south"], ["paid in full today", "sent back to the shop"], True),
        (["north", "south"], [f"where is my order {i}" for i in range(30)], False),
        (["human", "gpt", "gtp"], ["yes", "no"], False),
    ],
)
def test_the_values_tell_events_from_messages(senders, values, is_events):
    items = [[{"from": senders[i % len(senders)], "value": values[i % len(values)]}] for i in range(30)]
    column = pa.chunked_array([items])
    assert holds_events(column.type, column) == is_events


def test_chats_are_no_events():
    rows = [{"chat": [{"role": "user", "content": "hi"}], "x": i % 3, "y": i % 2 == 0} for i in range(40)]
    with pytest.raises(DataError, match=r"'chat'.*cannot be a feature"):
        fit(rows)


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (Events("then"), "need column 'then'"),
        (Events(numbers=["amont"]), "got 'amont'"),
        (Events("now", numbers=["amount"]), "need a time field"),
    ],
)
def test_wrong_settings_are_refused(kind, message):
    with pytest.raises(ConfigError, match=message):
        fit(draw_rows(30), spec={"columns": {"orders": kind}})


def test_an_unreadable_field_is_named(model, row):
    with pytest.raises(DataError, match=r"orders\.amount"):
        model.predict({**row, "orders": [{**row["orders"][0], "amount": "much"}]})


def test_onnx_export_is_refused_by_name(model, tmp_path):
    with pytest.raises(ValueError, match='orders cannot be exported: the kind "events"'):
        model.save_onnx(tmp_path / "model.onnx")


def test_events_keep_target_statistics_and_the_mark_of_later_rows(tmp_path):
    rng = np.random.default_rng(0)
    users = rng.integers(150, size=800)
    rows = pd.DataFrame(draw_rows(800)).assign(user=[f"u{i}" for i in users], y=users % 2 == 0)
    net = {"name": "tabular", "bags": 2}
    model = fit(rows[:700], net, spec=TIMED, epochs=4)
    assert "user" in model.data.preprocess.statistics.vocabularies
    assert find_ordering_time(model.data)[0].column.name == "now"
    test = rows[700:]
    assert model.evaluate(test)["accuracy"] > 0.75  # few users have the ten rows of an embedding
    model.save(tmp_path / "model")
    expected = model.predict(test)
    np.testing.assert_allclose(
        sparkdl.load(tmp_path / "model").predict(test.iloc[0].to_dict()), expected[:1], atol=1e-5
    )
    assert np.abs(model.explain(test[:2]).values).sum() > 0
    spec = {"columns": {"orders": get_kind(model)}}
    bare = fit(rows[:700], net, spec=spec, weights=str(tmp_path / "model" / "weights.safetensors"))
    assert bare.data.shape == model.data.shape


def test_no_event_follows_the_time_that_orders_the_rows():
    rows = draw_rows(60)
    for each in rows:
        each["orders"].append({"at": each["now"], "store": "north", "amount": 1.0, "returned": each["y"]})
    model = fit(rows, spec={"features": ["now", "shop", "orders"], "valid_time": "now"})
    earlier = [{**each, "orders": each["orders"][:-1]} for each in rows]
    np.testing.assert_allclose(model.predict(pd.DataFrame(rows)), model.predict(pd.DataFrame(earlier)), atol=1e-6)
    spec = {"features": ["shop", "orders"], "valid_time": "now"}
    with pytest.raises(ConfigError, match=r"'orders'.*'now'.*'at'"):
        fit(rows, spec=spec)
    assert not get_kind(fit(earlier, spec=spec)).time


@pytest.mark.parametrize("holders", [2, 3])
def test_a_category_is_stored_only_if_three_rows_have_it(holders):
    histories = [[{"card": "rare" if i < holders else "usual"}] * 30 for i in range(20)]
    rows = pd.DataFrame({"x": np.arange(20.0), "orders": histories, "y": np.arange(20) % 2})
    (encoder,) = list_event_encoders(fit(rows, spec={"valid_fraction": 0.0}).data.preprocess)
    assert len(encoder.vocabularies[0].values) == 1 + (holders == 3)


@pytest.mark.parametrize("holders", [2, 3])
def test_a_number_is_used_only_if_three_rows_have_it(holders):
    histories = [[{"card": "usual", "debt": 7.0 * n if i < holders else None} for n in range(30)] for i in range(20)]
    rows = pd.DataFrame({"x": np.arange(20.0), "orders": histories, "y": np.arange(20) % 2})
    kind = fit(rows, spec={"valid_fraction": 0.0}).data.spec.columns["orders"]
    assert ("debt" in kind.numbers) == (holders == 3)


def test_the_numbers_of_the_only_two_histories_are_not_stored():
    histories = [[{"debt": 7001.0 + n} for n in range(30)] if i < 2 else [] for i in range(20)]
    rows = pd.DataFrame({"x": np.arange(20.0), "orders": histories, "y": np.arange(20) % 2})
    model = fit(rows, spec={"valid_fraction": 0.0})
    (encoder,) = list_event_encoders(model.data.preprocess)
    assert not any(scaling.center for scaling in encoder.scalings)
    assert np.isfinite(model.predict(rows)).all()


@pytest.mark.parametrize(
    "write", [lambda t: t, lambda t: t.astype(str), lambda t: t.astype("datetime64[ms]").astype("int64")]
)
def test_an_attached_time_that_has_not_yet_come_is_missing(write):
    days = pd.Series(pd.date_range(START, periods=40))
    rows = pd.DataFrame({"id": range(40), "day": write(days), "y": [0, 1] * 20})

    def attach(returned_after):
        hours = {"ts": -100, "joined_at": -9000, "returned_at": returned_after}
        orders = pd.DataFrame({name: write(days + pd.to_timedelta(each, "h")) for name, each in hours.items()})
        joined = sparkdl.attach_events(rows, orders.assign(id=rows.id), key="id", time="day", event_time="ts")
        return joined[["events", "y"]]

    model = fit(attach(-np.arange(1, 41)), "mlp")
    at_once, later, earlier = (model.predict(attach(hours)) for hours in (0, 200, -1))
    np.testing.assert_allclose(at_once, later, atol=1e-6)
    assert np.abs(earlier - later).min() > 1e-5


@pytest.mark.parametrize(
    ("write", "fields"),
    [
        (lambda t: t, {"age": 35}),
        (lambda t: t, {"Age": 35}),
        (lambda t: t.dt.date, {}),
        (lambda t: t.dt.date.astype(str), {}),
        (lambda t: t.dt.normalize(), {}),
        (lambda t: t.dt.strftime("%Y-%m-%dT00:00:00.000"), {}),
    ],
)
def test_a_return_later_in_the_day_is_missing_beside_an_age_or_as_a_date(write, fields):
    mornings = pd.Series(pd.date_range(START + timedelta(hours=9), periods=40))
    rows = pd.DataFrame({"id": range(40), "day": mornings, "y": [0, 1] * 20})

    def attach(hours):
        returned = write(mornings + pd.to_timedelta(hours, "h"))
        orders = pd.DataFrame({"id": rows.id, "ts": mornings - timedelta(days=9), "returned": returned, **fields})
        return sparkdl.attach_events(rows, orders, key="id", time="day", event_time="ts")[["events", "y"]]

    model = fit(attach(-3 * np.arange(1, 41)), "mlp")
    today, later, yesterday = (model.predict(attach(hours)) for hours in (8, 200, -24))
    np.testing.assert_allclose(today, later, atol=1e-6)
    assert np.abs(yesterday - later).min() > 1e-5


@pytest.mark.parametrize(
    ("row_zone", "event_zone", "zone"),
    [(NEW_YORK, NEW_YORK, ""), (NEW_YORK, "UTC", ""), ("UTC", NEW_YORK, ""), ("UTC", "UTC", NEW_YORK)],
)
def test_a_return_with_the_date_of_an_evening_west_of_utc_is_missing(row_zone, event_zone, zone):
    evenings = pd.Series(pd.date_range(START + timedelta(hours=21), periods=40, tz=NEW_YORK))
    rows = pd.DataFrame({"id": range(40), "day": evenings.dt.tz_convert(row_zone), "y": [0, 1] * 20})

    def attach(days):
        returned = (evenings + pd.to_timedelta(days, "D")).dt.date
        ordered = evenings.dt.tz_convert(event_zone) - timedelta(days=9)
        orders = pd.DataFrame({"id": rows.id, "ts": ordered, "returned": returned})
        return sparkdl.attach_events(rows, orders, key="id", time="day", event_time="ts", zone=zone)[["events", "y"]]

    model = fit(attach(-1 - np.arange(40) % 5), "mlp")
    today, later, yesterday = (model.predict(attach(days)) for days in (0, 8, -1))
    np.testing.assert_allclose(today, later, atol=1e-6)
    assert np.abs(yesterday - later).min() > 1e-5


@pytest.mark.parametrize("zone", ["Asia/Tokyo", NEW_YORK])
@pytest.mark.parametrize("write_return", [pd.Timestamp, pd.Timestamp.isoformat])
@pytest.mark.parametrize("write_order", [pd.Timestamp.isoformat, lambda time: time.tz_localize(None)])
def test_a_return_with_a_zone_is_compared_with_the_instant_of_the_row(zone, write_order, write_return):
    noons = pd.Series(pd.date_range(START + timedelta(hours=12), periods=40, tz=zone))
    rows = pd.DataFrame({"id": range(40), "day": noons, "y": [0, 1] * 20})

    def attach(hours):
        returned = (noons + pd.to_timedelta(hours, "h")).map(write_return)
        orders = pd.DataFrame({"id": rows.id, "ts": (noons - timedelta(days=9)).map(write_order), "returned": returned})
        return sparkdl.attach_events(rows, orders, key="id", time="day", event_time="ts")[["events", "y"]]

    model = fit(attach(-1 - np.arange(40) % 5 * 24), "mlp")
    soon, later, just_before = (model.predict(attach(hours)) for hours in (1, 200, -1))
    np.testing.assert_allclose(soon, later, atol=1e-6)
    assert np.abs(just_before - later).min() > 1e-5


def test_the_time_of_an_event_is_not_the_field_before_its_age():
    def order(age, returned):
        return {"ts": START - timedelta(age), "returned_at": START + timedelta(returned), "age": float(age)}

    rows = pd.DataFrame({"orders": [[order(20, 3), order(5, 4 + i)] for i in range(40)], "y": [0, 1] * 20})
    assert get_kind(fit(rows, "mlp")).age_fields == ("age", "ts", "returned_at")


@pytest.mark.parametrize("write", [pd.Timestamp.date, pd.Timestamp.normalize], ids=["date", "midnight"])
@pytest.mark.parametrize(("hour", "zone"), [(9, None), (21, "America/New_York"), (15, "Asia/Tokyo")])
def test_an_event_with_the_date_of_the_row_may_follow_it(hour, zone, write):
    now = pd.Timestamp(START + timedelta(hours=hour), tz=zone)
    orders = [{"at": write(now - timedelta(days)), "amount": days} for days in (2, 1, 0)]
    rows = pd.DataFrame({"now": now, "orders": [orders[:1], orders[:2], orders] * 10, "y": [0, 1] * 15})
    one, two, three = fit(rows, "mlp", spec=TIMED).predict(rows[:3])
    np.testing.assert_allclose(two, three, atol=1e-6)
    assert np.abs(one - two).min() > 1e-5


@pytest.mark.parametrize(
    ("past", "unknown"),
    [
        (["2024-03-01T10:30:00"], ["2024-03-05"]),
        (["2024-03-01T00:00:00"], ["2024-03-05T00:00:00", "2024-03-09T01:00:00"]),
    ],
    ids=["beside a timestamp", "beside a later timestamp"],
)
def test_a_date_stays_a_date_in_a_mixed_history(past, unknown):
    orders = [[{"at": at, "amount": 1.0 + i} for i, at in enumerate(times)] for times in (past, past + unknown, [])]
    rows = pd.DataFrame({"now": datetime(2024, 3, 5, 9), "orders": orders * 10, "y": [0, 1] * 15})
    kind = Events("now", numbers=["amount"], times=["at"])
    known, mixed, empty = fit(rows, "mlp", spec={"columns": {"orders": kind}}).predict(rows[:3])
    np.testing.assert_allclose(known, mixed, atol=1e-6)
    assert np.abs(known - empty).min() > 1e-5


@pytest.mark.parametrize("write", [pd.Timestamp, pd.Timestamp.isoformat, lambda time: str(time).removesuffix(":00")])
@pytest.mark.parametrize(
    ("now", "times", "kept"),
    [
        ("2024-03-11 00:00", ["2024-03-10"], 1),
        ("2024-11-03 23:30", ["2024-11-02", "2024-11-03"], 1),
        ("2024-03-05 09:00", ["2024-03-04", "2024-03-05"], 1),
        ("2024-01-06 09:00", ["2024-01-05 19:00", "2024-01-06 00:00"], 2),
        ("2024-01-06 21:00", ["2024-01-05 19:00"], 1),
    ],
    ids=["day of 23 hours", "day of 25 hours", "local midnights", "midnights of two clocks", "midnight in UTC"],
)
def test_a_local_date_ends_with_its_day(now, times, kept, write):
    def localize(text):
        return write(pd.Timestamp(text, tz="America/New_York"))

    orders = [{"at": localize(at), "amount": 1.0 + i} for i, at in enumerate(times)]
    histories = [orders, orders[:kept], orders[: kept - 1]]
    rows = pd.DataFrame({"now": localize(now), "orders": histories * 10, "y": [0, 1] * 15})
    kind = Events("now", numbers=["amount"], times=["at"])
    whole, past, fewer = fit(rows, "mlp", spec={"columns": {"orders": kind}}).predict(rows[:3])
    np.testing.assert_allclose(whole, past, atol=1e-6)
    assert np.abs(past - fewer).min() > 1e-5


def test_events_on_both_sides_of_an_undeclared_time_are_refused():
    rows = pd.DataFrame(draw_rows(60)).assign(now=lambda rows: rows.now - pd.Timedelta(days=20))
    with pytest.raises(ConfigError, match='time = "now"'):
        fit(rows)
    assert get_kind(fit(rows, spec=TIMED)).time == "now"
    assert not get_kind(fit(rows.rename(columns={"now": "last_complaint"}))).time
