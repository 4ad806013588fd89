"""Random input tables for `predict`, and readers of its output that share no code with it."""

import json
from urllib.parse import unquote

import deltalake
import pandas as pd
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq

from tests.support.releases import GOLDEN

MODEL = GOLDEN / "aff6cf51/classification/model"  # its features are the numbers a and b
TEXTS = {
    "version": ["1.1", "1.10", "2.0"],
    "release": ["1", "1.0", "2"],
    "sku": ["12E3", "13e4", "5"],
    "zip": ["01067", "10115"],
    "signed": ["-0", "-007", "3"],
    "phone": ["+4930123", "+49 30 1234"],
    "id": ["9007199254740993", "0.5"],
    "long_id": ["123456789012345678901234567890", "1"],
    "precise": ["0.12345678901234567890123", "0.5"],
    "huge": ["1e+400", "1.5"],
    "amount": ["1,234.50", ".5", "5."],
    "gaps": ["NA", "null", "7", "-", None],
    "special": ["NaN", "inf", "-inf", "1.5"],
    "padded": [" 1", "2 ", "3"],
    "flag": ["TRUE", "true", "False"],
    "date": ["2024-1-5", "2024-01-31"],
    "moment": ["2024-01-31", "2024-01-31 10:00"],
    "zoned": ["2024-01-31T10:00:00+02:00", "2024-01-31T08:00:00Z"],
    "nanos": ["2024-01-31T10:00:00.123456789Z", "2024-01-31T10:00:00Z"],
    "words": ['a "b", c', " Köln ", "two\nlines", "back\\slash", "None", None],
    # These say no more than their values do, so they may get a type.
    "count": ["1", "-20", "9007199254740993", None],
    "ratio": ["0.1", "2.0", "1e-05", "0.30000000000000004"],
    "born": ["2024-01-31", "1999-12-01"],
}
PARTITIONS = {
    "shop": ["7", "007", "7.0", "1e3", None],
    "region": ["a/b", "a%2Fb", "x=1 y", "it's: #1?", "Köln", "null", None],
}
FEATURES = {"a": ["0.50", "1e0", "2"], "b": ["1.234", "+3"]}
ROWS = 8


def draw_rows(rng, first=0):
    """Draw rows of text. The first rows have every value of each column, and later ones only two of them."""
    columns = {"row": [str(first + index) for index in range(ROWS)]}
    for name, texts in (FEATURES | PARTITIONS | TEXTS).items():
        if first:
            texts = rng.sample(texts, 2) if name in PARTITIONS else [texts[0], rng.choice(texts)]
        columns[name] = rng.sample([*texts, *rng.choices(texts, k=ROWS - len(texts))], ROWS)
    return pa.table({name: pa.array(texts, pa.string()) for name, texts in columns.items()})


def write_input(rows, path):
    frame = rows.to_pandas()
    if path.suffix == ".parquet":
        frame.astype(dict.fromkeys(FEATURES, float)).to_parquet(path, index=False)
    elif path.suffix == ".jsonl":
        frame.to_json(path, orient="records", lines=True)
    elif path.suffix == ".xlsx":
        frame.to_excel(path, index=False)
    else:
        frame.to_csv(path, index=False)
    return path


def read_output(path):
    """Read a file, a folder or a Delta table as dicts. Values of text formats and of folder names stay text."""
    if (path / "_delta_log").exists():
        return pa.table(deltalake.DeltaTable(path).scan()).to_pylist()
    if path.is_file():
        return _read_file(path)
    rows = []
    for file in path.rglob("part-*"):
        pairs = (folder.split("=", 1) for folder in file.relative_to(path).parts[:-1])
        values = {name: None if text == "__HIVE_DEFAULT_PARTITION__" else unquote(text) for name, text in pairs}
        rows += [row | values for row in _read_file(file)]
    return rows


def _read_file(path):
    if path.suffix == ".parquet":
        return pq.ParquetFile(path, coerce_int96_timestamp_unit="us").read().to_pylist()
    if path.suffix == ".orc":
        return pd.read_orc(path, dtype_backend="pyarrow").pipe(pa.Table.from_pandas).to_pylist()
    if path.suffix != ".csv":
        return [json.loads(line) for line in path.read_text("utf-8").splitlines()]
    types = dict.fromkeys(["row", *FEATURES, *PARTITIONS, *TEXTS], pa.string())
    convert = pyarrow.csv.ConvertOptions(
        column_types=types, null_values=[""], strings_can_be_null=True, quoted_strings_can_be_null=False
    )
    parse = pyarrow.csv.ParseOptions(newlines_in_values=True)
    return pyarrow.csv.read_csv(path, parse_options=parse, convert_options=convert).to_pylist()


def spell(rows, names=(*PARTITIONS, *TEXTS)):
    """List the text of the named columns in each row, in the order of the column `row`."""
    rows = sorted(rows, key=lambda row: int(row["row"]))
    return [{name: None if row.get(name) is None else str(row[name]) for name in ("row", *names)} for row in rows]


def check_two_writes(rng, folder, suffix, partition_by, predict, read):
    """Check that a second write replaces just its own partitions, and that all rows keep their text.

    `predict(data, *options)` writes the output, and `read()` returns its rows.
    """
    first = draw_rows(rng)
    second = draw_rows(rng, first=ROWS)
    options = ("--partition-by", ",".join(partition_by)) if partition_by else ()
    predict(write_input(first, folder / f"first{suffix}"), *options)
    before = read()
    assert spell(before) == spell(first.to_pylist())

    predict(write_input(second, folder / f"second{suffix}"), *options, "--overwrite", "--prediction", "second")
    written = [{name: row[name] for name in partition_by} for row in second.to_pylist()]
    untouched = [row for row in before if {name: row[name] for name in partition_by} not in written]
    after = read()
    assert spell(after) == spell(untouched + second.to_pylist())
    assert spell([row for row in after if row.get("second") is None], before[0]) == spell(untouched, before[0])
