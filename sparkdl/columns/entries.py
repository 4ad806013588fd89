"""Expansion of vector and array columns into one tabular feature per element."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from sparkdl.columns.matrices import read_columns_as_matrix
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.storage_fields import StorageField
from sparkdl.read.io.arrow import get_logical_type, is_ml_vector_type


def expand_vectors(batch: pa.RecordBatch, spec: DataSpec, invalid_rows: InvalidRowCollector) -> pa.RecordBatch:
    """Split vector columns into one numeric column per element, named as listed in `spec.entries`.

    A null vector gives missing values. Rows whose vector has the wrong length are recorded in `invalid_rows`.
    """
    if not spec.entries:
        return batch
    columns: dict[str, pa.Array] = {}
    for name, entries in spec.entries.items():
        kind = get_logical_type(batch.schema.field(name).type)
        layout = "vector" if is_ml_vector_type(kind) else "list"
        field = StorageField((name,), layout, "float64", (len(entries),), keep=True)
        problems = InvalidRowCollector(batch.num_rows)
        x, _ = read_columns_as_matrix(field, batch, problems)
        for (_, reason), problem in problems.found.items():
            if reason not in ("null", "null element", "NaN", "infinite"):  # these are handled per column later
                invalid_rows.add(name, reason, np.flatnonzero(problems.bad), problem.text)
        columns |= {entry: pa.array(column) for entry, column in zip(entries, x.T, strict=True)}
    return pa.record_batch({name: columns[name] if name in columns else batch.column(name) for name in spec.features})
