"""Rows of numbers of several types, packed without gaps, and the way back to a matrix."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from sparkdl._typing import Array

__all__ = ["Record", "common_type", "record"]


class Record:
    """How a row holds D numbers of different types: those of one type side by side, each exactly as it came.

    dtype: of a packed row, one field a type.
    """

    def __init__(self, types: Sequence[str]) -> None:
        places = {name: [i for i, t in enumerate(types) if t == name] for name in dict.fromkeys(types)}
        self.dtype = np.dtype([(name, name, (len(at),)) for name, at in places.items()])
        self._common = np.result_type(*places)
        # Packed, the columns stand in the order of `places`; column j of the matrix is packed at _place[j].
        self._place = np.argsort(np.concatenate([np.array(at) for at in places.values()]))

    def columns(self, rows: Array) -> list[Array]:
        """Views (N,) of all D columns of packed rows (N,), in the order of the table."""
        packed = [rows[name][:, j] for name in self.dtype.names or () for j in range(self.dtype[name].shape[0])]
        return [packed[place] for place in self._place]

    def matrix(self, rows: Array) -> Array:
        """Packed rows (N,), as raw bytes too, -> (N, D) of the type that holds the numbers of all."""
        rows = rows.view(self.dtype)
        packed = np.concatenate([rows[name] for name in self.dtype.names or ()], axis=1, dtype=self._common)
        return packed.take(self._place, axis=1)


@lru_cache(maxsize=64)
def record(dtype: str) -> Record | None:
    """The record that `dtype`, as a field or a file has it, describes; None where all numbers are of one type."""
    return Record(dtype.split(",")) if "," in dtype else None


def common_type(types: Sequence[str]) -> str:
    """One type where all are equal, otherwise all of them: `int32,float32,int32`."""
    return types[0] if len(set(types)) == 1 else ",".join(types)
