"""Bring the statistics of all shards to the driver, in an amount that does not grow with the number of shards.

Small statistics arrive with the result of the job that writes the shards. Larger ones stay on the executors, where a
second job merges them in a tree.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl.data.spark.columns import repartition_by_id
from sparkdl.data.spark.shuffle import repartition_batches
from sparkdl.data.stats.dataset import DatasetStats

if TYPE_CHECKING:
    from pyspark import RDD

DIRECT_BYTES = 32 << 20  # of all shards together, that bypass the tree
FAN_IN = 4
NODES = "parent int, node int, stats string"


def get_direct_limit(shard: Any, shards: int) -> Any:
    """Return how many bytes of statistics the shard with this index, an integer or a Column, may send directly.

    The limits add up to less than DIRECT_BYTES. The first shards get more, because they receive the statistics of a
    small input, which few tasks read.
    """
    return math.inf if shards == 1 else DIRECT_BYTES / 2 / shards + DIRECT_BYTES / 2 / (shard + 1.0) / (shard + 2.0)


def create_tree_node(index: int, stats: str) -> pa.RecordBatch:
    """Return a row of NODES, which holds JSON statistics."""
    return pa.record_batch(
        {"parent": pa.array([index // FAN_IN], pa.int32()), "node": pa.array([index], pa.int32()), "stats": [stats]}
    )


def merge_in_tree(nodes: DataFrame | RDD[pa.RecordBatch], count: int) -> str:
    """Merge rows of NODES, with indices below `count`, on the executors. Return the result as JSON."""
    while count > 1:
        count = math.ceil(count / FAN_IN)
        if isinstance(nodes, DataFrame):
            nodes = repartition_by_id(nodes, count, "parent").mapInArrow(_merge_children, NODES)
        else:
            nodes = repartition_batches(nodes, count, "parent").mapPartitions(_merge_children)
    root = nodes.toArrow() if isinstance(nodes, DataFrame) else pa.Table.from_batches(nodes.collect())
    return str(root["stats"][0].as_py())


def _merge_children(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Merge in the order of the indices, because the values that survive pruning depend on the order."""
    children = {row["node"]: row["stats"] for batch in batches for row in batch.to_pylist()}
    if not children:
        return
    parent = min(children) // FAN_IN
    if len(children) == 1:
        yield create_tree_node(parent, *children.values())
        return
    merged = DatasetStats()
    for index in sorted(children):
        merged.merge(DatasetStats.from_json(children.pop(index)))
    yield create_tree_node(parent, merged.to_json())
