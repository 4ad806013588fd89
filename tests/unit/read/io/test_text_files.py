"""CSV and JSON files without Spark: ordinary variants give the same rows, and bad files give a clear error."""

from __future__ import annotations

import csv
import random
from datetime import UTC, date, datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import DataSpec
from sparkdl.data import DataFiles
from sparkdl.data.reading import ReadingOptions
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.files import open_file_dataset
from sparkdl.read.io.options import SavedReaderSettings
from tests.contract.rotation import in_rotation
from tests.support.case_groups import within
from tests.support.s3 import run_s3_server
from tests.support.text_files import CSV, FRAME, REJECTED, ROWS, SPEC, VARIANTS, to_csv


def read_rows(path, options=None, **keywords):
    table = open_file_dataset(DataFiles(path, options=options or {}), **keywords)
    return [row for batch in table.batches() for row in batch.to_pylist()]


@pytest.fixture
def save(tmp_path):
    def write(content, name="data.csv"):
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return tmp_path / name

    return write


@in_rotation(name=VARIANTS, reading=["in several blocks", "without known column names"])
def test_ordinary_variants_give_the_same_rows(save, monkeypatch, name, reading):
    spec = SPEC
    if reading == "in several blocks":
        # The odd size cuts UTF-16 characters in two. The compressed file is measured by its content.
        size = len(VARIANTS["clean.csv" if name.endswith(".gz") else name])
        monkeypatch.setattr("sparkdl.read.io.decoding.BLOCK_BYTES", size * 2 // 5 | 1)
    elif name not in ("header-spelling.csv", "padded-labels.csv"):  # only a spec tells their spelling
        spec = None
    assert read_rows(save(VARIANTS[name], name), spec=spec) == ROWS


@within("name", REJECTED)
def test_malformed_and_ambiguous_files_are_rejected(save, name):
    content, message = REJECTED[name]
    with pytest.raises(DataError, match=message):
        read_rows(save(content, name))


@within(
    "case",
    [
        ("a\n01/02/2024\n", {"dateFormat": "MM/dd/yyyy"}, [date(2024, 1, 2)]),
        ("a\n20240102\n", {"dateFormat": "yyyyMMdd"}, [20240102]),
        ("a,b\n01/02/2024,13/02/2024\n", {}, [date(2024, 2, 1)]),
        ("a\n1/13/2024 12:05 AM\n1/2/2024 1:05 PM\n", {}, [datetime(2024, 1, 13, 0, 5), datetime(2024, 1, 2, 13, 5)]),
        ("a\n2024-01-02 03:00:00.123456789+01:00\n", {}, [datetime(2024, 1, 2, 2, 0, 0, 123456, UTC)]),
        ("a;b\n1.234;1\n", {"decimal": ","}, [1234]),
        ("a;b\n1.234;0,5\n", {}, [1234]),
        ("a,b\n1.234,1\n", {}, [1.234]),
        ('b, a\n1, "x, y"\n', {}, ["x, y"]),
        ('a,b\n15" disk,1\n', {}, ['15" disk']),
        ('a\tb\n"x" y\t1\n', {"quote": ""}, ['"x" y']),
        ("a\n0x10\n", {}, ["0x10"]),
        ("a\n1.2.10\n", {}, ["1.2.10"]),
        (f"a\n{2**64}\n", {}, [str(2**64)]),
        (f"a\n+{2**53 + 1}\n", {}, [2**53 + 1]),
        ("a\n-999\n1\n", {"nullValue": -999}, [None, 1]),
        ("x,y\na,b\n1,2\n", {"skipRows": 1}, [1]),
        ("a,b\n1,2\n3\n4,5\n", {"mode": "dropmalformed"}, [1, 4]),
        ("a\n東京\n".encode("shift_jis"), {"encoding": "shift_jis"}, ["東京"]),
        ("a,,,,\n1,2,3,4,5\n6,7,8,9,0\n", {}, [1, 6]),
    ],
)
def test_values_follow_options_and_evidence(save, case):
    content, options, expected = case
    assert [row["a"] for row in read_rows(save(content), options)] == expected


@within("seed", range(10))
def test_random_text_from_the_csv_module_round_trips(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr("sparkdl.read.io.decoding.BLOCK_BYTES", rng.randint(20, 300))
    rows = [{name: "".join(rng.choices('x é,;\t"\\\r\n', k=rng.randint(1, 6))) for name in "abc"} for _ in range(40)]
    with open(tmp_path / "data.csv", "w", newline="", encoding="utf-8") as file:
        csv.writer(file, delimiter=rng.choice(",;\t")).writerows(["abc", *(row.values() for row in rows)])
    assert read_rows(tmp_path, text_columns=tuple("abc")) == rows


def test_json_keeps_strings_large_integers_and_lists(save):
    path = save(f'{{"code": "07", "id": {2**64}, "x": []}}\n{{"code": "8", "id": 1, "x": [null, 1.5]}}\n', "a.jsonl")
    assert read_rows(path) == [{"code": "07", "id": str(2**64), "x": []}, {"code": "8", "id": "1", "x": [None, 1.5]}]
    path = save('{"x": [null, null, 1.5]}\n{"x": [2]}\n{}\n', "a.jsonl")
    assert read_rows(path) == [{"x": [None, None, 1.5]}, {"x": [2.0]}, {"x": None}]


def test_unused_columns_are_not_reinterpreted(save):
    rows = read_rows(save("x,zip,day,note\n1,01067,01/02/2024, a \n"), spec=DataSpec("x"))
    assert rows == [{"x": 1, "zip": "01067", "day": "01/02/2024", "note": " a "}]


def test_empty_row_is_a_sample_in_a_file_of_only_features(save):
    assert read_rows(save("a,b\n1,2\n,\n"), spec=DataSpec(("a", "b")))[1] == {"a": None, "b": None}


@pytest.mark.parametrize(
    ("options", "message"), [({"delimeter": ";"}, "'delimiter'"), ({"header": 1}, "true or false")]
)
def test_invalid_options_are_rejected(save, options, message):
    with pytest.raises(ConfigError, match=message):
        read_rows(save(CSV), options)


def test_commas_that_may_separate_lists_do_not_decide_another_column(save):
    with pytest.raises(DataError, match=r"'x' is ambiguous.*decimal"):
        read_rows(save('tags,x\n"1,2",1.234\n'))
    assert read_rows(save('tags,x\n"1,2",1.234\n'), {"decimal": "."}) == [{"tags": "1,2", "x": 1.234}]
    assert read_rows(save("a;x\n1,2;1.234\n"), {"sep": ";"}) == [{"a": 1.2, "x": 1234}]


def test_dots_separate_thousands_where_the_training_files_had_integers(save):
    train = open_file_dataset(save("a,b\n1,900\n"))
    assert [row["b"] for row in read_rows(save("a,b\n1,900\n2,1.490\n", "new.csv"), like=train)] == [900, 1490]


def test_lines_that_a_pair_of_quotes_would_swallow_need_an_option(save):
    path = save('n,text,y\n1,"a,x\n2,b,x\n3,c",y\n')
    with pytest.raises(DataError, match=r"line 2.*look like rows"):
        read_rows(path)
    assert [len(read_rows(path, options)) for options in ({"quote": ""}, {"multiLine": True})] == [3, 1]
    assert len(read_rows(save('n,address,y\n1,"12 Main St, Apt 4\nSalem, OR",x\n'))) == 1


@pytest.mark.parametrize(
    ("row", "is_totals"),
    [
        ("Total,21,10.5", True),
        ("Grand Total:,,1.75", True),
        (",21,10.5", True),
        ("Total,4,2.5", False),
        ("g,21,10.5", False),
        (",4,2.5", False),
    ],
)
def test_a_last_row_of_totals_is_skipped(save, row, is_totals):
    text = "shop,n,x\n" + "".join(f"{shop},{n},{n / 2}\n" for n, shop in enumerate("abcdef", 1))
    assert len(read_rows(save(f"{text}{row}\n"))) == 7 - is_totals


def test_totals_are_found_after_many_blocks_and_kept_for_stored_models(save, monkeypatch):
    monkeypatch.setattr("sparkdl.read.io.decoding.BLOCK_BYTES", 64)
    path = save("id,y\n" + "1,2\n" * 200 + "Total,400\n")
    assert read_rows(path) == [{"id": 1, "y": 2}] * 200
    stored = sparkdl.DataSpec("id", "y", _reading=ReadingOptions(cleans_tables=False))
    assert len(read_rows(path, spec=stored)) == 201


def test_a_stored_option_of_spark_is_refused_where_it_matters(save):
    like = SavedReaderSettings({"comment": "#", "maxColumns": 99}, {"format": "csv"})
    assert read_rows(save("a,b\n1,x#\n"), like=like) == [{"a": 1, "b": "x#"}]
    with pytest.raises(ConfigError, match="comment='#'"):
        read_rows(save("a,b\n#1,x\n"), like=like)


def test_saved_model_resolves_ambiguous_files_as_in_training(save, tmp_path):
    german = {"sep": ";", "decimal": ",", "date_format": "%d/%m/%Y"}
    train, few = save(to_csv(**german)), save(to_csv(FRAME[:2], **german), "few.csv")
    trained = sparkdl.fit(train, "wide_deep", SPEC, valid=few, training=sparkdl.Training(epochs=1), workers=1)
    trained.save(str(tmp_path / "model"))
    info = sparkdl.load(str(tmp_path / "model")).data
    assert read_rows(few, info=info) == ROWS[:2]
    assert read_rows(save("name;amount\n07;1.234\n"), info=info) == [{"name": "07", "amount": 1234}]
    assert read_rows(save("name,amount\n07,1.234\n"), info=info) == [{"name": "07", "amount": 1.234}]
    dirty = read_rows(save("day;amount\n01/02/2024;1.234\nsoon;many\n"), info=info)
    assert dirty == [{"day": "2024-02-01", "amount": "1234"}, {"day": "soon", "amount": "many"}]


def test_decimal_comma_of_training_files_also_applies_to_their_integer_columns(save):
    train = open_file_dataset(DataFiles(save("a;b\n1;0,5\n"), options={"sep": ";"}))
    assert read_rows(save("a;b\n1.234;2\n", "new.csv"), like=train) == [{"a": 1234, "b": 2}]


@pytest.mark.long
def test_files_are_read_from_s3(tmp_path):
    pq.write_table(pa.Table.from_pylist(ROWS), tmp_path / "a")
    with run_s3_server() as s3:
        s3.put("a b.csv.gz", VARIANTS["compressed.csv.gz"])
        s3.put("table/shop=4/part-0.parquet", (tmp_path / "a").read_bytes())
        s3.put("table/_SUCCESS", b"")
        assert read_rows(f"{s3.url}/a b.csv.gz") == ROWS
        assert read_rows(f"{s3.url}/table/") == [row | {"shop": 4} for row in ROWS]
        model = sparkdl.fit(f"{s3.url}/table", "wide_deep", SPEC, training=sparkdl.Training(epochs=1), workers=1)
        assert model.data.train_rows + model.data.valid_rows == len(ROWS)
        with pytest.raises(DataError, match="absent does not exist"):
            read_rows(f"{s3.url}/absent")


@pytest.mark.parametrize(
    ("row", "is_units"),
    [("kg,cm,", True), (",[m/s],text", True), ("NA,-,x", False), ("oops,3,x", False), ("unknown,M,z", False)],
)
def test_a_row_of_units_is_skipped(save, row, is_units):
    rows = read_rows(save(f"a,b,c\n{row}\n" + "1.5,2,x\n" * 9))
    assert rows == [{"a": 1.5, "b": 2, "c": "x"}] * 9 if is_units else len(rows) == 10


@pytest.mark.parametrize(
    ("rows", "kept"),
    [
        ("a,x,1 b,x,2 c,x,4 Total,,7 Source:ONS,, Provisional,,", "abc"),
        ("a,x,1 b,x,2 Subtotal,,3 c,y,4 d,y,5 Subtotal,,9 Total,,12 Source:ONS,,", "abcd"),
        ("a,x,1 b,x,2 x-Total,,3 c,y,4 d,y,5 e,y,1 y-Total,,10 f,z,7 z-Total,,7", "abcdef"),
        ("a,x,1 b,x,2 Total,x,3 c,y,4 d,y,5 Total,y,9", "abTcdT"),
        ("a,x,1 b,x,2 Total-Recall,x,3 c,y,4 d,y,5 Total-War,y,8", "abTcdT"),
        ("a,x,1 b,x,2 c,x,4 d,,", "abcd"),
        ("a,,1 b,,2 Total,,3 c,,4 d,,5 Total,,9 e,,1", "abTcdTe"),
        ("a,x,1 b,x,2 Total-protein,x,3 a,y,4 b,y,5 Total-protein,y,9", "abTabT"),
        ("a,x,1 b,x,2 Subtotal,x,3 c,y,4 d,y,5 Subtotal,y,9", "abcd"),
    ],
)
def test_subtotals_and_the_footnotes_of_totals_are_skipped(save, rows, kept):
    found = read_rows(save("\n".join(["shop,region,n", *rows.split(), ""])))
    assert "".join(row["shop"][0] for row in found) == kept
