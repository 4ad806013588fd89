"""Rows and vocabularies beyond their limits are refused as soon as that is known."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec
from sparkdl._base import limits
from sparkdl.columns import vocabulary
from sparkdl.compiled import use_compiled_kernels
from sparkdl.data import Category
from sparkdl.data.shards.local import write_local_shards
from sparkdl.errors import DataError
from sparkdl.read.io import decoding
from sparkdl.read.io.text_table import CsvJsonReader, FileSplit

LIMIT = 1000
ROWS = {
    "plain": ("csv", b"a,b\n1,2\n", lambda n: b"x" * (n - 2) + b",1\n"),
    "quoted": ("csv", b"a,b\n1,2\n", lambda n: b'"' + b'x""y\n' * (n // 5 - 1) + b'",1\n'),
    "many quoted": ("csv", b"a,b\n1,2\n", lambda n: b'"' + b"x\n" * (n // 2 - 20) + b'",' + b"y" * 37 + b"\n"),
    "json": ("json", b'{"a":"x"}\n' * 2, lambda n: b'{"a":"' + b"x" * (n - 8) + b'"}\n'),
}


@pytest.mark.parametrize("name", ROWS)
def test_row_limit_does_not_depend_on_the_block_boundaries(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decoding, "MAX_RECORD_BYTES", LIMIT)
    file_format, head, build_row = ROWS[name]

    def scan(size: int) -> str | None:
        text = head + build_row(size)
        chunks = (text[i : i + 300] for i in range(0, len(text), 300))
        return CsvJsonReader(file_format, {}).scan_column_types(FileSplit("f", chunks), None).error

    assert scan(LIMIT - 10) is None
    assert "f, line 3: a CSV row or JSON value must be at most" in str(scan(LIMIT + 10))


def build_batch(number: int) -> pa.RecordBatch:
    return pa.record_batch({"c": [f"{number}-{i}".ljust(1000, "x") for i in range(10)], "y": np.arange(10) % 2})


def test_reading_stops_once_the_vocabulary_is_too_large(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_VOCABULARY_BYTES", 25_000)
    read = []

    def read_batches() -> Iterator[pa.RecordBatch]:
        for number in range(100):
            read.append(number)
            yield build_batch(number)

    with pytest.raises(DataError, match="column 'c'"):
        write_local_shards(
            read_batches(), DataSpec(("c",), "y", columns={"c": Category(min_count=1)}), 1, str(tmp_path)
        )
    assert len(read) == 3


@pytest.mark.parametrize("options", [{"min_count": 2}, {"size": 5}, {"hash": 8}], ids=str)
@pytest.mark.quick_sample
def test_values_outside_the_vocabulary_do_not_count(options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_VOCABULARY_BYTES", 25_000)
    rows = pa.Table.from_batches(map(build_batch, range(5)))
    spec = DataSpec(("c",), "y", columns={"c": Category(**options)})
    assert sparkdl.fit(rows, "mlp", spec, training={"epochs": 1}, workers=1).updates


def test_unseen_values_of_an_evaluation_do_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_VOCABULARY_BYTES", 25_000)
    spec = DataSpec(("c",), "y", columns={"c": Category()})
    model = sparkdl.fit(build_batch(0), "mlp", spec, training={"epochs": 1}, workers=1)
    assert model.evaluate(pa.Table.from_batches(map(build_batch, range(1, 6))), workers=1)["accuracy"] == 0.5


@pytest.mark.long
def test_compiled_hash_of_long_strings_equals_numpy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vocabulary, "COMPILED_BYTES", 0)
    rng = np.random.default_rng(0)
    texts = pa.array(["".join(rng.choice(list("aé€\0z"), n)) for n in (5, *range(18), 9000, 20_001)])[1:]
    hashes = []
    for compiled in (False, True):
        with use_compiled_kernels(compiled):
            hashes.append(vocabulary.hash_categories(texts))
    np.testing.assert_array_equal(*hashes)
