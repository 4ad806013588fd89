"""The kind of a column of wide Spark ML vectors, which may hold word counts with a few numbers among them."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl._base.logs import inform, question
from sparkdl.columns.kinds.sparse_vectors import unpack_vectors
from sparkdl.columns.text.detection import detect_text_or_sparse_vector
from sparkdl.columns.text.vector_numbers import find_numbers
from sparkdl.data import SparseVector
from sparkdl.data.ml_attributes import MAX_ENTRIES
from sparkdl.data.spec import DataSpec
from sparkdl.guesses.allowed import Guesses

log = logging.getLogger(__name__)

DENSITY_ROWS = 10
MAX_WORD_DENSITY = 0.1  # share of stored entries; the pixels of handwritten digits have twice as many


def measure_word_vectors(vectors: pa.Array) -> int:
    """Return the vector size if the first vectors are long and sparse, like hashed word counts, or else 0."""
    lengths, _, _, stored = unpack_vectors(vectors[:DENSITY_ROWS])
    size = int(lengths.max(initial=0))
    return size if size > MAX_ENTRIES and len(stored) < MAX_WORD_DENSITY * lengths.sum() else 0


def describe_word_vectors(vectors: pa.Array, attributes: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the arguments of `SparseVector` if the vectors resemble hashed word counts, or else None."""
    size = measure_word_vectors(vectors)
    return {"size": size, "numbers": [*_find_numbers(vectors, attributes, size)]} if size else None


def list_word_counts(spec: DataSpec) -> dict[str, SparseVector]:
    """Return the declared sparse vector columns whose entries are all log-scaled, like word counts."""
    kinds = {name: kind for name, kind in spec.columns.items() if isinstance(kind, SparseVector)}
    return {name: kind for name, kind in kinds.items() if kind.scale == "log" and not kind.numbers}


def guess_vectors(
    name: str, vectors: pa.Array, attributes: Mapping[str, Any], spec: DataSpec, allowed: Guesses
) -> SparseVector | None:
    """Return the kind of undeclared wide sparse vectors. Warn of vectors that need a setting."""
    if declared := list_word_counts(spec).get(name):
        if numbers := _find_numbers(vectors, attributes, declared.size):
            question(
                log,
                "sparse vector %r seems to hold numbers, which are read like counts of words. Add numbers=%s to its "
                "kind in data.columns",
                name,
                list(numbers),
            )
        return None
    kind = detect_text_or_sparse_vector(pa.chunked_array([vectors])) if "text" in allowed else None
    if isinstance(kind, SparseVector):
        numbers = _find_numbers(vectors, attributes, kind.size) if "vector numbers" in allowed else ()
        return replace(kind, numbers=numbers)
    if words := describe_word_vectors(vectors, attributes):
        # A dense reading keeps the model exportable to ONNX.
        inform(
            log,
            "sparse vector %r is read as dense numbers. If it holds words, setting data.columns to %s is usually "
            "more accurate, but rules out ONNX export. Set data.shape to [%d] to keep it dense",
            name,
            {name: {"kind": "sparse_vector", **words}},
            words["size"],
        )
    return None


def _find_numbers(vectors: pa.Array, attributes: Mapping[str, Any], size: int) -> tuple[int, ...]:
    numbers = find_numbers(vectors, attributes)
    return tuple(index for index in numbers if 0 <= index < size)  # another size is reported when the rows are read
