"""Inference for an ensemble of K MLPs with two hidden layers of H units. All members share the second layer."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to

Affine = tuple[Array, Array]  # weights and bias
UNIT_MULTIPLE = 64  # the kernel needs hidden layers of whole tiles


@dispatch_to("sparkdl.ops.fast.member_networks")
def run_members(x: Array, index: Array, tables: Array, first: Affine, second: Affine, last: Affine) -> Array:
    """Compute the outputs (N, K, C) of K ReLU MLPs, whose first layer also adds rows of an embedding table.

    Args:
        x: Inputs (N, D).
        index: Indices (N, J) of the table rows to add for each input. Their bounds are not checked.
        tables: Each member's embedding table (K, V, H).
        first: Weights (K, D, H) and bias (K, H).
        second: Weights (H, H) and bias (H,).
        last: Weights (K, H, C) and bias (K, C).
    """
    y = np.empty((len(x), *last[1].shape), x.dtype)
    for k, table in enumerate(tables):
        h = x @ first[0][k] + first[1][k]
        for rows in index.T:
            h += table[rows]
        h = np.maximum(h, 0) @ second[0] + second[1]
        y[:, k] = np.maximum(h, 0) @ last[0][k] + last[1][k]
    return y
