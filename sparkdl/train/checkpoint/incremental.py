"""Checkpoints that hold what has changed since the last whole one."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.train.sparse.dirty_rows import ROWS, TableRows

__all__ = ["Increment", "LastWhole", "digests", "with_base"]


class Increment(NamedTuple):
    """The arrays of a state that an earlier whole one lacks, and what `with_base` must know to bring both together."""

    arrays: Mapping[str, Array]
    builds_on: Mapping[str, Any]


@dataclass
class LastWhole:
    """The last whole checkpoint that this process has written.

    Others build on it until they have as many bytes as it has, all together. Since each has more than the one before,
    that is when a further whole one costs less than to go on: where each has a share f more of the rows, after
    sqrt(2 / f) of them. seal: of its arrays. known: `digests` of these.
    """

    name: str
    seal: Mapping[str, int]
    known: Mapping[str, str]
    _written: int = field(default=0, init=False)

    def increment(self, arrays: Mapping[str, Array], rows: TableRows) -> Increment | None:
        """What has changed since in the arrays of a state, in large tables these rows; None where all costs less."""
        remembered = digests(arrays)
        same = [name for name, digest in remembered.items() if self.known.get(name) == digest]
        own = rows.take({name: a for name, a in arrays.items() if name not in remembered}) | {ROWS: rows.rows}
        own |= {name: arrays[name] for name in remembered if name not in same}
        size = sum(a.nbytes for a in own.values())
        if self._written + size > self.seal["size"]:
            return None
        self._written += size
        return Increment(own, {"name": self.name, **self.seal, "tables": dict(rows.firsts), "same": same})


def with_base(state: Mapping[str, Any], own: Mapping[str, Array], whole: Mapping[str, Array]) -> dict[str, Array]:
    """The whole arrays of a state, given its own and those of the checkpoint that it builds on, which are used up.

    Errors: KeyError and ValueError where they do not fit.
    """
    builds_on = state["builds_on"]
    rows = TableRows(state["layout"], builds_on["tables"], own[ROWS])
    return {name: whole[name] for name in builds_on["same"]} | rows.put(own, whole)


def digests(arrays: Mapping[str, Array]) -> dict[str, str]:
    """Of what callbacks remember, such as the best weights, which change once in an epoch at most."""
    return {name: _digest(a) for name, a in arrays.items() if name.startswith("callbacks/")}


def _digest(array: Array) -> str:
    found = hashlib.blake2b(f"{array.dtype}{array.shape}".encode())
    found.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    return found.hexdigest()
