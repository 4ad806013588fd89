"""Fitting and encoding of each kind of tabular column."""

from __future__ import annotations

import datetime as dt
import json
import math
import re
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import DataSpec
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.vocabulary import ValueCounts, Vocabulary, hash_categories
from sparkdl.data import Categories, Category, DataInfo, Number, Placement, Sequence, Time
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.shards.local import write_local_shards
from sparkdl.data.shards.pack import encode_rows_and_group_by_shard, features_to_array
from sparkdl.data.stats.dataset import DatasetStats
from sparkdl.data.stats.quantiles import compute_bin_edges
from sparkdl.errors import DataError

RNG = np.random.default_rng(5)


def fit_info(tmp_path: Any, column: Any, kind: Any = None, **options: Any) -> DataInfo:
    """Fit an encoder to the single feature column `c` and return the data description."""
    extra = options.pop("extra", {})
    labels = [i % 2 for i in range(len(column))]
    table = pa.table({"c": column, "y": labels, **extra})
    spec = DataSpec(("c",), "y", columns={} if kind is None else {"c": kind}, min_category_count=1, **options)
    with write_local_shards(table.to_batches(), spec, 2, tmp_path) as shards:
        return DataInfo.from_json(json.loads(json.dumps(shards.info.to_json())))  # as after saving and loading


def encode(info: DataInfo, column: Any) -> Any:
    """Encode new values as network inputs, one row each."""
    table = pa.table({"c": column}).combine_chunks()
    packing = info.match_training_column_types(resolve_column_storage(info.scoring_spec, table.schema))
    x, usable = features_to_array(table.to_batches()[0], packing)
    assert usable.all()
    return info.preprocess(x)


@pytest.mark.parametrize(("missing", "fill"), [("median", 2.0), ("mean", 4.0), ("zero", 0.0)])
def test_numbers_are_standardized_and_imputed(tmp_path: Any, missing: Any, fill: float) -> None:
    values = [1.0, 2.0, 2.0, None, 11.0]
    mean, std = np.mean([1, 2, 2, 11]), np.std([1, 2, 2, 11])
    info = fit_info(tmp_path, values, Number(missing=missing))
    np.testing.assert_allclose(encode(info, values)[:, 0], (np.array([1, 2, 2, fill, 11]) - mean) / std, rtol=1e-15)
    plain = fit_info(tmp_path, values, Number(missing=missing, scale="none"))
    assert encode(plain, values)[:, 0].tolist() == [1, 2, 2, fill, 11]


def test_numbers_may_be_written_with_a_comma(tmp_path: Any) -> None:
    values = ["1.234.567,5", " -2,25", "7", None, "1234", ",5", "1,2e3"]
    info = fit_info(tmp_path, values, Number(missing="zero", scale="none", decimal=","))
    assert encode(info, values)[:, 0].tolist() == [1234567.5, -2.25, 7, 0, 1234, 0.5, 1200]
    with pytest.raises(DataError, match="column 'c': not a number in 1"):
        fit_info(tmp_path, ["1,5", "1.5"], Number(decimal=","))


def test_quantile_scaling_encodes_ranks(tmp_path: Any) -> None:
    x = RNG.lognormal(size=2000)
    z = encode(fit_info(tmp_path, x, Number(scale="quantile", bins=2000)), x)[:, 0]
    assert abs(z.mean()) < 1e-3
    assert z.std() == pytest.approx(1, abs=1e-3)
    np.testing.assert_array_equal(np.argsort(z), np.argsort(x))


def test_binning_encodes_position_and_value(tmp_path: Any) -> None:
    info = fit_info(tmp_path, [0.0, 10.0, 40.0, None], Number(scale="bins"))
    assert [(part.bins, part.shape) for part in info.shape.parts] == [(256, (2,))]  # type: ignore[attr-defined]
    mean, std = 50 / 3, np.std([0, 10, 40])
    position, z = encode(info, [0.0, 5.0, 10.0, 25.0, 40.0, -7.0, 99.0, None]).T
    assert position.tolist() == [0, 0.5, 1, 1.5, 2, 0, 2, -1]  # of 3 values each has an edge of its own
    inside = np.array([0, 5, 10, 25, 40, 0, 40])
    np.testing.assert_allclose(z, [*(inside - mean) / std, 0], rtol=1e-14)


def test_edges_of_bins_are_quantiles() -> None:
    x = RNG.standard_normal(50_000)
    knots = compute_bin_edges(x, 16)
    np.testing.assert_allclose(knots, np.quantile(x, np.linspace(0, 1, 17)), atol=2e-3)
    often = np.concatenate([np.zeros(90_000), x])  # a value that most rows have takes one bin, not nine in ten
    assert (compute_bin_edges(often, 16) != 0).sum() >= 14
    assert compute_bin_edges(np.array([]), 4).tolist() == [0, 1]
    assert compute_bin_edges(np.array([3.0, 3.0]), 4).tolist() == [3, 4]


def test_categories_are_indexed_by_frequency(tmp_path: Any) -> None:
    values = ["b", " b", "b ", "a", "c", "c", "?", None, "", "d"]
    info = fit_info(tmp_path, values)
    assert encode(info, ["b", "c", "a", "d", "x", None, " ? ", "NA"])[:, 0].tolist() == [2, 3, 4, 5, 1, 0, 0, 0]
    assert encode(fit_info(tmp_path, values, missing=("d",)), ["?", "d"])[:, 0].tolist() == [5, 0]
    assert encode(fit_info(tmp_path, values, Category(min_count=2)), ["b", "c", "a"])[:, 0].tolist() == [2, 3, 1]
    assert encode(fit_info(tmp_path, values, Category(size=1)), ["b", "c", "a"])[:, 0].tolist() == [2, 1, 1]


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        ([2**53, 2**53 + 1, -(2**63), 2**63 - 1], pa.int64()),
        ([2**64 - 1, 2**64 - 2, 0, 1], pa.uint64()),
        ([10**19, 10**19 + 1, 0, 1], pa.decimal128(20, 0)),  # as Spark reads uint64
        ([True, False, True, False], pa.bool_()),
        ([1.0, 2.0, None, 3.0], pa.float64()),  # integers with missing values
    ],
    ids=str,
)
def test_identifiers_are_exact(tmp_path: Any, values: Any, kind: pa.DataType) -> None:
    column = pa.array(values, kind)
    index = encode(fit_info(tmp_path, column, Category()), column)[:, 0]
    given = [v for v in values if v is not None]
    assert len(set(index)) == len(set(values))
    assert sorted({i for i, v in zip(index, values, strict=True) if v is not None}) == [
        2 + i for i in range(len({*given}))
    ]


def test_hashed_categories_need_no_vocabulary(tmp_path: Any) -> None:
    info = fit_info(tmp_path, ["a", "b", None, "c"], Category(hash=1000))
    assert info.shape.parts[0].size == 1002  # type: ignore[attr-defined]
    a, again, new, none = encode(info, ["a", "a", "unseen", None])[:, 0]
    assert a == again
    assert 2 <= new < 1002
    assert none == 0


def test_category_lists_are_padded_on_the_right(tmp_path: Any) -> None:
    lists = [["a", "b", "a"], ["a"], [], None, [None, "b"], ["a", "b", "c", "c", "c", "c"]]
    info = fit_info(tmp_path, pa.array(lists), Categories(length=3))
    a, b = 2, 3  # what is cut off is not counted: c occurs once
    assert encode(info, pa.array(lists)).tolist() == [[a, b, a], [a, 0, 0], [0] * 3, [0] * 3, [0, b, 0], [a, b, 4]]


def test_sequences_are_padded_on_the_left(tmp_path: Any) -> None:
    lists = [[1.0, 2.0, 3.0], [4.0], [], None, [None, 5.0], [99.0, 1.0, 2.0, 3.0]]
    info = fit_info(tmp_path, pa.array(lists), Sequence(length=3))
    kept = np.array([1, 2, 3, 4, 5, 1, 2, 3.0])
    x = encode(info, pa.array(lists)).reshape(-1, 3, 2)
    there = np.array([[1, 1, 1], [0, 0, 1], [0, 0, 0], [0, 0, 0], [0, 0, 1], [1, 1, 1]])
    np.testing.assert_array_equal(x[..., 1], there)
    np.testing.assert_allclose(x[..., 0][there > 0], (kept - kept.mean()) / kept.std(), rtol=1e-14)
    assert not x[..., 0][there == 0].any()


def test_times_are_encoded_cyclically_in_local_time(tmp_path: Any) -> None:
    parts = ("minute", "hour", "weekday", "monthday", "yearday", "month")
    when = dt.datetime(2024, 2, 29, 18, 30)
    kind = pa.timestamp("us", "America/New_York")
    zoned = pa.array([when, None]).cast(pa.timestamp("us", "UTC")).cast(kind)  # 13:30 there
    turns = [
        30 / 60,
        13.5 / 24,
        (3 + 13.5 / 24) / 7,
        (28 + 13.5 / 24) / 31,
        (59 + 13.5 / 24) / 365.25,
        (1 + 28 / 31) / 12,
    ]
    expected = [f(2 * math.pi * turn) for turn in turns for f in (math.sin, math.cos)]
    x = encode(fit_info(tmp_path, zoned, Time(parts)), zoned)
    np.testing.assert_allclose(x[0], expected, atol=1e-12)
    assert not x[1].any()
    day = pa.array([dt.date(1960, 1, 3), dt.date(2023, 12, 31)])  # both a Sunday
    np.testing.assert_allclose(
        encode(fit_info(tmp_path, day), day)[:, :2], [[math.sin(12 * math.pi / 7), math.cos(12 * math.pi / 7)]] * 2
    )


def test_encoder_ignores_validation_and_zero_weight_rows(tmp_path: Any) -> None:
    extra = {"v": [False] * 4 + [True] * 2, "w": [1.0, 2.0, 1.0, 0.0, 1.0, 1.0]}
    options = {"extra": extra, "valid_column": "v", "weight": "w"}
    text = fit_info(tmp_path, ["a", "b", "a", "zero", "held out", "held out"], **options)
    assert encode(text, ["a", "b", "zero", "held out"])[:, 0].tolist() == [2, 3, 1, 1]
    number = fit_info(tmp_path, [1.0, 3.0, 2.0, 500.0, 900.0, 900.0], Number(), **options)
    weighted = np.array([1, 3, 3, 2])
    np.testing.assert_allclose(encode(number, [2.0, 3.0])[:, 0], ([2, 3] - weighted.mean()) / weighted.std())
    assert text.class_counts == (2, 1)


def test_encoder_is_independent_of_partitioning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sparkdl.data.stats.quantiles.MIN_ROWS", 1000)
    monkeypatch.setattr("sparkdl.data.stats.quantiles.MAX_ROWS", 1000)
    rows = 5000  # more than the sample for quantiles holds
    table = pa.table(
        {
            "n": RNG.lognormal(size=rows),
            "c": pa.array(RNG.zipf(1.5, rows) % 300).cast(pa.string()),
            "y": RNG.integers(0, 2, rows),
        }
    )
    spec = DataSpec(
        tuple(name for name in table.column_names if name != "y"), "y", numbers=Number(scale="bins", bins=8)
    )
    packing = resolve_column_storage(spec, table.schema)

    def actual(pieces: list[pa.Table]) -> dict[str, Any]:
        stats = DatasetStats()
        for place, piece in enumerate(pieces):
            note = next(
                b.note
                for b in encode_rows_and_group_by_shard(
                    piece.to_batches(), packing, Placement.from_rank_count(2), place
                )
                if b.note
            )
            stats.merge(DatasetStats.from_json(note))
        assert stats.table is not None
        return TableEncoder.fit(packing.features.table, stats.table).to_json()

    cuts = [0, 2000, 2001, rows]
    pieces = [table.slice(a, b - a) for a, b in pairwise(cuts)]
    assert actual([table]) == actual(pieces) == actual(pieces[::-1])


def test_dates_are_rejected_if_the_model_uses_the_hour(tmp_path: Path) -> None:
    times = np.arange("2020-01-01", "2020-01-05", dtype="datetime64[h]")
    table = pa.table(
        {"t": times.astype("datetime64[us]"), "n": times.astype(np.int64) % 5, "y": np.arange(96) % 24 // 12}
    )
    dates = table.set_column(0, "t", table["t"].cast(pa.date32()))
    with write_local_shards(table.to_batches(), DataSpec(("t", "n"), "y"), 1, tmp_path) as shards:
        info = shards.info
    with pytest.raises(DataError, match=r"'t' .*dates.* timestamps.* hour"):
        info.match_training_column_types(resolve_column_storage(info.scoring_spec, dates.schema))
    days = DataSpec(("t", "n"), "y", columns={"t": Time(("weekday",))})
    with write_local_shards(table.to_batches(), days, 1, tmp_path) as shards:
        shards.info.match_training_column_types(resolve_column_storage(shards.info.scoring_spec, dates.schema))


def test_a_vocabulary_stays_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sparkdl.columns.vocabulary.MAX_VALUES", 100)
    counts = ValueCounts()
    for start in range(0, 5000, 50):
        counts.add(pa.array([*range(start, start + 50), -1, -2]), np.array([*[1] * 50, 30, 20]))
    table = counts.to_sorted_table()
    assert table.num_rows <= 100
    assert table["value"][:2].to_pylist() == [-1, -2]
    assert table["count"][:2].to_pylist() == [3000, 2000]
    assert counts.forgotten + sum(table["count"].to_pylist()) == 10_000


@pytest.mark.parametrize(("kind", "warns"), [(Category(), True), (Category(size=20), False), (Category(hash=9), False)])
def test_a_pruned_vocabulary_is_reported(tmp_path: Any, monkeypatch: Any, caplog: Any, kind: Any, warns: bool) -> None:
    monkeypatch.setattr("sparkdl.columns.vocabulary.MAX_VALUES", 100)
    fit_info(tmp_path, [*range(50)] * 12 + [*range(50, 250)], kind)
    assert bool(re.search(r"column 'c' .* pruned to the 50 .* 25% of the training rows .* hash", caplog.text)) == warns


def test_growing_a_vocabulary_keeps_existing_indices() -> None:
    def counts(*values: str) -> pa.Table:
        actual = ValueCounts()
        actual.add(pa.array(values), np.ones(len(values), int))
        return actual.to_sorted_table()

    old = Vocabulary.fit(counts("b", "b", "a"))
    new = Vocabulary.fit(counts("z", "z", "z", "a", "y"), initial_vocabulary=old)
    assert new.values.to_pylist() == ["b", "a", "z", "y"]
    assert Vocabulary.fit(counts("z", "z", "y"), max_size=3, initial_vocabulary=old).values.to_pylist() == [
        "b",
        "a",
        "z",
    ]
    assert Vocabulary.fit(counts("z"), max_size=1, initial_vocabulary=old).values.to_pylist() == ["b", "a"]
    with pytest.raises(TypeError, match=r"must have the type string .*; got int64"):
        Vocabulary.fit(pa.table({"value": [1], "count": [1]}), initial_vocabulary=old)


def test_distinct_strings_have_distinct_codes() -> None:
    texts = ["", "\0", "\0\0", "a", "a\0", "ab", "x" * 64, "x" * 65, "x" * 64 + "y", "x" * 200, "é", "日本"]
    codes = hash_categories(pa.array(texts))
    assert len({*codes.tolist()}) == len(texts)
    assert hash_categories(pa.array([*texts, "more"]).slice(3, 4)).tolist() == codes[3:7].tolist()
    assert [int(hash_categories(pa.array([text]))[0]) for text in texts] == codes.tolist()  # independent of the batch


def test_scoring_accepts_compatible_column_types(tmp_path: Any) -> None:
    number = fit_info(tmp_path, pa.array([1, 2, 3, 4], pa.int64()), Number())
    expected = encode(number, pa.array([1, 4], pa.int64()))
    for column in (pa.array([1, 4], pa.int8()), pa.array([1.0, 4.0], pa.float32()), pa.array([" 1", "4"])):
        np.testing.assert_array_equal(encode(number, column), expected)
    assert encode(number, pa.nulls(2)).tolist() == encode(number, pa.array([None, None], pa.int64())).tolist()
    category = fit_info(tmp_path, ["a", "b"])
    assert encode(category, pa.array(["b", "x"]).dictionary_encode())[:, 0].tolist() == [3, 1]
    assert encode(category, pa.nulls(1)).tolist() == [[0]]
    with pytest.raises(DataError, match=r"'c' .*whole numbers.* model .* strings"):
        encode(category, [1, 2])
    with pytest.raises(DataError, match=r"column 'c': not a number in 1.*: many"):
        encode(number, ["1", "many"])


@pytest.mark.parametrize(
    ("column", "kind", "words"),
    [
        ([["a"]] * 2, None, r"column 'c' holds lists \(.*kind=\"categories\" and length=50"),
        ([[["a"]]] * 2, Categories(length=2), "column 'c' holds lists of lists.*Flatten"),
        ([["a"]] * 2, Categories(), "needs a maximum list length"),
        ([["a"]] * 2, Category(), 'kind "category" needs one value per row'),
        (["a", "b"], Categories(length=2), 'kind "categories" needs a column of lists'),
        ([20240101] * 2, Time(), "column 'c' has type int64, not a time. Convert it"),
        ([1.5, 2.0], Category(), "column 'c': not an integer in 1"),
        ([dt.date(2024, 1, 1)] * 2, Category(), "must hold strings, integers or booleans"),
        ([dt.date(2024, 1, 1)] * 2, Number(), "must hold numbers. Convert"),
        ([1.0, math.inf], Number(), "column 'c': infinite in 1"),
        (pa.nulls(2), None, "column 'c' has type null, which is not supported as a feature"),
        ([b"a", b"b"], Number(), "column 'c' has type binary, but must hold numbers"),
    ],
    ids=str,
)
def test_unsupported_feature_types_are_rejected(tmp_path: Any, column: Any, kind: Any, words: str) -> None:
    with pytest.raises(DataError, match=words):
        fit_info(tmp_path, column, kind)


@pytest.mark.parametrize(
    ("column", "words"),
    [
        ([f"id {i}" for i in range(200)], "'c' has 200 different values in 200 rows. If it is an identifier"),
        (pa.array([None] * 4, pa.string()), "'c' has no value in any training row"),
        (["a", "b"] * 100, ""),
        ([f"id {i}" for i in range(20)], ""),
    ],
    ids=["identifier", "empty", "fine", "few"],
)
def test_suspicious_columns_give_a_warning(tmp_path: Any, column: Any, words: str, caplog: Any) -> None:
    fit_info(tmp_path, column)
    warned = [record.message for record in caplog.records if record.message.startswith("column")]
    assert len(warned) == bool(words)
    if words:
        assert re.search(words, warned[0])


def test_validation_columns_use_the_training_kinds(tmp_path: Any) -> None:
    train = pa.table({"n": [1, 2, 3, 4], "c": ["a", "b", "a", "b"], "y": [0, 1, 0, 1]})
    valid = pa.table({"n": ["3", "4"], "c": ["b", "x"], "y": [0, 1]})
    spec = DataSpec(("n", "c"), "y")
    with write_local_shards(train.to_batches(), spec, 1, tmp_path, valid=valid.to_batches()) as shards:
        assert shards.info.valid_rows == 2
    other = valid.set_column(1, "c", pa.array([1, 2]))
    with pytest.raises(DataError, match=r"'c' .*whole numbers.* training data .*strings"):
        write_local_shards(train.to_batches(), spec, 1, tmp_path, valid=other.to_batches())


def test_plain_numbers_stay_plain_arrays(tmp_path: Any) -> None:
    table = pa.table({"a": [1, 2], "b": [0.5, 1.5], "y": [0, 1]})
    spec = DataSpec(("a", "b"), "y")
    with write_local_shards(table.to_batches(), spec, 1, tmp_path) as shards:
        assert (shards.info.shape, type(shards.info.shape)) == ((2,), tuple)
    with write_local_shards(table.to_batches(), replace(spec, numbers=Number()), 1, tmp_path) as shards:
        assert [part.name for part in shards.info.shape.parts] == ["a", "b"]  # type: ignore[attr-defined]


@pytest.mark.parametrize("size", [1, 2, 3, 1000])
def test_vocabulary_lookup_finds_every_value_and_no_other(size):
    codes = np.append(hash_categories(pa.array(range(2 * size))), np.array([2**64 - 1, 0], np.uint64))
    indices = Vocabulary(pa.array(range(size))).encode(codes.reshape(-1, 2))
    assert indices.dtype == np.int64
    assert indices.ravel().tolist() == [*range(2, size + 2), *[1] * (size + 1), 0]
