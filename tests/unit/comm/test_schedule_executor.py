"""Reuse of the scratch buffer between collectives."""

from __future__ import annotations

import numpy as np

from sparkdl.comm import Transport, allreduce
from tests.support.ranks import group, run


def test_consecutive_allreduces_may_change_length_and_dtype():
    cases = [(8, "f4"), (8, "f4"), (8, "i4"), (8, "f8"), (3, "f8"), (0, "f8"), (500, "f8"), (8, "f4")]

    def reduce_cases(t: Transport) -> list[np.ndarray]:
        vectors = [np.arange(count, dtype=dtype) + t.rank for count, dtype in cases]
        for vec in vectors:
            allreduce(t, vec, "sum", "recursive_doubling")
        return vectors

    with group("tcp", 2) as ranks:
        for vectors in run(ranks, reduce_cases):
            for vec, (count, dtype) in zip(vectors, cases, strict=True):
                np.testing.assert_array_equal(vec, 2 * np.arange(count, dtype=dtype) + 1, strict=True)
