"""Tree aggregation: the driver keeps the weights, and each step is one Spark job.

    w <- w - lr opt( sum_i g_i / sum_i n_i )     g_i: partition i's gradient, summed over its n_i rows of the minibatch

A tree of tasks adds the gradients, so that the driver receives only a few vectors. The tasks need not run at the same
time or connect to each other, and Spark repeats a failed one. In return, every step waits for Spark's scheduler.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial, reduce
from operator import itemgetter
from typing import Any

from sparkdl._base.typing import Array
from sparkdl.core.interfaces import Broadcast, Gradient, Stats, TreeSum, Update


def step(
    params: Array, broadcast: Broadcast, gradient_of: Callable[..., Gradient], tree: TreeSum, update: Update[Stats]
) -> Stats:
    """Train on one minibatch, on the driver.

    `gradient_of(weights, partition)` runs on the executors. `tree(f)` calls `tree_sum` on `rdd.map(f)`.
    Spark Connect, which has no RDDs, builds the same tree from DataFrames, and local workers need no tree.
    """
    with broadcast(params) as weights:
        total = tree(partial(gradient_of, weights))
    return update(total)


def tree_sum[T](values: Any, plus: Callable[[T, T], T], depth: int) -> T:
    """Sum an RDD with one value per partition, through at most depth - 1 shuffles and then the driver.

    Each node of the tree adds its children in partition order. `RDD.treeAggregate` adds values in their order of
    arrival, and therefore rounds differently in each run.
    """
    count = values.getNumPartitions()
    fan_in = compute_fan_in(count, depth)
    nodes = values.mapPartitionsWithIndex(_key_by_partition_index)
    while count > fan_in:
        count = math.ceil(count / fan_in)
        children = nodes.map(partial(_key_by_parent, fan_in)).partitionBy(count, int)
        nodes = children.mapPartitionsWithIndex(partial(_sum_children, plus))
    top: list[tuple[int, T]] = nodes.collect()
    return _sum_in_order(plus, top)


def compute_fan_in(count: int, depth: int) -> int:
    """Return how many children each node adds in a tree of `depth` levels over `count` partitions."""
    return max(2, math.ceil(math.pow(count, 1 / depth)))


def _key_by_partition_index[T](index: int, values: Iterable[T]) -> Iterator[tuple[int, T]]:
    return ((index, value) for value in values)


def _key_by_parent[T](fan_in: int, node: tuple[int, T]) -> tuple[int, tuple[int, T]]:
    return node[0] // fan_in, node


def _sum_children[T](plus: Callable[[T, T], T], parent: int, children: Iterable[Any]) -> Iterator[tuple[int, T]]:
    yield parent, _sum_in_order(plus, (node for _, node in children))


def _sum_in_order[T](plus: Callable[[T, T], T], nodes: Iterable[tuple[int, T]]) -> T:
    return reduce(plus, (value for _, value in sorted(nodes, key=itemgetter(0))))
