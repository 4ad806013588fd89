"""The test of whether workers that take local steps would see different distributions of rows.

A row's hash decides its shard, so the copies of a row, and the rows of a key, all go to one worker. A sum of gradients
is the same for any division of the rows, but a model that a worker trains alone learns that worker's label rates.
"""

from __future__ import annotations

import operator
from dataclasses import replace

import numpy as np

from sparkdl.backends.base import Backend, Shards
from sparkdl.data import Placement, ShardHandle
from sparkdl.data.shards.hashing import KEY_BITS
from sparkdl.data.shards.shard import Shard

MAX_DESIGN_EFFECT = 1.5  # below this, spreading the copies is not worth another shuffle


def drop_needless_spreading(placement: Placement, shards: Shards, backend: Backend) -> Placement:
    """Return a placement that spreads copies only if the shards would otherwise be biased samples."""
    if not placement.spreads_copies:
        return placement
    return replace(placement, spreads_copies=len(placement.rank_by_partition) > 1 and has_clusters(shards, backend))


def has_clusters(shards: Shards, backend: Backend) -> bool:
    """Return whether so many training rows are copies, or share a key, that a range of them is no uniform sample.

    The design effect is the mean size of a row's cluster of copies. It is the factor by which the clusters multiply the
    variance of a mean over one shard (Kish 1965).
    """
    squares: float = backend.tree_aggregate(shards, _sum_squared_cluster_sizes, operator.add, 1)
    return squares > MAX_DESIGN_EFFECT * shards.info.train_rows


def _sum_squared_cluster_sizes(handle: ShardHandle) -> float:
    with Shard.open(handle.train) as shard:
        _, sizes = np.unique(shard.row_hashes >> np.uint64(64 - KEY_BITS), return_counts=True)
    return float(np.square(sizes, dtype=np.float64).sum())
