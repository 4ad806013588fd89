"""The nested dicts that hold a layer's parameters, and their traversal."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

Path = tuple[str, ...]


class ParamTree(dict[str, Any]):
    """A nested dict of a layer's parameters that also records which parameters are frozen and which are buffers."""

    constants: frozenset[str] = frozenset()
    buffers: frozenset[str] = frozenset()
    _memo: dict[object, Any] | None = None  # see `StepPlan`

    def set_by_path(self, name: str, value: Any) -> ParamTree:
        """Store a parameter under a path such as "dense_0/W", and return the innermost dict on that path."""
        *path, leaf = name.split("/")
        node = self
        for part in path:
            node = node.setdefault(part, ParamTree())
        node[leaf] = value
        return node


def _is_nested(value: Any) -> bool:
    return type(value) is not np.ndarray and isinstance(value, Mapping)  # the first test avoids a slow ABC check


def iter_parameters(p: Mapping[str, Any], path: Path = ()) -> Iterator[tuple[Path, Any, Mapping[str, Any]]]:
    """Yield the path and the value of each parameter, and the innermost dict that holds the parameter."""
    for name, value in p.items():
        if _is_nested(value):
            yield from iter_parameters(value, (*path, name))
        else:
            yield (*path, name), value, p


def map_parameters(p: Mapping[str, Any], values: Iterator[Any]) -> ParamTree:
    """Copy nested parameters, with `values` in the order of `iter_parameters`."""
    tree = ParamTree({k: map_parameters(v, values) if _is_nested(v) else next(values) for k, v in p.items()})
    if isinstance(p, ParamTree):
        tree.constants = p.constants
        tree.buffers = p.buffers
    return tree


def is_buffer(path: Path, parent: Mapping[str, Any]) -> bool:
    """Return whether a parameter from `iter_parameters` is a buffer that is not frozen."""
    return isinstance(parent, ParamTree) and path[-1] in parent.buffers
