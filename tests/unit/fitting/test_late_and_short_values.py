"""Guesses for values that the first rows lack, for short titles, for monthly dates and for counts."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import tuning
from sparkdl.config.sections import DataConfig
from sparkdl.data import Category, DataSpec, Events, Number, Text, Time
from sparkdl.errors import DataError
from sparkdl.guesses.inference import infer_config
from sparkdl.guesses.reading import guess_columns
from sparkdl.guesses.selection import Selection
from sparkdl.read.source.opening import open_source
from sparkdl.read.source.queries import complete_samples

RNG = np.random.default_rng(0)
WORDS = ["".join(RNG.choice(list("abcdefghij"), 7)) for _ in range(300)]
SENTENCES = [f"the {word} that I bought came late" for word in WORDS]
NOUNS = ("shirt", "phone", "lamp")
TITLES = [f"{word} {('red', 'blue')[i % 2]} {NOUNS[i % 3]} {i % 90}" for i, word in enumerate(WORDS)]


def guess(values):
    return guess_columns(pa.table({"c": values}), DataSpec(["c"])).columns["c"]


def infer(columns, label="y"):
    return infer_config(open_source(pa.table(columns)), DataConfig(DataSpec([""], label)), Selection())


@pytest.mark.parametrize("gap", [None, "", "NA"])
@pytest.mark.parametrize(
    ("values", "kind"),
    [(SENTENCES, Text), (TITLES, Text), ([f"{i / 4} kg" for i in range(300)], Number), (["a", "b"] * 150, Category)],
    ids=["text", "titles", "amounts", "categories"],
)
def test_values_that_start_late_get_the_same_kind(values, kind, gap):
    late = [gap] * 1050 + values
    assert type(guess(late)) is kind
    assert guess(late) == guess(late[::-1])
    found = [infer({"c": each, "y": np.arange(1350) % 2}).features["c"] for each in (late, late[::-1])]
    assert found[0] == found[1]


def test_spark_finds_the_same_late_values(spark):
    rows = pa.table({"a": [None] * 1100 + WORDS, "b": [" NA"] * 1390 + WORDS[:10], "c": pa.nulls(1400, pa.string())})
    sources = [open_source(each) for each in (rows, spark.createDataFrame(rows))]
    local, remote = (complete_samples(each, each.sample_values(["a", "b", "c"]), ["NA"]) for each in sources)
    assert local == remote
    assert [values.to_pylist() for values in local.values()] == [WORDS[:200], WORDS[:10], []]


@pytest.mark.parametrize(
    ("values", "is_used"),
    [(TITLES, True), (WORDS, False), ([f"New order {i:x}" for i in range(4096, 4396)], False)],
    ids=["titles", "codes", "one prefix"],
)
def test_only_strings_whose_words_repeat_are_no_row_ids(values, is_used):
    assert ("c" in infer({"c": values, "x": RNG.normal(size=300), "y": [0, 1] * 150}).features) == is_used


@pytest.mark.parametrize(
    ("values", "is_used"),
    [
        (RNG.choice(200_000, 300, replace=False), True),
        (np.arange(300) ** 2, True),
        (RNG.permutation(400)[:300], True),
        (RNG.permutation(300), False),
        (np.arange(300) + 10**6, False),
    ],
    ids=["amounts", "sorted amounts", "dense amounts", "row numbers", "codes"],
)
def test_distinct_integers_as_strings_are_amounts_unless_they_number_the_rows(values, is_used):
    assert ("c" in infer({"c": values.astype(str), "x": np.ones(300), "y": [0, 1] * 150}).features) == is_used


@pytest.mark.parametrize(
    "values",
    [TITLES, [str(i * i) for i in range(300)][::-1], [f"{i % 28 + 1} Jan 2020 10:00 CET" for i in range(300)]],
    ids=["titles", "integers", "zone names"],
)
def test_the_listed_kind_is_the_one_that_the_fit_uses(values):
    listed = infer({"c": values, "x": np.ones(300), "y": [0, 1] * 150}).features["c"]["kind"]
    assert listed == type(guess(values)).__name__.lower()


@pytest.mark.parametrize("step", ["MS", "QS"])
@pytest.mark.parametrize(("pattern", "expected"), [("%m/%d/%Y", "month-first"), ("%d/%m/%Y", "day-first")])
def test_successive_months_decide_the_format(step, pattern, expected):
    kind = guess(list(pd.date_range("2010-01-01", periods=40, freq=step).strftime(pattern)))
    assert (type(kind), kind.format) == (Time, expected)


@pytest.mark.parametrize(("years", "days"), [(1, 12), (10, 3), (10, 8)])
def test_the_first_days_of_january_stay_ambiguous(years, days):
    with pytest.raises(DataError, match="ambiguous"):
        guess([f"1/{day + 1}/{2010 + year}" for year in range(years) for day in range(days)])


@pytest.mark.parametrize("is_related", [True, False])
def test_irregular_integers_that_rise_with_a_feature_are_amounts(is_related):
    rng = np.random.default_rng(0)
    area = rng.lognormal(2, 1, 60)
    counts = (15 * area**0.5 + rng.negative_binomial(2, 0.03, 60) / 3).astype(int)
    columns = {"area": area if is_related else rng.permutation(area), "Species": counts}
    assert infer(columns, "Species").regression == is_related


def test_transfers_are_no_chat():
    rows = pa.table({"c": [[{"from": f"shop {i % 5}", "value": "abc"[i % 3]}] for i in range(60)], "y": [0, 1] * 30})
    model = sparkdl.fit(rows, label="y", epochs=1, workers=1, effort="fast")
    assert isinstance(model.data.spec.columns["c"], Events)


@pytest.mark.usefixtures("one_core")
def test_a_resumed_search_takes_its_columns_from_the_journal(tmp_path, monkeypatch):
    rows = pd.DataFrame({"c": [f"{i / 4} kg" for i in range(60)], "y": np.arange(60) / 2})

    def search(trials):
        options = {"sampler": {"name": "random", "trials": trials}, "training": {"epochs": 1, "effort": "fast"}}
        space = {"optimizer.lr": tuning.LogUniform(1e-3, 1e-2)}
        return tuning.search(rows, "tabular", DataSpec("c", "y", task="regression"), space, folder=tmp_path, **options)

    first = search(1)
    monkeypatch.setattr("sparkdl.fitting.shards.dataset.infer_columns", None)
    resumed = search(2)
    assert (resumed.model.data.spec.columns, len(resumed.records)) == (first.model.data.spec.columns, 2)


@pytest.mark.parametrize("label", ["took", ["took", "late"]], ids=["alone", "among several"])
def test_durations_as_labels_are_hours_as_in_a_column(label):
    minutes = np.arange(60, 260)
    took = [f"{each // 60}:{each % 60:02}:00" for each in minutes]
    rows = pa.table({"x": minutes / 100, "took": took, "late": minutes > 150})
    model = sparkdl.fit(rows, label=label, features=["x"], effort="fast", epochs=15, workers=1)
    assert guess(took).unit == "h"
    assert np.abs(model.predict(rows)[:, 0] - minutes / 60).mean() < 0.4
