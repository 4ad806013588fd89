"""Reading files without Spark: schema merging, lossless types and bounded memory."""

from __future__ import annotations

import datetime
import decimal
import gzip
import subprocess
import sys

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl import DataSpec
from sparkdl.data import read_path
from sparkdl.data.shards.local import write_local_shards
from sparkdl.errors import ConfigError, DataError


def read(path, columns=None, text=()):
    return pa.Table.from_batches(list(read_path(path, columns, text)))


def write(folder, *tables):
    for number, columns in enumerate(tables):
        pq.write_table(pa.table(columns), folder / f"{number}.parquet")


def test_files_of_different_types_are_widened(tmp_path):
    first = {
        "a": pa.array([0.1], pa.float32()),
        "b": pa.array([1], pa.int32()),
        "c": [1],
        "d": pa.array([1], pa.int64()),
    }
    second = {"c": [0.5], "b": [2**40], "a": [0.1], "e": ["new"], "d": pa.array([0.5], pa.float32())}
    write(tmp_path, first, second, {"a": pa.nulls(1)})
    data = read(tmp_path)
    assert data.schema.names == ["a", "b", "c", "d", "e"]
    assert [str(t) for t in data.schema.types] == ["double", "int64", "double", "double", "string"]
    assert data["a"].to_pylist() == [float(np.float32(0.1)), 0.1, None]
    assert data["b"].to_pylist() == [1, 2**40, None]
    assert data["c"].to_pylist() == [1.0, 0.5, None]
    assert data["e"].to_pylist() == [None, "new", None]


def test_lists_are_widened(tmp_path):
    write(tmp_path, {"x": pa.array([[1, 2]], pa.list_(pa.int16()))}, {"x": [[0.5]]})
    assert read(tmp_path)["x"].to_pylist() == [[1.0, 2.0], [0.5]]


def test_incompatible_column_types_name_both_files(tmp_path):
    write(tmp_path, {"a": [1], "z": [1]}, {"a": ["one"], "z": [1]})
    with pytest.raises(
        DataError, match=r"column 'a' is int64 in .*0\.parquet, but string in .*1\.parquet, and no type"
    ):
        read(tmp_path)
    assert read(tmp_path, ["z"])["z"].to_pylist() == [1, 1]  # unselected columns may conflict
    write(tmp_path, {"a": [2**53 + 1]}, {"a": [0.5]})
    with pytest.raises(DataError, match=r"column 'a' is int64 in .*0\.parquet .* cast to double .*9007199254740993"):
        read(tmp_path)


def test_missing_and_duplicate_columns_are_named(tmp_path):
    write(tmp_path, {"petal": [1], "sepal": [2]})
    with pytest.raises(DataError, match=r"column 'petals' is not in the data\. Did you mean 'petal'"):
        read(tmp_path, ["petals"])
    twice = pa.Table.from_arrays([pa.array([1]), pa.array([2]), pa.array([3])], ["a", "a", "b"])
    pq.write_table(twice, tmp_path / "0.parquet")
    assert read(tmp_path, ["b"]).to_pydict() == {"b": [3]}
    with pytest.raises(DataError, match="2 columns are called 'a'"):
        read(tmp_path)


FOLDERS = {
    "04": (["04", "10"], pa.int32(), [4, 10]),
    "long": (["1", "99999999999"], pa.int64(), [1, 99999999999]),
    "longer": (["1", str(2**70)], pa.decimal128(38, 0), [decimal.Decimal(1), decimal.Decimal(2**70)]),
    "numbers": (["1", "-2.5", "1e3"], pa.float64(), [1.0, -2.5, 1000.0]),
    "dates": (["2026-01-31"], pa.date32(), [datetime.date(2026, 1, 31)]),
    "no dates": (["2026-01-31", "2026-02-31"], pa.string(), ["2026-01-31", "2026-02-31"]),
    "hex": (["0x10", "1"], pa.string(), ["0x10", "1"]),
    "mixed": (["04", "x"], pa.string(), ["04", "x"]),
    "nulls": (["__HIVE_DEFAULT_PARTITION__", "7"], pa.int32(), [None, 7]),
    "blanks": (["a%20b%3D"], pa.string(), ["a b="]),
}


@pytest.mark.parametrize("name", FOLDERS)
def test_partition_column_types_are_inferred(tmp_path, name):
    written, kind, expected = FOLDERS[name]
    for value in written:
        (tmp_path / f"part={value}").mkdir()
        write(tmp_path / f"part={value}", {"x": [0.5]})
    data = read(tmp_path)
    assert data["part"].type == kind
    assert sorted(data["part"].to_pylist(), key=str) == sorted(expected, key=str)
    assert read(tmp_path, ["part"]) == data.select(["part"])
    if name in ("04", "mixed"):
        assert sorted(read(tmp_path, text=["part"])["part"].to_pylist()) == written


def test_partition_label_in_data_text_stays_a_string(tmp_path):
    for value in ("04", "4"):
        (tmp_path / "lake" / f"part={value}").mkdir(parents=True)
        write(tmp_path / "lake" / f"part={value}", {"x": [0.5]})
    spec = DataSpec(("x",), "part", text=("part",))
    with write_local_shards(
        read_path(tmp_path / "lake", spec.required_columns, spec.text), spec, 1, tmp_path
    ) as shards:
        assert shards.info.labels.classes == ("04", "4")
        assert shards.info.evaluation_spec.text == ("part",)
    with pytest.raises(DataError, match=r"column 'part' has type int32, but data\.text requires strings"):
        write_local_shards(read_path(tmp_path / "lake"), spec, 1, tmp_path)
    with pytest.raises(ConfigError, match=r"data\.text names 'prat', which is not a feature"):
        DataSpec(("x",), "part", text=("prat",))


def test_csv_columns_have_a_type_that_suits_all_rows(tmp_path, monkeypatch):
    monkeypatch.setattr("sparkdl.read.io.decoding.BLOCK_BYTES", 40)  # bytes, so that each block holds a few rows
    rows = [f'{i},{i},{i:03},"a\n,b{i}"' for i in range(50)] + ["3.5,x7,051,c"]
    (tmp_path / "a.csv").write_text("n,m,code,s\n" + "\n".join(rows))
    with gzip.open(tmp_path / "b.csv.gz", "wt") as f:
        f.write("code,n\n052,1\n")
    (tmp_path / "empty.csv").touch()
    data = read(tmp_path, text=["code"])
    assert data["n"].to_pylist() == [*map(float, range(50)), 3.5, 1.0]
    assert data["m"].to_pylist() == [*map(str, range(50)), "x7", None]
    assert data["code"].to_pylist() == [f"{i:03}" for i in [*range(50), 51, 52]]
    assert data["s"].to_pylist()[48:] == ["a\n,b48", "a\n,b49", "c", None]
    assert read(tmp_path / "a.csv", ["m"]).column_names == ["m"]


def test_folder_without_data_files_is_rejected(tmp_path):
    (tmp_path / "_SUCCESS").touch()
    (tmp_path / "_temporary").mkdir()
    write(tmp_path / "_temporary", {"x": [1]})
    with pytest.raises(DataError, match="is a folder without files"):
        read(tmp_path)


MEASURE = """
import resource, sys
from sparkdl.data import read_path
def used(): return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
before = used()
rows = sum(batch.num_rows for batch in read_path(sys.argv[1]))
print(rows, used() - before)
"""


@pytest.mark.long
def test_memory_is_bounded_whatever_the_size_of_row_groups(tmp_path):
    """Loading a whole row group would take 100 MB per file."""
    rng = np.random.default_rng(0)
    wide = pa.FixedSizeBinaryArray.from_buffers(pa.binary(10**5), 1000, [None, pa.py_buffer(rng.bytes(10**8))])
    numbers = {f"x{i}": rng.standard_normal(10**6) for i in range(13)}
    pq.write_table(pa.table(numbers), tmp_path / "numbers.parquet", compression="none")
    pq.write_table(pa.table({"image": wide}), tmp_path / "images.parquet", compression="none", use_dictionary=False)
    for name, rows in (("numbers", 10**6), ("images", 1000)):
        command = [sys.executable, "-c", MEASURE, str(tmp_path / f"{name}.parquet")]
        read, mib = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()
        assert int(read) == rows
        assert int(mib) < 70


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_a_byte_order_mark_tells_the_encoding_of_a_csv_file(tmp_path, encoding):
    mark = "\ufeff" if encoding == "utf-16-be" else ""
    (tmp_path / "a.csv").write_bytes(f"{mark}größe,ort\n1.5,Köln\n2,São\n".encode(encoding))
    table = pa.Table.from_batches(read_path(tmp_path / "a.csv"))
    assert table.to_pydict() == {"größe": [1.5, 2.0], "ort": ["Köln", "São"]}
