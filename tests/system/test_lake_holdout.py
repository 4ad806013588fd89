"""Which rows a retraining run holds out, and that no compared version has learned them."""

from __future__ import annotations

import json
import os
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from sparkdl.config import from_dict
from sparkdl.config.load import to_full_dict
from sparkdl.lake import Registry, ServedModel, retrain
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.rows import collect_together
from sparkdl.lake.partitions.window import plan_adaptive_window
from sparkdl.lake.serving import open_labeled_partition
from sparkdl.lake.sources.expressions import hash_to_unit_interval


def make_rows(day, count=400):
    """Return rows that `id` identifies. A third of them share their `x` and `z` with many others."""
    rng = np.random.default_rng(day)
    x = np.where(np.arange(count) % 3, rng.normal(size=count), rng.integers(0, 3, count))
    return pd.DataFrame({"id": 10_000 * day + np.arange(count), "x": x, "z": x**2, "y": x + rng.normal(size=count)})


class Lake:
    def __init__(self, spark, folder, days):
        self.spark = spark
        self.folder = folder
        for day, rows in days.items():
            self.write(day, rows)

    def write(self, day, rows, name="rows"):
        (self.folder / f"lake/day={day}").mkdir(parents=True, exist_ok=True)
        rows.to_parquet(self.folder / f"lake/day={day}/{name}.parquet", index=False)

    def configure(self, features=("x",), key=(), **evaluation):
        sections = {
            "data": {"features": list(features), "label": "y", "task": "regression", "key": list(key)},
            "model": {"name": "mlp", "hidden": [8]},
            "training": {"epochs": 20, "workers": 1},
            "evaluation": {"slices": ["id"], **evaluation},
            "lake": {"path": "lake", "partition": "day", "type": "int"},
            "registry": {"path": "registry", "name": "m"},
        }
        return from_dict(sections, folder=str(self.folder))

    def split(self, earlier=None, **options):
        """Return the stored manifest of a run, and its training and held-out rows."""
        with LakeTable(self.configure(**options), self.spark) as lake:
            listing = replace(lake.list_partitions("9"), earlier=() if earlier is None else (earlier,))
            window = plan_adaptive_window(0, listing, None)
            rows = lake.read_training_window(listing, window)
            stored = json.dumps(lake.verify_row_counts(listing, window, rows).to_json())
            train, held_out = (table.to_pandas() for table in collect_together([rows.train, rows.holdout]))
        return Manifest.from_json(json.loads(stored)), train, held_out


def test_every_frequent_combination_is_learned_and_held_out_even_in_one_partition(spark, tmp_path):
    rows = pd.DataFrame({"id": range(8000), "x": np.arange(8000) % 20, "y": np.arange(8000) // 20 % 2})
    _, train, held_out = Lake(spark, tmp_path, {1: rows}).split()
    assert train.groupby(["x", "y"]).size().reindex(rows.groupby(["x", "y"]).size().index).between(175, 200).all()
    assert held_out.x.nunique() == 20
    assert len(train) + len(held_out) == 8000


@pytest.mark.parametrize(
    ("count", "options", "expected"),
    [(100, {}, 50), (400, {}, 100), (400, {"holdout_fraction": 0.05}, 40)],
    ids=["capped", "by count", "given"],
)
@pytest.mark.long
def test_a_small_lake_holds_out_enough_rows(spark, tmp_path, count, options, expected):
    lake = Lake(spark, tmp_path, {day: make_rows(day, count) for day in (1, 2)})
    assert len(lake.split(**options)[2]) == pytest.approx(expected, rel=0.3)


def test_a_key_with_few_values_still_holds_out_one_of_them(spark, tmp_path):
    keys = spark.range(40).withColumnRenamed("id", "z")
    unlucky = [row.z for row in keys.where(hash_to_unit_interval(keys, ["z"]) > 0.3).head(4)]
    days = {day: make_rows(day).assign(z=unlucky * 100) for day in (1, 2)}
    _, train, held_out = Lake(spark, tmp_path, days).split(key=["z"])
    assert (len(held_out), held_out.z.nunique()) == (200, 1)
    assert not {*held_out.z} & {*train.z}


@pytest.mark.long
@pytest.mark.parametrize("change", [{}, {"features": ("x", "z")}, {"holdout_fraction": 0.6}], ids=str)
def test_a_row_of_daily_snapshots_is_held_out_in_all_of_them_or_in_none(spark, tmp_path, change):
    rows = make_rows(0, 900).query("id % 3 > 0")
    lake = Lake(spark, tmp_path, {})
    manifest = None
    learned = set()
    for day in (1, 2, 3):  # the first run cannot know of the snapshots, and the last knows from the manifest
        lake.write(day, rows[: 450 + 50 * day])
        manifest, train, held_out = lake.split(manifest, **(change if day == 3 else {}))
        learned |= {*train.id}
        assert (held_out.day == day).sum() > 15
        assert not {*held_out.id} & learned


@pytest.mark.long
def test_snapshots_are_linked_again_after_a_run_that_held_out_nothing(spark, tmp_path):
    rows = make_rows(0, 1500).query("id % 3 > 0")
    lake = Lake(spark, tmp_path, {1: rows[:100], 2: rows[:150]})
    manifest = replace(lake.split()[0], splits={})
    learned = set()
    for day in (3, 4):
        lake.write(day, rows[: 250 * day])
        manifest, train, held_out = lake.split(manifest)
        learned |= {*train.id} - {*rows.id[:150]}
        assert (held_out.day == day).sum() > 15
        assert not {*held_out.id} & learned


@pytest.mark.long
def test_shops_with_new_labels_every_day_are_no_snapshots(spark, tmp_path):
    shops = pd.DataFrame({"id": range(1000), "x": range(1000)})
    days = {day: shops.assign(y=1.0 * (np.random.default_rng(day).random(1000) < 0.02)) for day in (1, 2)}
    assert Lake(spark, tmp_path, days).split()[1].x.nunique() > 985


@pytest.mark.parametrize("change", ["labels", "append", "add feature", "drop feature", "fraction"])
@pytest.mark.long
def test_a_learned_row_is_never_held_out(spark, tmp_path, change):
    lake = Lake(spark, tmp_path, {day: make_rows(day) for day in (1, 2)})
    manifest, learned, _ = lake.split(features=("x", "z") if change == "drop feature" else ("x",))
    if change == "labels":
        lake.write(1, make_rows(1).assign(y=lambda rows: -rows.y))
    if change == "append":
        lake.write(1, make_rows(7), "more")
    options = {"add feature": {"features": ("x", "z")}, "fraction": {"holdout_fraction": 0.5}}.get(change, {})
    for _ in range(2):  # the second run knows of the change only from the manifest
        manifest, train, held_out = lake.split(manifest, **options)
        assert not {*held_out.id} & {*learned.id, *train.id}
        assert held_out.groupby("day").size().reindex([1, 2]).min() > 15
    assert ("z" in held_out) == (change == "add feature" or change == "drop feature")


@pytest.mark.long
def test_a_manifest_without_splits_keeps_its_learned_rows_out_of_the_holdout(spark, tmp_path):
    lake = Lake(spark, tmp_path, {day: make_rows(day).round({"y": 0}) for day in (1, 2)})
    stored = lake.split()[0].to_json()
    del stored["splits"]
    rows = spark.read.parquet(str(tmp_path / "lake"))
    unlearned = {row.id for row in rows.where(hash_to_unit_interval(rows, ("x", "y")) < 0.05).collect()}
    lake.write(3, make_rows(3))
    held_out = lake.split(Manifest.from_json(stored, to_full_dict(lake.configure())))[2]
    earlier = held_out[held_out.day < 3]
    assert len(earlier) > 15
    assert {*earlier.id} <= unlearned
    assert (held_out.day == 3).any()


@pytest.mark.long
def test_the_rows_and_their_order_do_not_depend_on_the_files(spark, tmp_path):
    one = Lake(spark, tmp_path / "one", {day: make_rows(day) for day in (1, 2)})
    other = Lake(spark, tmp_path / "other", {1: make_rows(1)[::-1], 2: make_rows(2)[150:]})
    other.write(2, make_rows(2)[:150], "more")
    for first, second in zip(one.split()[1:], other.split()[1:], strict=True):
        pd.testing.assert_frame_equal(first, second)


@pytest.mark.long
def test_a_learned_partition_is_evaluated_on_its_held_out_rows(spark, tmp_path):
    lake = Lake(spark, tmp_path, {day: make_rows(day) for day in (1, 2)})
    retrain(lake.configure(slices=[]), "2", spark=spark)
    held_out = lake.split()[2]
    lake.write(3, make_rows(3))
    registry = Registry.at(os.fspath(tmp_path / "registry"), "m")
    arguments = (spark, registry, registry.get_production_version(), ServedModel(registry).load_production_model()[1])
    for day, expected in (("2", held_out[held_out.day == 2]), ("3", make_rows(3))):
        with open_labeled_partition(*arguments, day, lake=None, lake_options={}, lake_sql=None) as (_, rows):
            assert {row.id for row in rows.collect()} == {*expected.id}
