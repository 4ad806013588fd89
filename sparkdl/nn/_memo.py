"""Values that layers derive from the structure of their parameters, and that a `StepPlan` keeps between steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any


def memoize[T](tree: Mapping[str, Any], key: object, build: Callable[[Any], T]) -> T:
    """Return `build(tree)`, computed once if the parameters or gradients `tree` belong to a replayed plan.

    The result may depend on the identity, shape and address of the tree's arrays, but not on their values.
    """
    memo: dict[object, T] | None = getattr(tree, "_memo", None)
    if memo is None:
        return build(tree)
    if key not in memo:
        memo[key] = build(tree)
    return memo[key]
