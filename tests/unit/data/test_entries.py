"""Vectors and arrays whose entries are columns of a table: the same as those columns by themselves."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from test_pack import VECTOR, dense, sparse

from sparkdl.data import Category, DataInfo, DataSpec, Number, packed_rows, resolve
from sparkdl.data.shards.local import spool_local
from sparkdl.errors import DataError

ROWS = 40
AGE = [None if i % 7 == 0 else float(i) for i in range(ROWS)]
JOB = [float(i % 3) for i in range(ROWS)]
LABEL = [i % 2 for i in range(ROWS)]
PLAIN = DataSpec(("age", "job"), "y", columns={"job": Category()}, numbers=Number(scale="bins", bins=4))
ENTRIES = replace(PLAIN, entries={"x": ("age", "job")})


def learnt(table: pa.Table, spec: DataSpec, folder: Path) -> DataInfo:
    with spool_local(table.to_batches(), spec, 2, str(folder)) as shards:
        return DataInfo.from_json(json.loads(json.dumps(shards.info.to_json())))  # what a saved model knows


def vectors() -> pa.Array:
    """Dense and sparse ones; NaN stands for a gap."""
    pairs = zip([np.nan if age is None else age for age in AGE], JOB, strict=True)
    return pa.array(
        [dense(*pair) if i % 2 else sparse(2, dict(enumerate(pair))) for i, pair in enumerate(pairs)], VECTOR
    )


@pytest.mark.parametrize("column", [vectors(), pa.array(zip(AGE, JOB, strict=True), pa.list_(pa.float64()))])
def test_entries_are_taken_as_columns(column: pa.Array, tmp_path: Path) -> None:
    plain = pa.table({"age": AGE, "job": JOB, "y": LABEL})
    table = pa.table({"x": column, "y": LABEL})
    info, expected = learnt(table, ENTRIES, tmp_path / "a"), learnt(plain, PLAIN, tmp_path / "b")
    assert info.preprocess.to_json() == expected.preprocess.to_json()
    assert info.checksum == expected.checksum
    assert info.scoring_spec.read_columns == ("x",)
    found = [
        packed_rows(data.to_batches()[0], known.checked(resolve(known.scoring_spec, data.schema)))[0]
        for data, known in ((table, info), (plain, expected))
    ]
    assert found[0].tobytes() == found[1].tobytes()


@pytest.mark.parametrize(
    ("column", "message"),
    [
        (
            pa.array([dense(1.0, 2.0), dense(1.0)] * 20, VECTOR),
            "column 'x': wrong length in 20.*1 elements, expected 2",
        ),
        (pa.array(["a"] * ROWS), "column 'x' has type string, but it was a vector or an array of numbers before"),
    ],
    ids=["length", "text"],
)
def test_other_columns_are_refused(column: Any, message: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=message):
        learnt(pa.table({"x": column, "y": LABEL}), ENTRIES, tmp_path)
