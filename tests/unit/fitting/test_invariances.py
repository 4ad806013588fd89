"""Repeating all rows, setting a key, and replacing copies by weights change neither the statistics nor the quality.

Samples hold only a few hundred rows here, so that small tables behave as large ones do.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec
from sparkdl.api.sources import materialize_shards
from sparkdl.data import Number
from sparkdl.data.shards.local import write_local_shards
from sparkdl.data.stats import dataset, quantiles
from sparkdl.fitting.shards.sample import read_weighted_rows

pytestmark = pytest.mark.usefixtures("one_core")

SAMPLE_ROWS = 800
SPEC = DataSpec(["heat", "load", "day"], "y", task="regression")
BINNED = replace(SPEC, numbers=Number(scale="bins", bins=8))
CHANGES = ("repeated", "keyed", "weighted")
TABULAR = {"name": "tabular", "bags": 1, "members": 1, "hidden": 32}
MLP = {"name": "mlp", "hidden": [32]}


@pytest.fixture(autouse=True)
def small_samples(monkeypatch):
    monkeypatch.setattr(quantiles, "MIN_ROWS", SAMPLE_ROWS)
    monkeypatch.setattr(quantiles, "MAX_ROWS", SAMPLE_ROWS)
    monkeypatch.setattr(dataset, "TARGET_SAMPLE_ROWS", SAMPLE_ROWS)


def make_rows(seed, count=600):
    """Return rows in which each site has its own heat and days, and hot rows have many copies."""
    rng = np.random.default_rng(seed)
    site = rng.integers(0, 12, count)
    heat = site + rng.normal(0, 0.7, count)
    load = rng.normal(size=count)
    rows = pd.DataFrame({"site": site, "heat": heat, "load": load, "y": heat + load + rng.normal(size=count)})
    rows["day"] = pd.Timestamp("2024-01-01") + pd.to_timedelta(30 * site + rng.integers(0, 300, count), "D")
    return rows.loc[rows.index.repeat(np.where(site > 8, 12, 1))].reset_index(drop=True)


def apply_change(change, rows, spec, copies=30):
    if change == "repeated":
        return pd.concat([rows] * copies), spec
    if change == "keyed":
        return rows, replace(spec, key=("site",))
    return rows.value_counts().reset_index(), replace(spec, weight="count")


def describe(rows, spec, folder, shards=1, batch_rows=None):
    batches = pa.Table.from_pandas(rows, preserve_index=False).to_batches(batch_rows)
    with write_local_shards(batches, spec, shards, folder) as written:
        return written.info


def measure_unevenness(knots, values):
    """Return the greatest distance of the knots' ranks among the values from even steps."""
    return np.abs(np.searchsorted(np.sort(values), knots) / len(values) - np.linspace(0, 1, len(knots))).max()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("change", CHANGES)
def test_statistics_describe_all_rows(change, seed, tmp_path):
    rows = make_rows(seed)
    info = describe(*apply_change(change, rows, BINNED), tmp_path)
    heat, _, day = info.preprocess.features
    assert (heat.mean, heat.std) == pytest.approx((rows.heat.mean(), rows.heat.std(ddof=0)))
    assert np.ravel(info.target_scale) == pytest.approx([rows.y.mean(), rows.y.std(ddof=0)])
    assert len(heat.knots) == 9
    assert measure_unevenness(heat.knots, rows.heat) < 0.1
    assert measure_unevenness([heat.low, heat.fill, heat.high], rows.heat) < 0.1
    if change != "weighted":
        assert measure_unevenness(day.knots, rows.day.astype("datetime64[us]").astype(int)) < 0.1
        assert measure_unevenness(np.sort(info._target_sample[:, 0]), rows.y) < 0.1


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.quick_sample
def test_samples_depend_on_neither_order_nor_partitions(change, tmp_path):
    rows, spec = apply_change(change, make_rows(0), replace(BINNED, valid_fraction=0.3), copies=3)
    whole = describe(rows, spec, tmp_path)
    parts = describe(rows.sample(frac=1, random_state=0), spec, tmp_path, shards=3, batch_rows=97)
    assert whole.preprocess.to_json() == parts.preprocess.to_json()
    np.testing.assert_array_equal(whole._target_sample, parts._target_sample)


@pytest.mark.parametrize("change", CHANGES[:2])
@pytest.mark.quick_sample
def test_probe_rows_are_uniform_on_any_number_of_shards(change):
    rows, spec = apply_change(change, make_rows(0), BINNED)
    samples = []
    for workers in (1, 3):
        with materialize_shards(rows, spec, workers=workers) as (backend, shards):
            samples.append(read_weighted_rows(shards, backend, 200)[1])
    np.testing.assert_array_equal(*samples)
    assert len(samples[0]) == 200
    assert measure_unevenness(np.sort(samples[0]), rows.y) < 0.1


def fit(rows, spec, net):
    """Train for 120 updates, whatever the number of rows."""
    training = {"epochs": 3, "steps_per_epoch": 40, "batch_size": 24}
    return sparkdl.fit(rows, net, spec, training=training, lr=0.02, schedule="cosine", workers=1)


@pytest.mark.parametrize("net", [TABULAR, MLP], ids=["tabular", "mlp"])
@pytest.mark.long
def test_quality_stays(net):
    rows = make_rows(0, 1000)
    test = make_rows(1, 2000).assign(count=1)
    spec = replace(SPEC, valid_fraction=0.0)
    errors = {change: fit(*apply_change(change, rows, spec), net).evaluate(test)["mse"] for change in CHANGES}
    plain = fit(rows, spec, net).evaluate(test)["mse"]
    assert plain < 1.3  # the noise has 1
    assert errors == pytest.approx(dict.fromkeys(CHANGES, plain), rel=0.12)


def test_importance_is_that_of_the_distinct_rows():
    rows = make_rows(0).drop_duplicates()
    model = fit(make_rows(0), SPEC, MLP)
    plain, repeated = (
        {name: mean for name, mean, _ in model.importance(data, rows=600).list_feature_importances()}
        for data in (rows[:100], pd.concat([rows[:100]] * 400))
    )
    assert repeated["heat"] == pytest.approx(plain["heat"], rel=0.25)


@pytest.mark.long
def test_samples_of_a_lake_separate_copies(spark):
    from sparkdl.lake.partitions.rows import PARTITION, sample_partitions
    from sparkdl.lake.validation.statistics import ColumnNamesByType, profile_rows

    samples = []
    for parts in (1, 3):
        rows = spark.range(0, 300_000, 1, parts).selectExpr("id % 5 AS x", f"string(id % 2) AS {PARTITION}")
        counts = sample_partitions(rows, {"0": 0.1, "1": 1.0}).groupBy(PARTITION, "x").count().collect()
        assert [row[2] for row in sorted(counts)] == pytest.approx([3000] * 5 + [30_000] * 5, rel=0.1)
        profile = profile_rows(rows, PARTITION, ColumnNamesByType(("x",), (), ()), ())
        assert profile.duplicate_fraction > 0.99
        samples.append((sorted(counts), np.bincount(profile.sample.feature_matrix[:, 0].astype(int)).tolist()))
    assert samples[0] == samples[1]
    assert samples[0][1] == pytest.approx([SAMPLE_ROWS / 5] * 5, rel=0.3)
