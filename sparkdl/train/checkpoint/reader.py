"""Reading checkpoints: which there are in a folder, and the newest that is intact."""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import sparkdl
from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError, ModelFormatError
from sparkdl.storage.files import Files, NoFileError
from sparkdl.storage.folders import published
from sparkdl.storage.records import read_sealed
from sparkdl.storage.tensors import check_seal, unpack
from sparkdl.train.checkpoint.incremental import with_base

__all__ = [
    "DAMAGED",
    "FORMAT_VERSION",
    "STATE",
    "TENSORS",
    "WHOLE_FORMAT",
    "Checkpoint",
    "checkpoint_names",
    "newest_checkpoint",
    "step_of",
]

log = logging.getLogger(__name__)

WHOLE_FORMAT, FORMAT_VERSION = 1, 2  # the newer one is that of checkpoints that build on another
STATE, TENSORS = "state.json", "state.safetensors"
PARTS = ("run", "schedule", "strategy", "callbacks", "layout", "history")  # of the state, without which none goes on
DAMAGED = (FileNotFoundError, NoFileError, KeyError, TypeError, ValueError)  # what reading a broken one may raise


class Checkpoint(NamedTuple):
    """One that was found intact."""

    path: str
    state: dict[str, Any]
    tensors: dict[str, Array]

    def about(self, part: str) -> Any:
        """What its writer was told to note (`Checkpoints.about`); None where it was told nothing of the kind."""
        return self.state.get("about", {}).get(part)

    @property
    def data(self) -> dict[str, Any] | None:
        """The description of the data, as `SavedWeights` have it."""
        found: dict[str, Any] | None = self.about("data")
        return found


def newest_checkpoint(files: Files, folder: str) -> Checkpoint | None:
    """The newest intact checkpoint in the folder; damaged ones are passed over with a warning in the log.

    Errors: ModelFormatError for one that a newer version wrote.
    """
    for name in checkpoint_names(files, folder):
        path = posixpath.join(folder, name)
        try:
            return _read(files, path)
        except DAMAGED as e:
            log.warning("checkpoint %s is damaged (%s); trying the one before it", path, e)
    return None


def checkpoint_names(files: Files, folder: str) -> list[str]:
    """Names of all checkpoints in the folder, intact or not, the newest first; of one half replaced, too."""
    found = files.listdir(folder) if files.exists(folder) else []
    matches = (re.fullmatch(r"(step-\d+)|\.(step-\d+)\.old-[0-9a-f]+", name) for name in found)
    return sorted({match[1] or match[2] for match in matches if match}, key=step_of, reverse=True)


def _read(files: Files, path: str) -> Checkpoint:
    place = published(files, path, (STATE, TENSORS))
    state = read_sealed(files, posixpath.join(place, STATE))
    if state["format_version"] > FORMAT_VERSION:
        raise ModelFormatError(
            f"Checkpoint {path} has format version {state['format_version']}, written by sparkdl "
            f"{state['versions']['sparkdl']}; this is sparkdl {sparkdl.__version__}, which reads versions up to "
            f"{FORMAT_VERSION}. Upgrade sparkdl, or start in another folder."
        )
    if missing := [name for name in PARTS if name not in state]:
        raise InvalidValueError(f"its state has no {missing[0]}")
    tensors = _tensors(files, place, state["tensors"])
    return Checkpoint(path, state, _joined(files, path, state, tensors) if "builds_on" in state else tensors)


def _joined(files: Files, path: str, state: Mapping[str, Any], own: Mapping[str, Array]) -> dict[str, Array]:
    """The whole arrays of a checkpoint that has what changed since another one."""
    base = posixpath.join(posixpath.dirname(path), state["builds_on"]["name"])
    try:
        whole = _tensors(files, published(files, base, (STATE, TENSORS)), state["builds_on"])
    except DAMAGED as e:
        raise InvalidValueError(f"it builds on {base}, which cannot be used: {e}") from e
    return with_base(state, own, whole)


def _tensors(files: Files, place: str, seal: Mapping[str, Any]) -> dict[str, Array]:
    data = files.read_bytes(posixpath.join(place, TENSORS))
    check_seal(data, seal)
    return unpack(data)


def step_of(name: str) -> int:
    """The step after which a checkpoint of this name was written."""
    return int(name.removeprefix("step-"))
