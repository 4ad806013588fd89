"""Incremental checkpoints, which store only the changes since the last full checkpoint."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.train.sparse.dirty_rows import ROWS, EmbeddingRowSelection


class CheckpointDelta(NamedTuple):
    """The arrays that changed since a full checkpoint, and a reference to that checkpoint (`builds_on`)."""

    arrays: Mapping[str, Array]
    builds_on: Mapping[str, Any]


@dataclass
class LastFullCheckpoint:
    """The last full checkpoint written by this process, which serves as the base of incremental ones.

    An incremental checkpoint stores all embedding rows changed since the full one, so each is larger than the last.
    Once their total size would exceed the full checkpoint's, a new full one is written. If a further fraction f of the
    rows changes between checkpoints, that happens after sqrt(2 / f) incremental ones.

    Attributes:
        name: Name of the checkpoint's folder.
        seal: Size and checksum of its tensor file.
        known: Hashes of its callback arrays.
    """

    name: str
    seal: Mapping[str, int]
    known: Mapping[str, str]
    _written: int = field(default=0, init=False)

    def build_delta(self, arrays: Mapping[str, Array], rows: EmbeddingRowSelection) -> CheckpointDelta | None:
        """Build an incremental checkpoint of the changed embedding rows. Return None if a full one is due."""
        hashes = hash_callback_arrays(arrays)
        unchanged = [name for name, digest in hashes.items() if self.known.get(name) == digest]
        changed = rows.extract_selected_rows({name: a for name, a in arrays.items() if name not in hashes})
        changed[ROWS] = rows.rows
        changed |= {name: arrays[name] for name in hashes if name not in unchanged}
        size = sum(a.nbytes for a in changed.values())
        if self._written + size > self.seal["size"]:
            return None
        self._written += size
        base = {"name": self.name, **self.seal, "tables": dict(rows.firsts), "same": unchanged}
        return CheckpointDelta(changed, base)


def apply_checkpoint_delta(
    state: Mapping[str, Any], increment: Mapping[str, Array], base: Mapping[str, Array]
) -> dict[str, Array]:
    """Apply an incremental checkpoint to the arrays of the full checkpoint `base` in place, and return all arrays.

    Raises:
        KeyError, ValueError: If the increment does not match the base.
    """
    builds_on = state["builds_on"]
    rows = EmbeddingRowSelection(state["layout"], builds_on["tables"], increment[ROWS])
    return {name: base[name] for name in builds_on["same"]} | rows.merge_into_full_state(increment, base)


def hash_callback_arrays(arrays: Mapping[str, Array]) -> dict[str, str]:
    """Hash the arrays of callback state, such as the best weights, which change at most once per epoch."""
    return {name: _hash_array(a) for name, a in arrays.items() if name.startswith("callbacks/")}


def _hash_array(array: Array) -> str:
    hasher = hashlib.blake2b(f"{array.dtype}{array.shape}".encode())
    hasher.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    return hasher.hexdigest()
