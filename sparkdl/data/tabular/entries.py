"""Columns of vectors or arrays whose entries are the columns of a table, each with a name and a kind of its own."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from sparkdl.data.io.arrow import is_vector, plain
from sparkdl.data.io.columns import matrix
from sparkdl.data.schema import Field
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import Findings

__all__ = ["as_columns"]


def as_columns(batch: pa.RecordBatch, spec: DataSpec, found: Findings) -> pa.RecordBatch:
    """The features of a batch, with the entries of `spec.entries` as columns of numbers.

    They are null where the vector is. Vectors of another length are faults, which go to `found`.
    """
    if not spec.entries:
        return batch
    columns: dict[str, pa.Array] = {}
    for name, entries in spec.entries.items():
        kind = plain(batch.schema.field(name).type)
        field = Field((name,), "vector" if is_vector(kind) else "list", "float64", (len(entries),), keep=True)
        faults = Findings(batch.num_rows)
        x, _ = matrix(field, batch, faults)
        for (_, reason), fault in faults.found.items():
            if reason not in ("null", "null element", "NaN", "infinite"):  # which a table takes as gaps, or judges
                found.add(name, reason, np.flatnonzero(faults.bad), fault.text)
        columns |= {entry: pa.array(column) for entry, column in zip(entries, x.T, strict=True)}
    return pa.record_batch({name: columns[name] if name in columns else batch.column(name) for name in spec.features})
