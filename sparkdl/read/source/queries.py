"""Queries about the columns of any `Source`, built on its `sample_rows` and `tally`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial

import pyarrow as pa

from sparkdl.columns.kinds.sparse_vectors import SparseVector
from sparkdl.columns.string_columns import Findings, examine_batches
from sparkdl.columns.text.detection import MIN_PRESENT, MIN_SPARSE_SIZE, SAMPLE_ROWS, detect_text_or_sparse_vector
from sparkdl.data.ml_attributes import count_declared_entries
from sparkdl.data.spec import DataSpec
from sparkdl.read.io.arrow import get_logical_type, is_ml_vector_type
from sparkdl.read.io.in_memory import convert_vectors
from sparkdl.read.io.normalize import trim_and_mask_missing
from sparkdl.read.source.base import Source

VECTOR_ROWS = 10  # which show the size and the density


def complete_samples(source: Source, first: Mapping[str, pa.Array], missing: Sequence[str]) -> dict[str, pa.Array]:
    """Return the `first` values of scalar columns, or for a column that mostly lacks them, its first present ones."""
    present = {name: trim_and_mask_missing(values, missing).drop_null() for name, values in first.items()}
    sparse = [name for name in first if len(present[name]) < MIN_PRESENT and len(first[name]) == SAMPLE_ROWS]
    return {**first, **(source.seek_values(sparse, missing) if sparse else {})}


def read_vectors(source: Source, name: str, count: int = VECTOR_ROWS) -> pa.Array:
    """Return the first Spark ML vectors of a column, without nulls."""
    return convert_vectors(row[0] for row in source.sample_rows([name], count))


def list_vectors(source: Source, names: Sequence[str], min_size: int = 0) -> list[str]:
    """List the named columns that hold Spark ML vectors, unless their ML attributes declare a size below `min_size`."""
    vectors = (field.name for field in source.get_fields(names) if is_ml_vector_type(get_logical_type(field.type)))
    return [name for name in vectors if not 0 < count_declared_entries(source.rows, name) < min_size]


def detect_sparse_vectors(source: Source, names: Sequence[str]) -> dict[str, SparseVector]:
    """Return the kinds of the named columns that hold wide sparse vectors."""
    samples = {name: read_vectors(source, name) for name in list_vectors(source, names, MIN_SPARSE_SIZE)}
    kinds = {name: detect_text_or_sparse_vector(pa.chunked_array([each])) for name, each in samples.items()}
    return {name: kind for name, kind in kinds.items() if isinstance(kind, SparseVector)}


def examine_columns(source: Source, units: Mapping[str, str], spec: DataSpec) -> dict[str, Findings]:
    """Count the number and time formats that parse each string column. `units` maps each column to its unit, or ""."""
    findings: dict[str, Findings] = {name: Counter() for name in units}
    count = partial(_count_findings, units, spec.missing, spec.reading.folds_units)
    schema = "name string, finding array<string>, count long"
    for name, finding, rows in source.tally([*units], count, schema, "find the formats of string columns"):
        findings[name][tuple(finding)] += rows
    return findings


def _count_findings(
    units: Mapping[str, str], missing: Sequence[str], folds: bool, batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    named = (batch.rename_columns([*units]) for batch in batches)
    for name, found in examine_batches(named, missing, units=units, folds=folds).items():
        if found:
            yield pa.record_batch({"name": [name] * len(found), "finding": [*found], "count": [*found.values()]})
