"""Predictions that replace their input keep all of it, or are refused, with and without Spark."""

import json
from datetime import datetime, time, timedelta

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.commands import read_files, require_success, run_command
from tests.support.copies import MODEL

ROWS = pd.DataFrame({"a": [1.0, 2.0], "b": [2.0, 3.0]})


@pytest.fixture(params=["local", pytest.param("spark", marks=pytest.mark.long)])
def engine(request, monkeypatch):
    if request.param == "spark":
        request.getfixturevalue("spark")
    monkeypatch.setattr("sparkdl.cli.commands.predict.is_spark_requested", lambda _: request.param == "spark")
    return request.param


def require_refusal(path, loss, *options):
    before = read_files(path.parent)
    result = run_command("predict", MODEL, path, path, "--overwrite", *options)
    assert (result.code, loss in result.text, read_files(path.parent)) == (2, True, before), result.text


def test_csv_lines_only_gain_fields(engine, tmp_path):
    path = tmp_path / "rows.csv"
    for lines in (
        ["a,b,=contact", "1.10,1e0,@ann", "+2,1,+44 (0)20 7946"],
        ['"";A; b;price', "0;1,50;2;3,5"],
    ):
        path.write_text("\n".join(lines))
        require_success("predict", MODEL, path, path, "--overwrite")
        written = path.read_text().splitlines()
        assert [new[: len(old)] for old, new in zip(lines, written, strict=True)] == lines
        assert "prediction" in written[0]


@pytest.mark.parametrize(
    ("lines", "end", "options"),
    [
        (["\ufeffa,b,note", '1,2,"é, ""x"""'], "\r\n", []),
        (["a\tb\tnote", '1\t2\t5" nail'], "\n", []),
        (["a\tb\tnote", '1\t2\t"5"" nail"'], "\n", []),
        (["a,b,note", "1,2,'it''s, \"x\"'"], "\n", ["--option", "quote='"]),
        (["a,b,note", '1,2,"open'], "\n", ["--option", "quote="]),
    ],
)
def test_the_syntax_of_a_csv_file_is_kept(engine, tmp_path, lines, end, options):
    path = tmp_path / "rows.csv"
    path.write_bytes(end.join([*lines, ""]).encode())
    if engine == "spark" and "quote=" in options:
        require_refusal(path, "unpaired quotes", *options)
        return
    require_success("predict", MODEL, path, path, "--overwrite", *options)
    *written, rest = path.read_bytes().decode().split(end)
    assert ([new[: len(old)] for old, new in zip(lines, written, strict=True)], rest) == (lines, "")


def test_a_line_break_in_a_cell_of_excel_is_kept(engine, tmp_path):
    path = tmp_path / "rows.csv"
    path.write_bytes(b'a,b,note\r\n1,2,"x\ny"\r\n')
    require_success("predict", MODEL, path, path, "--overwrite")
    assert b'1,2,"x\ny",' in path.read_bytes()
    assert path.read_bytes().count(b"\r\n") == (2 if engine == "local" else 0)


def write_folder(folder, *tables):
    folder.mkdir()
    for i, table in enumerate(tables):
        pq.write_table(pa.table(table), folder / f"{i}.parquet")
    return folder


def test_large_integers_beside_floats_are_refused(engine, tmp_path):
    path = tmp_path / "rows.jsonl"
    for wrap in (lambda x: x, lambda x: [{"id": x}]):
        path.write_text("\n".join(json.dumps({"a": 1, "b": 2, "id": wrap(x)}) for x in (2**53 + 1, 1.5)))
        require_refusal(path, "large integers")
    row = {"a": 1, "b": 2, "inner": {"id": 2**53 + 1, "mass": 1e30}}
    path.write_text(json.dumps(row))
    require_success("predict", MODEL, path, path, "--overwrite")
    assert json.loads(path.read_text())["inner"] == row["inner"]
    folder = write_folder(tmp_path / "rows", *(ROWS.assign(id=x) for x in (2**53 + 1, 1.5)))
    before = read_files(folder)
    result = run_command("predict", MODEL, folder, folder, "--overwrite")
    assert (result.code, read_files(folder)) == (2 if engine == "spark" else 3, before), result.text


@pytest.mark.parametrize(
    "indexes",
    [
        [pd.RangeIndex(100, 102, name="id"), pd.RangeIndex(200, 204, 2, name="id")],
        [pd.RangeIndex(2), pd.RangeIndex(2, 4)],
        [pd.RangeIndex(5, 7, name="a"), pd.RangeIndex(7, 9, name="a")],
        [pd.RangeIndex(100, 102), pd.Index([7, 3])],
    ],
)
def test_a_range_index_is_kept_or_refused(engine, tmp_path, indexes):
    parts = [ROWS.set_axis(index) for index in indexes]
    folder = write_folder(tmp_path / "rows", *parts)
    if engine == "spark":
        require_refusal(folder, "RangeIndex")
        return
    require_success("predict", MODEL, folder, folder, "--overwrite")
    expected = pd.concat(parts)
    if expected.index.name == "a":  # a column has that name
        expected.index.name = None
    pd.testing.assert_frame_equal(pd.read_parquet(folder)[ROWS.columns], expected)


def test_a_range_index_that_does_not_fit_the_rows_is_ignored(engine, tmp_path):
    folder = write_folder(tmp_path / "rows", pa.table(ROWS.set_axis(pd.RangeIndex(5, 7, name="id")))[1:])
    require_success("predict", MODEL, folder, folder, "--overwrite")
    assert pd.read_parquet(folder).index.tolist() == [0]


def test_schema_metadata_is_kept_or_refused(engine, tmp_path):
    tables = [pa.table(ROWS).replace_schema_metadata({"geo": crs}) for crs in ("4326", "4326", "3857")]
    require_refusal(write_folder(tmp_path / "differing", *tables), "'geo'")
    folder = write_folder(tmp_path / "rows", *tables[:2])
    if engine == "spark":
        require_refusal(folder, "'geo'")
    else:
        require_success("predict", MODEL, folder, folder, "--overwrite")
        assert pq.read_table(folder).schema.metadata == {b"geo": b"4326"}


def test_pandas_reads_a_folder_whose_types_differed(engine, tmp_path):
    first = ROWS.assign(v=pd.array([1, None], "Int64"), c=pd.Categorical(["x", "y"]), d=pd.Categorical(["x", "y"]))
    names = [f"v{i}" for i in range(200)]
    second = pd.concat([ROWS] * 100, ignore_index=True).assign(v=1.5, c=pd.Categorical(names), d=names)
    folder = write_folder(tmp_path / "rows", first, second)
    require_success("predict", MODEL, folder, folder, "--overwrite")
    rows = pd.read_parquet(folder)
    assert (rows["v"].sum(), sorted(rows["c"]), sorted(rows["d"])) == (301, *[sorted([*names, "x", "y"])] * 2)
    assert engine == "spark" or rows["c"].dtype == "category"


def test_json_values_are_kept(engine, tmp_path):
    path = tmp_path / "rows.jsonl"
    row = {"a": 1.5, "b": "2.50", "note": None, "at": "2024-03-10 02:30", "inner": {"x": None, "y": [1, 2]}}
    path.write_text(json.dumps(row))
    require_success("predict", MODEL, path, path, "--overwrite")
    assert row.items() < json.loads(path.read_text()).items()


def test_text_that_would_be_lost_is_refused(engine, tmp_path):
    for name, content, loss, *options in [
        ("a.csv", b"a,b,id\n1,2,3\n", "columns a, b", "--keep", "id"),
        ("a.csv", b"a,b\n1,2\n1,2,3\n", "1 malformed", "--option", "mode=DROPMALFORMED"),
        ("a.csv", b"Sales in March\na,b\n1,2\n", "above the header"),
        ("a.csv", b"a,b,city\n1,2,K\xf6ln\n", "encoding", "--option", "encoding=cp1252"),
        ("a.csv", b"a,b,n,n\n1,2,3,4\n", "'n'"),
        ("a.csv", b"a,b\n# checked\n1,2\n", "comment", "--option", "comment=#"),
        ("a.json", b'{"source": "crm", "data": [{"a": 1, "b": 2}]}', "JSON document"),
        ("a.json", b'{"a": 1, "b": 2, "id": 7}\n{"a": 1, "b": 2, "id": "x"}', "'id'"),
    ]:
        if engine == "spark" or loss != "comment":
            (tmp_path / name).write_bytes(content)
            require_refusal(tmp_path / name, loss, *options)


def test_one_of_the_input_files_is_no_output(engine, tmp_path):
    for name in ("a.csv", "b.csv"):
        (tmp_path / name).write_text("a,b\n1,2\n")
    result = run_command("predict", MODEL, tmp_path, tmp_path / "a.csv", "--overwrite")
    assert (result.code, (tmp_path / "a.csv").read_text()) == (2, "a,b\n1,2\n"), result.text


def test_parquet_types_are_kept_or_refused(engine, tmp_path):
    path = tmp_path / "rows.parquet"
    rows = pd.DataFrame({"a": [1.0], "b": [2.0], "at": pd.to_datetime(["2024-03-10 02:30"]).as_unit("ns")})
    others = {
        "nanos": pd.to_datetime([1], utc=True).tz_convert("Asia/Tokyo"),
        "waited": [timedelta(hours=1)],
        "opens": [time(9)],
        "month": pd.PeriodIndex(["2024-01"], freq="M"),
    }
    if engine == "spark":
        for name, values in others.items():
            rows.assign(**{name: values}).to_parquet(path)
            require_refusal(path, repr(name))
    else:
        size = pd.Categorical(["S"], ["S", "L"], ordered=True)
        rows = rows.assign(**others, size=size, count=pd.array([None], "UInt8")).set_axis(pd.Index(["x"], name="id"))
    rows.to_parquet(path)
    require_refusal(path, "column types", "--output-format", "csv")
    require_success("predict", MODEL, path, path, "--overwrite")
    pd.testing.assert_frame_equal(pd.read_parquet(path)[rows.columns], rows, check_dtype=engine == "local")


def test_a_time_without_a_zone_gets_none(engine, tmp_path):
    (tmp_path / "in.csv").write_text("a,b,at\n1,2,2024-03-10 02:30:00\n")
    require_success("predict", MODEL, tmp_path / "in.csv", tmp_path / "out.parquet")
    assert pq.read_table(tmp_path / "out.parquet")["at"].to_pylist() == [datetime(2024, 3, 10, 2, 30)]
    assert pq.read_metadata(tmp_path / "out.parquet").schema.column(2).physical_type == "INT64"
