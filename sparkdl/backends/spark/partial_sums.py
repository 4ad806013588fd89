"""Tree aggregation in which some tasks run away from their shards.

Such a task leaves a gap instead of failing the job. Sums that depend on a gap are deferred until later jobs have filled
it, so no finished work is lost and the order of the additions stays the same.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import reduce
from typing import Any, NamedTuple

from sparkdl.core.tree_aggregate import compute_fan_in
from sparkdl.data import ShardHandle
from sparkdl.data.shards.shard import ShardMissing
from sparkdl.data.spark.handles import exclude_modules_from_gc

Plus = Callable[[Any, Any], Any]


class Gap(NamedTuple):
    """The result of a task that could not read its shard, with the reason."""

    part: int
    reason: str


class DeferredSum(list[Any]):
    """Terms to add from left to right. Each is a value, a gap or another deferred sum."""


def compute_or_skip(fn: Callable[[ShardHandle], Any], shard: ShardHandle) -> Any:
    """Return the result of `fn` for a shard, or a gap."""
    try:
        return fn(shard)
    except ShardMissing as error:
        return Gap(shard.part, str(error))
    finally:
        exclude_modules_from_gc()


def compute_selected(fn: Callable[[ShardHandle], Any], parts: Collection[int], shard: ShardHandle) -> dict[int, Any]:
    """Return the result or the gap by shard index, if the shard is one of `parts`."""
    return {shard.part: compute_or_skip(fn, shard)} if shard.part in parts else {}


def add_or_defer(plus: Plus, a: Any, b: Any) -> Any:
    """Add two results, unless one of them has a gap."""
    if isinstance(a, DeferredSum):
        return DeferredSum([*a, b])
    return DeferredSum([a, b]) if isinstance(a, Gap) or isinstance(b, Gap | DeferredSum) else plus(a, b)


def find_gaps(total: Any) -> Iterator[Gap]:
    """Yield the gaps of a result."""
    if isinstance(total, Gap):
        yield total
    elif isinstance(total, DeferredSum):
        for term in total:
            yield from find_gaps(term)


def fill_gaps(total: Any, values: Mapping[int, Any], plus: Plus) -> Any:
    """Replace gaps with the values of their shards, and make the additions that have become possible."""
    if isinstance(total, DeferredSum):
        return reduce(lambda a, b: add_or_defer(plus, a, b), (fill_gaps(term, values, plus) for term in total))
    return values.get(total.part, total) if isinstance(total, Gap) else total


def plan_empty_tree(count: int, depth: int) -> DeferredSum:
    """Return the sum over `count` shards with a gap for each."""
    fan_in = compute_fan_in(count, depth)
    terms: list[Any] = [Gap(part, f"shard {part}") for part in range(count)]
    while len(terms) > fan_in:
        terms = [DeferredSum(terms[start : start + fan_in]) for start in range(0, len(terms), fan_in)]
    return DeferredSum(terms)
