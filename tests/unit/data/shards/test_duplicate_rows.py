"""Splitting of duplicate rows between training and validation."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import DataSpec, fit
from sparkdl.api.sources import materialize_shards
from sparkdl.columns.vocabulary import FIRST
from sparkdl.data import DataInfo, Number, ShardReader
from sparkdl.data.shards.duplicates import OccurrenceCounter
from sparkdl.data.shards.hashing import validation_mask
from sparkdl.data.shards.local import write_local_shards
from sparkdl.read.source.opening import open_source
from sparkdl.storage.upgrade import upgrade

RNG = np.random.default_rng(5)
KINDS = RNG.permutation([*range(60), *range(60), *RNG.choice(60, 3880, p=RNG.dirichlet(np.full(60, 0.4)))])
TABLE = pa.table(
    {
        "word": pa.array(np.array([f"w{i}" for i in range(60)])[KINDS]),
        "size": KINDS % 7 + 0.5,
        "label": np.where(KINDS % 3 == 0, "no", "yes"),
        "price": 10.0 * KINDS,
        "weight": KINDS % 4 + 0.0,
    }
)
SPEC = DataSpec(("word", "size"), "label", valid_fraction=0.15)


def split(table: pa.Table, spec: DataSpec, folder: Path, shards: int = 1) -> tuple[list[Counter[Any]], Any]:
    """Return the training and validation count of each row, and the fitted data description."""
    actual = []
    with write_local_shards(table.to_batches(900), spec, shards, folder) as spool:
        for name in ("iter_training_batches", "iter_validation_batches"):
            rows: Counter[Any] = Counter()
            for handle in spool.handles:
                reader = ShardReader(handle, spool.info)
                for x, y, _ in getattr(reader, name)(1000):
                    rows.update((*a, b) for a, b in zip(x.tolist(), y.tolist(), strict=True))
                reader.close()
            actual.append(rows)
        return actual, spool.info


def test_duplicates_are_split_proportionally(tmp_path: Path) -> None:
    (train, valid), info = split(TABLE, SPEC, tmp_path)
    assert sum(train.values()) + sum(valid.values()) == 4000
    for row in train | valid:
        rows = train[row] + valid[row]
        assert int(0.15 * rows) <= valid[row] <= int(0.15 * rows) + 1
    assert info.valid_rows == sum(valid.values())


@pytest.mark.parametrize(
    ("spec", "shards"),
    [
        (SPEC, 1),
        (SPEC, 3),
        (replace(SPEC, weight="weight"), 3),
        (replace(SPEC, label="price", task="regression"), 3),
        (DataSpec(("size", "weight"), "label", valid_fraction=0.15, standardize=True), 3),
        (DataSpec(("word", "size"), "label", valid_fraction=0.4, numbers=Number(scale="bins", bins=4)), 3),
    ],
    ids=["one-shard", "classes", "weighted", "values", "array", "bins"],
)
@pytest.mark.quick_sample
def test_split_and_statistics_ignore_arrival_order(spec: DataSpec, shards: int, tmp_path: Path) -> None:
    (train, valid), info = split(TABLE, spec, tmp_path)
    shuffled = TABLE.take(np.random.default_rng(1).permutation(4000))
    again, other = split(shuffled, spec, tmp_path, shards)
    assert again == [train, valid]
    assert other.checksum == info.checksum
    assert other.preprocess.to_json() == info.preprocess.to_json()
    assert (other.class_counts, other.target_scale) == (info.class_counts, info.target_scale)


@pytest.mark.parametrize("label", ["label", "price"])
def test_statistics_cover_only_training_rows(label: str, tmp_path: Path) -> None:
    """The result must equal that of an explicit validation column."""
    spec = replace(SPEC, label=label, task="classification" if label == "label" else "regression", weight="weight")
    spec = replace(spec, min_category_count=1)  # the vocabulary tells which rows were held out
    (_, valid), info = split(TABLE, spec, tmp_path)
    words = info.preprocess.features[0].vocabulary.values.to_pylist()
    left: Counter[str] = Counter()
    for (word, *_), rows in valid.items():
        if word >= FIRST:  # all other rows have weight 0
            left[words[int(word) - FIRST]] += rows
    held_out = []
    for word in TABLE["word"].to_pylist():
        held_out.append(left[word] > 0)
        left[word] -= 1
    told = TABLE.append_column("held_out", pa.array(held_out))
    _, other = split(told, replace(spec, valid_fraction=0.0, valid_column="held_out"), tmp_path)
    assert other.preprocess.to_json() == info.preprocess.to_json()
    assert (other.class_counts, other.target_scale) == (info.class_counts, info.target_scale)


@pytest.mark.parametrize("levels", [2, 1000])
@pytest.mark.parametrize("write", [int, "level {}".format], ids=["integers", "strings"])
def test_copies_of_varied_rows_stay_on_one_side(write: Any, levels: int) -> None:
    values = np.tile(np.random.default_rng(0).integers(0, levels, (3, 50)), 4)
    columns = {name: list(map(write, column)) for name, column in zip("abc", values.tolist(), strict=True)}
    rows = pa.table(columns | {"row_id": np.arange(200), "y": np.arange(200) % 2})
    info = fit(rows, label="y", effort="fast", epochs=1, workers=1, spec={"valid_fraction": 0.25}).data
    assert (info.valid_rows == 50) == (levels == 2)  # in proportion, one of four copies validates


@pytest.mark.parametrize("levels", [2, 1000])
@pytest.mark.parametrize("row_id", ["row_id", "idx", "name", None])
def test_copies_stay_together_in_arrays_and_beside_a_listed_id(row_id: str | None, levels: int) -> None:
    x = np.tile(np.random.default_rng(0).integers(0, levels, (50, 3)), (4, 1))
    y = np.arange(200) % 50
    options: Any = {"epochs": 1, "workers": 1, "spec": {"valid_fraction": 0.25, "task": "regression"}}
    if row_id is None:
        info = fit((x, y), "mlp", **options).data
    else:
        ids = [f"row {i}" for i in range(200)] if row_id == "name" else np.arange(200)
        rows = pa.table({"a": x[:, 0], "b": x[:, 1], "c": x[:, 2], row_id: ids, "y": y})
        info = fit(rows, "mlp", label="y", features=rows.column_names[:-1], **options).data
    assert info.target_scale is not None
    is_whole = info.train_rows % 4 == 0 and round(info.target_scale[0][0] * info.train_rows) % 4 == 0
    assert (is_whole and info.valid_rows != 50) == (levels == 1000)


SMALL = {"name": "mlp", "hidden": [4]}


def keeps_copies_together(x: np.ndarray, y: np.ndarray, copies: int, *, is_table: bool = False) -> bool:
    """Return whether the training rows' count and sum of the integer labels y are those of whole groups of copies."""
    options: Any = {
        "epochs": 1,
        "workers": 1,
        "batch_size": 512,
        "spec": {"valid_fraction": 0.25, "task": "regression"},
    }
    if is_table:
        columns = {f"x{i}": each.astype(int) if (each % 1 == 0).all() else each for i, each in enumerate(x.T)}
        info = fit(pa.table(columns | {"y": y}), SMALL, label="y", features=list(columns), **options).data
    else:
        info = fit((x, y), SMALL, **options).data
    assert info.target_scale is not None
    is_whole = info.train_rows % copies == 0 and round(info.target_scale[0][0] * info.train_rows) % copies == 0
    return is_whole and info.valid_rows != len(y) / 4


@pytest.mark.parametrize(
    ("width", "position", "step", "is_table"),
    [(8, 3, 1, False), (40, 0, 1, False), (40, 40, 1, False), (3, 1, 1, True), (8, 0, 10, False)],
)
def test_a_counter_is_recognized_by_its_values(width: int, position: int, step: int, is_table: bool) -> None:
    copies = np.tile(np.random.default_rng(0).normal(size=(50, width)), (7, 1))
    x = np.insert(copies, position, step * np.arange(350) + 1003, 1)
    assert keeps_copies_together(x, np.arange(350) % 50, 7, is_table=is_table)


@pytest.mark.parametrize(("examples", "width"), [(200, 2), (40, 2), (200, 1)])
def test_copies_of_two_measurements_are_no_levels(examples: int, width: int) -> None:
    x = np.tile(np.random.default_rng(0).normal(size=(examples, width)), (8, 1))
    assert keeps_copies_together(x, np.arange(len(x)) % examples, 8) == (width == 2)


def test_a_stored_run_keeps_its_split() -> None:
    x = np.insert(np.tile(np.random.default_rng(0).normal(size=(50, 2)), (7, 1)), 0, np.arange(350), 1)
    data = (x, np.arange(350) % 50)
    record = fit(data, SMALL, epochs=1, workers=1, spec={"valid_fraction": 0.25, "task": "regression"}).data.to_json()
    del record["reading"]["recognizes_copies"]
    stored = DataInfo.from_json(upgrade("data", record))
    with materialize_shards(open_source(data, stored.spec), stored.spec, workers=1) as (_, shards):
        assert shards.info.checksum != stored.checksum
        assert not shards.info.spec.reading.recognizes_copies


def test_the_first_rows_do_not_decide_the_split() -> None:
    x = np.vstack([np.zeros((3000, 3)), np.tile(np.random.default_rng(0).integers(0, 1000, (3000, 3)), (3, 1))])
    rows = pa.table({"a": x[:, 0], "b": x[:, 1], "c": x[:, 2], "y": x[:, 0] % 2})
    options: Any = {"label": "y", "effort": "fast", "workers": 1, "training": {"epochs": 1, "steps_per_epoch": 1}}
    first, second = (fit(each, **options).data for each in (rows, rows[::-1]))
    assert first.checksum == second.checksum


def test_duplicates_are_numbered_consecutively() -> None:
    rng, seen, counted = np.random.default_rng(0), OccurrenceCounter(), Counter[int]()
    for size in (0, 1, 500, 3, 4000, 20, 20, 0, 900):
        h = rng.integers(0, 300, size).astype(np.uint64) << np.uint64(50)
        expected = []
        for value in h.tolist():
            expected.append(counted[value])
            counted[value] += 1
        assert seen.count_earlier_duplicates(h).tolist() == expected


@pytest.mark.parametrize("fraction", [0.01, 0.15, 0.5, 0.9])
def test_valid_fraction_of_duplicates_is_held_out(fraction: float) -> None:
    h = np.random.default_rng(2).integers(0, 2**63, 500).astype(np.uint64)
    held = np.array([validation_mask(h, fraction, np.full(500, i)) for i in range(100)])
    assert (held[0] == validation_mask(h, fraction)).all()
    for rows in (1, 7, 100):
        actual = held[:rows].sum(axis=0)
        assert (np.abs(actual - rows * fraction) < 1).all()
