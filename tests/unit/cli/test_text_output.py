"""The CSV and JSON Lines text of predictions that are written without Spark."""

from __future__ import annotations

from datetime import datetime

import pyarrow as pa
import pytest

from sparkdl.cli._text_output import format_csv, format_json_lines

NUMBERS = [1.0, -0.0, 0.1, 0.001, 0.00015, 1e7, 1e22, float("nan"), -float("inf"), None]


def to_csv_cells(values):
    batch = pa.record_batch({"x": values})
    return "".join(format_csv(batch.schema, [batch[:0], batch], (), ",", '"', "|")).split("|")[1:-1]


@pytest.mark.parametrize("kind", [pa.float32(), pa.float64()])
def test_numbers_are_written_as_in_java(kind):
    expected = ["1.0", "-0.0", "0.1", "0.001", "1.5E-4", "1.0E7", "1.0E22", "NaN", "-Infinity", ""]
    assert to_csv_cells(pa.array(NUMBERS, kind)) == expected


def test_formulas_are_escaped_and_signed_numbers_are_not():
    texts = ["=1,2", "\v@a", "-1e5", "-", "-a", "", None, 'a"']
    assert to_csv_cells(texts) == ['"\'=1,2"', "'\v@a", "-1e5", "-", "'-a", '""', "", '"a"""']


def test_a_slice_of_nested_values_is_written_as_json():
    columns = {
        "list": [[9.0], [0.5, None, float("nan")], None],
        "map": pa.array([[("z", 9)], [('"', None)], None], pa.map_(pa.string(), pa.int8())),
        "struct": [None, {"text": "é\n", "at": datetime(2024, 1, 2), "gap": None}, None],
    }
    assert "".join(format_json_lines([pa.record_batch(columns)[1:]])).splitlines() == [
        r'{"list":[0.5,null,"NaN"],"map":{"\"":null},"struct":{"text":"é\n","at":"2024-01-02T00:00:00.000000"}}',
        "{}",
    ]
