"""For any output format, partitioning and existing output, copied columns and untouched rows come back identical."""

import random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.conftest import DRAW
from tests.support.commands import read_files, require_success, run_command
from tests.support.copies import MODEL, PARTITIONS, check_two_writes, read_output

pytestmark = pytest.mark.usefixtures("spark")

SUFFIXES = [".csv", ".jsonl", ".xlsx", ".parquet"]
FORMATS = ["delta", "parquet", "csv", "json", "orc"]


@pytest.mark.parametrize("file_format", FORMATS)
def test_copied_columns_and_untouched_rows_are_identical(tmp_path, file_format):
    rng = random.Random(f"{DRAW}{file_format}")
    suffix = SUFFIXES[(DRAW + FORMATS.index(file_format)) % len(SUFFIXES)]
    # Only two columns give sets of partitions that no single condition of deltalake selects.
    partition_by = rng.sample(list(PARTITIONS), 2 if file_format == "delta" else rng.randint(0, 2))
    out = tmp_path / "out"

    def predict(data, *options):
        require_success("predict", MODEL, data, out, "--output-format", file_format, *options)

    check_two_writes(rng, tmp_path, suffix, partition_by, predict, lambda: read_output(out))


def test_existing_table_decides_the_types(tmp_path, caplog):
    out = tmp_path / "out"

    def predict(line):
        (tmp_path / "in.csv").write_text(f"day,a,b,price,version\n{line}\n")
        options = ("--output-format", "delta", "--partition-by", "day", "--overwrite")
        return run_command("predict", MODEL, tmp_path / "in.csv", out, *options).code

    assert [predict("1,0.5,0.5,1.25,1.10"), predict("2,1,1,1.50,2")] == [0, 0]
    rows = sorted((row["a"], row["price"], row["version"]) for row in read_output(out))
    assert rows == [(0.5, 1.25, "1.10"), (1.0, 1.5, "2")]
    assert "column 'price' as text" in caplog.text
    before = read_files(out)
    assert (predict("3,1,1,12E3,2"), read_files(out)) == (3, before)


def test_folder_names_keep_their_text_unless_the_output_has_numbers(tmp_path):
    def predict(month):
        folder = tmp_path / month / f"month={month}/shop=04"
        folder.mkdir(parents=True)
        pq.write_table(pa.table({"a": [1.0], "b": [2.0]}), folder / "rows.parquet")
        require_success("predict", MODEL, tmp_path / month, tmp_path / "out", "--partition-by", "month", "--overwrite")

    predict("1")
    predict("01")
    assert [(row["month"], row["shop"]) for row in read_output(tmp_path / "out")] == [("1", "04")]


def test_sparks_own_parser_keeps_the_text(tmp_path):
    (tmp_path / "in.csv").write_text("a,b,version,n\n# a comment\n1,2,1.10,7\n")
    require_success("predict", MODEL, tmp_path / "in.csv", tmp_path / "out", "--option", "comment=#")
    assert [(row["version"], row["n"]) for row in read_output(tmp_path / "out")] == [("1.10", 7)]
