"""Detection of the numbers, such as a year or a price, that are assembled with words in a wide sparse vector."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl.columns.kinds.sparse_vectors import unpack_vectors
from sparkdl.data.ml_attributes import MAX_ENTRIES

MAX_INPUT_SIZE = 32  # of a VectorAssembler input whose entries all count as numbers
DENSE_SHARE = 0.9  # of the rows, from which an entry is dense
COMMON_SHARE = 0.3
MIN_ROWS = 10  # from which the size of an entry's values is judged
MIN_RATIO = 10  # of a large entry to a typical one


def find_numbers(sample: pa.Array, attributes: Mapping[str, Sequence[Mapping[str, Any]]]) -> tuple[int, ...]:
    """Return the indices of the numbers, given some vectors and the column's ML attributes by type."""
    named = _find_narrow_inputs([*attributes.get("numeric", ()), *attributes.get("nominal", ())])
    for indices in (named | _find_by_values(sample), named):
        if len(indices) <= MAX_ENTRIES:
            return tuple(sorted(indices))
    return ()


def _find_narrow_inputs(attributes: Sequence[Mapping[str, Any]]) -> set[int]:
    """Find the scalars and short vectors of a VectorAssembler, which names the entries of a vector v "v_0", "v_1"."""
    inputs = {each["idx"]: re.sub(r"_\d+$", "", each["name"]) for each in attributes if "name" in each}
    sizes = Counter(inputs.values())
    return {index for index, name in inputs.items() if sizes[name] <= MAX_INPUT_SIZE}


def _find_by_values(sample: pa.Array) -> set[int]:
    """Find the entries that are too large or too dense to be counts of words."""
    lengths, rows, indices, values = unpack_vectors(sample)
    kept = np.isfinite(values) & (values != 0)
    # After a Normalizer, even an indicator varies with the other entries of its row.
    norms = (np.bincount(rows[kept], np.abs(values[kept]) ** power) for power in (1, 2))
    if any(np.allclose(norm[norm > 0], 1.0, atol=1e-3) for norm in norms):
        return set()
    table = pa.table({"index": indices[kept], "value": np.abs(values[kept])})
    statistics = [("value", name) for name in ("count", "mean", "min", "max")]
    entries = table.group_by("index", use_threads=False).aggregate(statistics)
    counts, means, lows, highs = (entries[f"value_{name}"].to_numpy() for _, name in statistics)
    # A text has more distinct words than repetitions of one word.
    largest_count = max(MIN_RATIO, kept.sum() / len(sample)) * np.median(means)
    is_large = means > largest_count
    shares = np.where(lows < highs, counts / len(sample), 0.0)  # indicators do not count
    is_dense = shares >= DENSE_SHARE
    # By Zipf's law, texts that all share some words have several times as many common words. Among such words, only
    # the position tells a number: it has been appended, whereas a vocabulary starts with its most frequent words.
    index = entries["index"].to_numpy()
    if np.count_nonzero((shares >= COMMON_SHARE) & ~is_dense) > 2 * is_dense.sum():
        is_dense &= index >= lengths.max() - MAX_INPUT_SIZE
    return set(index[(is_large | is_dense) & (counts >= MIN_ROWS)].tolist())
