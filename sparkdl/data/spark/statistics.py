"""Bring the statistics of all tasks to the driver, in results of a bounded size.

Small statistics go straight to the driver. Larger ones stay on the executors, which merge them in a tree. The driver
fetches the result one page per job. Statistics are ASCII JSON of any size, so the JVM only sees them in small pieces.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from sparkdl.data.spark.shuffle import repartition_batches
from sparkdl.data.spark.snapshots import hold_snapshot
from sparkdl.spark.session import get_partition_index

if TYPE_CHECKING:
    from pyspark import RDD

DIRECT_BYTES = 32 << 20  # of all tasks together, that bypass the tree
PIECE_BYTES = 256 << 10  # Spark's serializers buffer 100 rows
PAGE_PIECES = 64  # pieces that one job returns
MAX_PAGES = 1024  # partitions of an RDD's pages
FAN_IN = 4
NODES = "parent int, node int, piece int, page int, size long, stats string"  # size: of all pieces of the node

Merge = Callable[[Iterable[str]], str]


def get_direct_limit(task: Any, tasks: int) -> Any:
    """Return how many bytes of statistics the task with this index, an integer or a Column, may send directly.

    The limits add up to less than DIRECT_BYTES. The first tasks get more, because they receive the statistics of a
    small input, which few tasks read.
    """
    return DIRECT_BYTES / 2 / tasks + DIRECT_BYTES / 2 / (task + 1.0) / (task + 2.0)


def split_into_pieces(stats: str) -> list[str]:
    """Split statistics into at least one piece."""
    return [stats[start : start + PIECE_BYTES] for start in range(0, max(1, len(stats)), PIECE_BYTES)]


def create_tree_node(index: int, stats: str) -> Iterator[pa.RecordBatch]:
    """Yield the rows of NODES that hold the pieces of `stats`."""
    for number, piece in enumerate(split_into_pieces(stats)):
        position = {"parent": index // FAN_IN, "node": index, "piece": number, "page": number // PAGE_PIECES}
        columns = {name: pa.array([value], pa.int32()) for name, value in position.items()}
        yield pa.record_batch(columns | {"size": [len(stats)], "stats": [piece]})


def collect_statistics(
    rows: DataFrame, tasks: int, compute: Callable[[Iterator[pa.RecordBatch]], str], merge: Merge
) -> list[str]:
    """Compute statistics in at most `tasks` tasks. Return them in task order, with the large ones merged at the end."""

    def compute_leaf(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        return create_tree_node(get_partition_index(), compute(batches))

    with hold_snapshot(rows.coalesce(tasks).mapInArrow(compute_leaf, NODES)) as leaves:
        is_small = F.col("size") <= get_direct_limit(F.col("node"), tasks)
        sent = leaves.where(is_small | (F.col("piece") == 0))
        pieces = sent.select("node", "piece", F.when(is_small, F.col("stats")).otherwise("").alias("stats")).collect()
        by_task = dict(_join_pieces(row.asDict() for row in pieces))
        collected = [stats for stats in by_task.values() if stats]
        if withheld := [task for task, stats in by_task.items() if not stats]:
            collected.append(merge_in_tree(leaves.where(~is_small), max(withheld) + 1, merge))
    return collected


def merge_in_tree(nodes: DataFrame | RDD[pa.RecordBatch], count: int, merge: Merge) -> str:
    """Merge rows of NODES, with indices below `count`, on the executors. Return the result."""
    merge_children = partial(_merge_children, merge)
    while count > 1:
        count = math.ceil(count / FAN_IN)
        if isinstance(nodes, DataFrame):
            nodes = nodes.repartitionById(count, "parent").mapInArrow(merge_children, NODES)
        else:
            nodes = repartition_batches(nodes, count, "parent").mapPartitions(merge_children)
    if isinstance(nodes, DataFrame):
        with hold_snapshot(nodes) as root:
            return _fetch_pages(lambda page: [row.asDict() for row in root.where(F.col("page") == page).collect()])
    pages = repartition_batches(nodes, MAX_PAGES, "page")  # later jobs reuse the shuffle files
    return _fetch_pages(lambda page: pages.context.runJob(pages, partial(_select_page, page), [page % MAX_PAGES]))


def _fetch_pages(fetch: Callable[[int], list[dict[str, Any]]]) -> str:
    rows = fetch(0)
    for page in range(1, math.ceil(rows[0]["size"] / PIECE_BYTES / PAGE_PIECES)):
        rows += fetch(page)
    ((_, stats),) = _join_pieces(rows)
    return stats


def _select_page(page: int, batches: Iterable[pa.RecordBatch]) -> Iterator[dict[str, Any]]:
    return (row for row in _iter_rows(batches) if row["page"] == page)


def _iter_rows(batches: Iterable[pa.RecordBatch]) -> Iterator[dict[str, Any]]:
    return itertools.chain.from_iterable(batch.to_pylist() for batch in batches)


def _join_pieces(rows: Iterable[dict[str, Any]]) -> Iterator[tuple[int, str]]:
    """Yield the index and the statistics of each node, in the order of the indices."""
    nodes = defaultdict[int, dict[int, str]](dict)
    for row in rows:
        nodes[row["node"]][row["piece"]] = row["stats"]
    for index in sorted(nodes):
        pieces = nodes.pop(index)
        yield index, "".join(pieces.pop(number) for number in range(len(pieces)))


def _merge_children(merge: Merge, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Merge in the order of the indices, because the values that survive pruning depend on the order."""
    children = dict(_join_pieces(_iter_rows(batches)))
    if not children:
        return
    parent = min(children) // FAN_IN
    if len(children) == 1:
        yield from create_tree_node(parent, *children.values())
    else:
        yield from create_tree_node(parent, merge(children.pop(index) for index in list(children)))
