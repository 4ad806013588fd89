"""The exact search of a recommender's catalog on a device."""

from __future__ import annotations

import numpy as np
import torch

from sparkdl._base.typing import Array
from sparkdl.device.passes import to_numpy, upload
from sparkdl.device.runtime import hold_device, use_exact_float32

MAX_SCORES = 1 << 27


class DeviceCatalog:
    """The embeddings (V, D) of the candidates."""

    def __init__(self, table: Array, name: str) -> None:
        self._table = upload(table, torch.device(name))

    def select_top_k(self, queries: Array, k: int, excluded: tuple[Array, Array]) -> tuple[Array, Array, Array]:
        """Return the query, the row and the score of each entry of the lists, best first.

        `excluded` holds pairs of a query, in ascending order, and a row that it must not get.
        """
        device = self._table.device
        k = min(k, len(self._table))
        step = max(1, MAX_SCORES // max(1, len(self._table)))
        scores, rows = np.empty((len(queries), k), queries.dtype), np.empty((len(queries), k), np.intp)
        for start in range(0, len(queries), step):
            own = slice(*np.searchsorted(excluded[0], (start, start + step)))
            with hold_device(device), use_exact_float32():
                block = upload(queries[start : start + step], device).to(self._table.dtype) @ self._table.T
                block[upload(excluded[0][own] - start, device), upload(excluded[1][own], device)] = -torch.inf
                scores[start : start + step], rows[start : start + step] = map(to_numpy, block.topk(k))
        order = np.lexsort((rows, -scores))  # as on a CPU, the earlier of equal items comes first
        scores, rows = np.take_along_axis(scores, order, 1), np.take_along_axis(rows, order, 1)
        is_listed = scores > -np.inf
        return np.nonzero(is_listed)[0], rows[is_listed], scores[is_listed]
