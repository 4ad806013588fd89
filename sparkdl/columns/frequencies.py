"""A summary of how skewed a categorical column is, which tells how many distinct values a batch holds."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from sparkdl._base.typing import Array

Frequencies = Sequence[Sequence[float]]  # pairs (number of values, probability of each of them)


def summarize_frequencies(counts: Array, kept: int) -> Frequencies:
    """Group the first `kept` of the descending value counts (K,) by their power of two."""
    frequent = counts[:kept]
    starts = np.flatnonzero(np.diff(np.frexp(frequent)[1], prepend=-1))
    total = int(counts.sum())
    groups = np.split(frequent, starts)[1:]
    return [[len(group), int(group.sum()) / (len(group) * total)] for group in groups]


def estimate_distinct_values(frequencies: Frequencies, draws: float) -> float:
    """Return the expected number of distinct values among `draws` independent ones."""
    return math.fsum(values * (1 - (1 - probability) ** draws) for values, probability in frequencies)
