"""How often the reader parses a text file, and that kept rows equal parsed ones."""

from __future__ import annotations

import json
from unittest import mock

import pyarrow as pa
import pytest
from pyarrow import csv
from pyarrow import json as arrow_json

from sparkdl.data import read_path
from sparkdl.errors import DataError
from sparkdl.read.io import files
from sparkdl.read.io.decoding import WINDOW_BYTES, count_lines


def read_rows(path):
    return pa.Table.from_batches(read_path(path)).to_pylist()


@pytest.mark.parametrize(("kept_bytes", "parses"), [(files.KEPT_BYTES, 2), (100, 4)])
def test_only_files_beyond_the_memory_limit_are_parsed_again(tmp_path, monkeypatch, kept_bytes, parses):
    monkeypatch.setattr(files, "KEPT_BYTES", kept_bytes)
    (tmp_path / "a.csv").write_text("x,y\n1,a\n")
    (tmp_path / "b.csv").write_text("x,y\n" + "2.5,b\n" * 50)
    with mock.patch.object(csv, "read_csv", wraps=csv.read_csv) as parse:
        assert read_rows(tmp_path) == [{"x": 1.0, "y": "a"}] + [{"x": 2.5, "y": "b"}] * 50
    assert parse.call_count == parses


def test_json_lines_with_times_are_parsed_once(tmp_path):
    path = tmp_path / "a.jsonl"
    path.write_text((json.dumps({"x": 1, "at": "2024-01-02T03:00:00+02:00"}) + "\n") * 4000)
    with mock.patch.object(arrow_json, "read_json", wraps=arrow_json.read_json) as parse:
        assert {row["at"].isoformat() for row in read_rows(path)} == {"2024-01-02T01:00:00+00:00"}
    assert sum(call.args[0].size() for call in parse.call_args_list) < 1.2 * path.stat().st_size


def test_each_kind_of_line_ending_counts_once():
    assert [count_lines(text) for text in (b"", b"\r", b"a\r\nb\n\rc", b"\r\r\n\n")] == [0, 1, 3, 3]
    assert count_lines(b"a\r\n" * WINDOW_BYTES) == count_lines(b"\r" * WINDOW_BYTES) == WINDOW_BYTES


@pytest.mark.parametrize("others", ["1,a\n", '1,"a"\n'], ids=["rare quotes", "frequent quotes"])
def test_a_stray_quote_is_found_among_many_rows(tmp_path, others):
    path = tmp_path / "a.csv"
    path.write_text('x,y\n1,"b,c"\n' + others * 5000 + '2,"d"e\n' + others)
    with pytest.raises(DataError, match="line 5003: a quoted field has text after its closing quote"):
        read_rows(path)
