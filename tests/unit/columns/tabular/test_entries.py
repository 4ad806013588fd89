"""Elements of vector and array columns as tabular features."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import DataSpec
from sparkdl.data import Category, DataInfo, Number
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.shards.local import write_local_shards
from sparkdl.data.shards.pack import features_to_array
from sparkdl.errors import DataError
from tests.support.arrow_vectors import VECTOR, dense, sparse

ROWS = 40
AGE = [None if i % 7 == 0 else float(i) for i in range(ROWS)]
JOB = [float(i % 3) for i in range(ROWS)]
LABEL = [i % 2 for i in range(ROWS)]
PLAIN = DataSpec(("age", "job"), "y", columns={"job": Category()}, numbers=Number(scale="bins", bins=4))
ENTRIES = replace(PLAIN, entries={"x": ("age", "job")})


def fit_info(table: pa.Table, spec: DataSpec, folder: Path) -> DataInfo:
    with write_local_shards(table.to_batches(), spec, 2, str(folder)) as shards:
        return DataInfo.from_json(json.loads(json.dumps(shards.info.to_json())))  # as after saving and loading


def vectors() -> pa.Array:
    """Create dense and sparse vectors, with NaN for missing values."""
    pairs = zip([np.nan if age is None else age for age in AGE], JOB, strict=True)
    return pa.array(
        [dense(*pair) if i % 2 else sparse(2, dict(enumerate(pair))) for i, pair in enumerate(pairs)], VECTOR
    )


@pytest.mark.parametrize("column", [vectors(), pa.array(zip(AGE, JOB, strict=True), pa.list_(pa.float64()))])
def test_vector_elements_encode_like_columns(column: pa.Array, tmp_path: Path) -> None:
    plain = pa.table({"age": AGE, "job": JOB, "y": LABEL})
    table = pa.table({"x": column, "y": LABEL})
    info, expected = fit_info(table, ENTRIES, tmp_path / "a"), fit_info(plain, PLAIN, tmp_path / "b")
    assert info.preprocess.to_json() == expected.preprocess.to_json()
    assert info.checksum == expected.checksum
    assert info.scoring_spec.required_columns == ("x",)
    actual = [
        features_to_array(
            data.to_batches()[0],
            known.match_training_column_types(resolve_column_storage(known.scoring_spec, data.schema)),
        )[0]
        for data, known in ((table, info), (plain, expected))
    ]
    assert actual[0].tobytes() == actual[1].tobytes()


@pytest.mark.parametrize(
    ("column", "message"),
    [
        (
            pa.array([dense(1.0, 2.0), dense(1.0)] * 20, VECTOR),
            "column 'x': wrong length in 20.*1 elements, expected 2",
        ),
        (pa.array(["a"] * ROWS), "column 'x' has type string, but it must be a vector or an array of numbers"),
    ],
    ids=["length", "text"],
)
def test_wrong_vector_length_or_type_is_rejected(column: Any, message: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=message):
        fit_info(pa.table({"x": column, "y": LABEL}), ENTRIES, tmp_path)
