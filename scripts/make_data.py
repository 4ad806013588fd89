"""Generate the data sets in data/: digits and wine from scikit-learn, and income from UCI Adult.

python scripts/make_data.py [FOLDER] [ADULT]

Needs scikit-learn. The output is deterministic. ADULT is a folder with UCI's adult.data and adult.test; without it, the
income data is left unchanged.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from sklearn.datasets import load_digits, load_wine

__all__ = ["digits", "income", "main", "split", "wine"]

SEED = 1998  # the digits' year; any fixed number serves
TEST_FRACTION = 0.2
INCOME = {"train": ("adult.data", 4000), "test": ("adult.test", 2000)}  # source files and sample sizes
INCOME_COLUMNS = (
    "age,workclass,fnlwgt,education,education_num,marital_status,occupation,relationship,race,sex,capital_gain,"
    "capital_loss,hours_per_week,native_country,income"
)
CULTIVARS = np.array(["Barolo", "Grignolino", "Barbera"])  # names of classes 1, 2 and 3 in the original study


def digits() -> tuple[pa.Table, np.ndarray[Any, Any]]:
    """The images as rows of 64 small integers (8 x 8, row by row, 0 to 16), and their labels."""
    x, y = load_digits(return_X_y=True)
    pixels = pa.array(list(x.astype(np.int8)), pa.list_(pa.int8()))
    return pa.table({"pixels": pixels, "label": pa.array(y, pa.int32())}), y


def wine() -> tuple[pa.Table, np.ndarray[Any, Any]]:
    """Thirteen measurements, one column each, and the cultivar's name."""
    bunch = load_wine()
    names = [name.replace("/", "_") for name in bunch.feature_names]
    columns: dict[str, Any] = dict(zip(names, bunch.data.T, strict=True))
    return pa.table({**columns, "cultivar": CULTIVARS[bunch.target]}), bunch.target


def split(table: pa.Table, labels: np.ndarray[Any, Any]) -> tuple[pa.Table, pa.Table]:
    """Return a seeded, stratified 80/20 (train, test) split that keeps the row order."""
    rng, test = np.random.default_rng(SEED), np.zeros(len(labels), bool)
    for label in np.unique(labels):
        rows = rng.permutation(np.flatnonzero(labels == label))
        test[rows[: round(TEST_FRACTION * len(rows))]] = True
    return table.filter(pa.array(~test)), table.filter(pa.array(test))


def income(source: Path, rows: int) -> str:
    """Draw a seeded sample of lines from a UCI file, cleaning only the labels."""
    lines = [line.rpartition(", ") for line in source.read_text().splitlines()]
    lines = [line for line in lines if line[0].count(",") == INCOME_COLUMNS.count(",") - 1]
    drawn = np.sort(np.random.default_rng(SEED).choice(len(lines), rows, replace=False))
    return "\n".join([INCOME_COLUMNS, *(f"{lines[i][0]},{lines[i][2].rstrip('.')}" for i in drawn), ""])


def main(folder: Path, adult: Path | None = None) -> None:
    """Write the data sets to `folder`."""
    for name, (table, labels) in {"digits": digits(), "wine": wine()}.items():
        (folder / name).mkdir(parents=True, exist_ok=True)
        for part, rows in zip(("train", "test"), split(table, labels), strict=True):
            pq.write_table(rows, folder / name / f"{part}.parquet")
            print(f"{name}/{part}.parquet: {rows.num_rows} rows")
    if adult is None:
        return
    (folder / "income").mkdir(exist_ok=True)
    for part, (name, count) in INCOME.items():
        (folder / "income" / f"{part}.csv").write_text(income(adult / name, count))
        print(f"income/{part}.csv: {count} rows")


if __name__ == "__main__":
    folders = [Path(argument) for argument in sys.argv[1:]] or [Path(__file__).resolve().parents[1] / "data"]
    main(*folders[:2])
