"""A default fit reads each feature column in the right way, or names the setting that decides."""

from __future__ import annotations

import json
import re

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.columns.vision.ranges import choose_pixel_range
from sparkdl.config.sections import DataConfig
from sparkdl.data import Category, DataSpec, Text, Time
from sparkdl.errors import DataError
from sparkdl.guesses.inference import infer_config
from sparkdl.guesses.selection import Selection
from sparkdl.read.source.opening import open_source

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = 120
RNG = np.random.default_rng(0)
X = RNG.normal(size=ROWS)
Y = np.arange(ROWS) % 2
DAYS = pd.date_range("2010-01-01", periods=ROWS, freq="MS")
CHATS = [[{"role": "user", "content": "hi"}, {"role": "assistant", "content": "ok"}]] * ROWS
SMALL = {"name": "mlp", "hidden": [4]}


def infer(columns, **given):
    rows = pa.table({"y": np.resize(Y, len(next(iter(columns.values()))))} | columns)
    return infer_config(open_source(rows), DataConfig(DataSpec([""], "y")), Selection(**given))


def fit(columns, net=SMALL, **options):
    return sparkdl.fit(pa.table({"y": Y} | columns), net, label="y", epochs=1, workers=1, **options)


def read_settings(error):
    """Return the specs that an error offers."""
    return [json.loads(text) for text in re.findall(r'\{"columns".*?[}\]]\}(?= or | to )', str(error.value))]


@pytest.mark.parametrize(
    ("name", "values", "is_id"),
    [
        ("id", range(ROWS), True),
        ("RowNumber", range(ROWS), True),
        ("order", [f"ORD-{i:05}" for i in range(ROWS)], True),
        ("day", range(ROWS), False),
        ("size", [f"{i}.5{'KM'[i % 2]}" for i in range(ROWS)], False),
        ("user_id", [*range(1000)] * 3, False),  # which repeats only after the sample
    ],
    ids=["id", "row number", "code", "trend", "amounts", "users"],
)
def test_a_row_id_is_no_feature_unless_it_is_listed(name, values, is_id):
    columns = {name: list(values), "x": np.resize(X, len(values))}
    assert (name in infer(columns).features) != is_id
    for given in ({"features": [name, "x"]}, {"declared": [name]}):
        assert name in infer(columns, **given).features


@pytest.mark.parametrize(("decimals", "copies"), [(3, 4), (-1, 1)], ids=["measurements", "levels"])
def test_copies_that_differ_in_an_id_stay_on_one_side(decimals, copies):
    numbers = np.tile(4 * X.reshape(4, 30), 4).round(decimals) + 0.0
    columns = dict(zip("abcd", numbers, strict=True)) | {"id": np.arange(ROWS)}
    info = fit(columns, None, effort="fast", spec={"valid_fraction": 0.25}).data
    assert info.spec.features == (*"abcd",)
    assert (info.valid_rows == 30) == (copies == 1)
    assert info.valid_rows % copies == 0


def test_a_matrix_beside_an_age_is_flattened():
    matrices = RNG.normal(size=(ROWS, 3, 2))
    ages = 20 + np.arange(ROWS) % 40
    model = fit({"m": matrices.tolist(), "age": ages})
    assert model.data.spec.features == ("m", "age")
    flat = model.predict(pa.table({"m": [None, *matrices.reshape(ROWS, 6)[1:].tolist()], "age": ages}))
    np.testing.assert_array_equal(model.predict(pa.table({"m": [None, *matrices[1:].tolist()], "age": ages})), flat)


@pytest.mark.parametrize(
    "values", [[[[{"a": 1}]]] * ROWS, [[[0.5]] * (1 + i % 3) for i in range(ROWS)]], ids=["structs", "recordings"]
)
def test_a_column_without_a_kind_must_be_excluded(values):
    with pytest.raises(DataError, match=r'exclude=\["c"\]'):
        infer({"c": values, "x": X})
    assert list(infer({"c": values, "x": X}, exclude=["c"]).features) == ["x"]


@pytest.mark.parametrize(("name", "values"), [("label", Y > 0), ("images", [["a.png"]] * ROWS)], ids=["kto", "media"])
def test_ratings_and_media_beside_chats_must_be_excluded(name, values):
    def infer_chats(columns, **given):
        data = DataConfig(DataSpec([""], None, task="generation"))
        return infer_config(open_source(pa.table(columns)), data, Selection(task="generation", **given))

    with pytest.raises(DataError, match=f"--exclude {name}"):
        infer_chats({"messages": CHATS, name: values})
    assert list(infer_chats({"messages": CHATS, name: values}, exclude=[name]).features) == ["messages"]
    assert list(infer_chats({"messages": CHATS, "label": list("abc") * 40}).features) == ["messages"]


def test_paths_beside_other_columns_are_images(tmp_path):
    (tmp_path / "0.png").touch()
    columns = {"file": [str(tmp_path / f"{i}.png") for i in range(ROWS)], "x": X}
    assert infer(columns).features["file"]["kind"] == "image"


def test_ambiguous_dates_need_the_format_that_the_error_offers():
    days = DAYS + pd.to_timedelta(np.arange(ROWS) % 11, "D")
    columns = {"d": ["unknown", *days.strftime("%d/%m/%Y")[1:]]}
    with pytest.raises(DataError, match="ambiguous") as error:
        fit(columns)
    day_first, _ = read_settings(error)
    model = fit(columns, spec=day_first)
    np.testing.assert_array_equal(*model.predict({"d": ["01/03/2015", "2015-03-01"]}))
    assert fit(columns, spec={"columns": {"d": "category"}}).data.preprocess.column_kinds["d"] == Category()


@pytest.mark.parametrize(
    "pattern",
    [
        "%Y-%m-%d %H:%M:%S PST",
        "%B %d, %Y at %I:%M%p",
        "%d/%m/%Y %H.%M",
        "%a %b %d %H:%M:%S +0000 %Y",
        "%m/%d/%Y, %I:%M %p (Europe/Paris)",
    ],
)
def test_dates_with_a_suffix_are_times(pattern):
    times = pd.date_range("2019-09-07 21:28", periods=ROWS, freq="31h")
    model = fit({"created": list(times.strftime(pattern)), "x": X})
    assert isinstance(model.data.preprocess.column_kinds["created"], Time)
    written, parsed = (model.predict(pd.DataFrame({"created": t, "x": X})) for t in (times.strftime(pattern), times))
    np.testing.assert_array_equal(written, parsed)


def test_dates_with_a_month_name_and_a_suffix_are_no_amounts():
    days = list(pd.date_range("2019-09-07", periods=ROWS).strftime("%d %B %Y (USA)"))
    assert isinstance(fit({"released": days}, None, effort="fast").data.preprocess.column_kinds["released"], Time)


def test_distinct_titles_are_skipped_with_the_setting_that_reads_them(caplog):
    columns = {"title": [f"{('shoe', 'hat')[i % 2]} {48213 + i}" for i in range(ROWS)], "x": X}
    assert fit(columns).data.spec.features == ("x",)
    spec = json.loads(re.search(r"identifies rows.*spec=(\{.*\})", caplog.text)[1])
    assert isinstance(fit(columns, spec=spec).data.preprocess.column_kinds["title"], Text)


def test_strays_do_not_turn_dates_and_amounts_into_categories():
    columns = {
        "d": ["unknown", *DAYS.strftime("%Y-%m-%d")[1:]],
        "n": [f"{i},{i:03}.5" if i % 2 else f"{i},5" for i in range(ROWS)],
        "sort_code": [f"{40 + i % 50}-45-77" for i in range(ROWS)],
    }
    kinds = fit(columns, spec=DataSpec(list(columns), "y")).data.preprocess.column_kinds
    assert isinstance(kinds["d"], Time)
    assert kinds["n"].amounts
    assert kinds["sort_code"] == Category()


def test_a_network_of_layers_needs_the_kind_of_numbers_in_text():
    columns = {
        "diagnosis": [f"{'V' * (i % 30 == 0)}{400 + i % 40}.{i % 3}" for i in range(ROWS)],
        "seat": [f"{i % 30}{'ABC'[i % 3]}" for i in range(ROWS)],
        "n": [f"{i}.5 kg" for i in range(ROWS)],
    }
    net = nn.Sequential([nn.Dense(2)])
    with pytest.raises(DataError, match="'n' holds numbers as text") as error:
        fit(columns, net)
    assert fit(columns, net, spec=read_settings(error)[0]).data.preprocess.column_kinds["n"].unit == "kg"


def test_a_click_model_embeds_integers():
    parts = fit({"field": np.arange(ROWS) % 7, "x": X}, "deepfm").data.shape.parts
    assert [part.name for part in parts if part.size] == ["field:category"]


def test_unreadable_strings_are_missing_and_numbers_without_their_unit_are_invalid():
    model = fit({"rate": [f"{i}%" for i in range(ROWS)]})
    odd, missing = model.predict({"rate": ["0.55", None]})
    np.testing.assert_array_equal(odd, missing)
    assert np.isfinite(model.predict({"rate": ["0.55"] * 12 + ["5%"] * 48})).all()
    with pytest.raises(DataError, match="unreadable in 30 of 60"):
        model.predict({"rate": ["0.55"] * 30 + ["5%"] * 30})
    with pytest.raises(DataError, match="without the unit '%' in 60"):
        model.predict({"rate": [0.55] * 60})


def test_the_driver_reports_the_unreadable_values_of_a_transform(spark, caplog):
    model = fit({"weight": [f"{i} kg" for i in range(ROWS)]})
    model.transform(spark.createDataFrame([("3 lb",), ("4 lb",), ("5 kg",)], "weight string")).collect()
    assert caplog.text.count("column 'weight': unreadable values") == 1


@pytest.mark.parametrize("net", [SMALL, "lstm_classifier"], ids=["table", "sequence"])
@pytest.mark.parametrize(("name", "kept"), [("viewed", slice(-3, None)), ("tokens", slice(3))], ids=["history", "text"])
def test_a_long_history_keeps_its_latest_items(net, name, kept):
    model = fit({name: [list("abcde"[i % 3 :][: 2 + i % 2]) for i in range(ROWS)]}, net)
    np.testing.assert_array_equal(*model.predict(pa.table({name: [list("abcde"), list("abcde")[kept]]})))


@pytest.mark.parametrize("kind", ["signal", "items"])
def test_a_tagger_scores_long_rows_in_windows(kind):
    lists = [RNG.integers(0, 5, 3 + i % 2) for i in range(ROWS)]
    values = [each.tolist() if kind == "items" else (each + 0.5).tolist() for each in lists]
    rows = pa.table({"x": values, "y": [["high" if n > 2 else "low" for n in each] for each in lists]})
    model = sparkdl.fit(rows, "lstm_classifier", label="y", task="tagging", epochs=2, workers=1)
    windows = values[1:6:2]
    first, second, third, joined, uneven = model.predict_labels(
        pa.table({"x": [*windows, np.ravel(windows).tolist(), np.ravel(windows)[:9].tolist()]})
    )
    assert joined == first + second + third
    assert len(uneven) == 9
    assert None not in uneven


def test_outliers_do_not_erase_the_contrast_of_deep_images():
    low, high = choose_pixel_range([np.append(np.tile(np.arange(1000, 1100), 30), np.arange(6000, 60_000, 6000))])
    assert low <= 1000 < 1100 <= high < low + 800
