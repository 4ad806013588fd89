"""Listing the checkpoints in a folder and reading the newest intact one."""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError, reraise_as
from sparkdl.storage.files import Files, NotARegularFileError, list_folder
from sparkdl.storage.outputs import find_complete_folder
from sparkdl.storage.records import read_checksummed_json
from sparkdl.storage.tensors import from_safetensors, verify_checksum
from sparkdl.storage.upgrade import check_format_version, upgrade
from sparkdl.train.checkpoint.incremental import apply_checkpoint_delta

log = logging.getLogger(__name__)

# only incremental checkpoints need version 2
FULL_FORMAT = 1
FORMAT_VERSION = 2
STATE = "state.json"
TENSORS = "state.safetensors"
REQUIRED_KEYS = ("run", "schedule", "strategy", "callbacks", "layout", "history")
DAMAGED = (FileNotFoundError, NotARegularFileError, KeyError, TypeError, ValueError)  # raised by corrupt checkpoints


class Checkpoint(NamedTuple):
    """A checkpoint that has been read and verified: its path, JSON state and tensors."""

    path: str
    state: dict[str, Any]
    tensors: dict[str, Array]

    @property
    def is_undescribed(self) -> bool:
        """Whether the checkpoint records neither the data nor the hyperparameters."""
        return self.dataset_metadata is None

    def get_run_metadata(self, key: str) -> Any:
        """Return the stored information about the training run under `key`, such as "data", or None."""
        return self.state.get("about", {}).get(key)

    @property
    def dataset_metadata(self) -> dict[str, Any] | None:
        """The stored description of the training data (shapes, classes and preprocessing) as a dict, or None."""
        info: dict[str, Any] | None = self.get_run_metadata("data")
        return info


def read_latest_checkpoint(files: Files, folder: str) -> Checkpoint | None:
    """Read the newest intact checkpoint in a folder, if any. Corrupt checkpoints are skipped with a warning.

    Raises:
        ModelFormatError: If a checkpoint has a newer format version.
    """
    for name in list_checkpoint_names(files, folder):
        path = posixpath.join(folder, name)
        try:
            return _read_checkpoint(files, path)
        except DAMAGED as e:
            inform(log, "checkpoint %s is damaged (%s); trying the one before it", path, e)
    return None


def read_latest_metadata(files: Files, folder: str) -> dict[str, Any]:
    """Read the description of the run in a checkpoint folder, without its tensors. Return {} if it has none."""
    for name in list_checkpoint_names(files, folder):
        with suppress(*DAMAGED):
            location = find_complete_folder(files, posixpath.join(folder, name), (STATE, TENSORS))
            state = read_checksummed_json(files, posixpath.join(location, STATE))
            return dict(upgrade("checkpoint", state)["about"])
    return {}


def list_checkpoint_names(files: Files, folder: str, *, entries: list[str] | None = None) -> list[str]:
    """List the checkpoints in a folder, newest first, including corrupt and partly replaced ones.

    Pass the folder's listing as `entries` to save a request to an object store.
    """
    entries = list_folder(files, folder) if entries is None else entries
    matches = (re.fullmatch(r"(step-\d+)|\.(step-\d+)\.(?:old|staging)-[0-9a-f]+", name) for name in entries)
    return sorted({match[1] or match[2] for match in matches if match}, key=parse_step, reverse=True)


def _read_checkpoint(files: Files, path: str) -> Checkpoint:
    location = find_complete_folder(files, path, (STATE, TENSORS))
    state = read_checksummed_json(files, posixpath.join(location, STATE))
    check_format_version(state, FORMAT_VERSION, f"Checkpoint {path}")
    if missing := [name for name in REQUIRED_KEYS if name not in state]:
        raise InvalidValueError(f"the checkpoint is corrupt: {STATE} is missing the key {missing[0]!r}")
    tensors = _read_tensors(files, location, state["tensors"])
    arrays = _merge_with_full_checkpoint(files, path, state, tensors) if "builds_on" in state else tensors
    return Checkpoint(path, upgrade("checkpoint", state), arrays)


def _merge_with_full_checkpoint(
    files: Files, path: str, state: Mapping[str, Any], increment: Mapping[str, Array]
) -> dict[str, Array]:
    """Read the full checkpoint that an incremental one depends on, apply the changes and return the tensors."""
    base = posixpath.join(posixpath.dirname(path), state["builds_on"]["name"])
    with reraise_as(InvalidValueError, f"the incremental checkpoint builds on {base}, which cannot be used", *DAMAGED):
        base_tensors = _read_tensors(files, find_complete_folder(files, base, (STATE, TENSORS)), state["builds_on"])
    return apply_checkpoint_delta(state, increment, base_tensors)


def _read_tensors(files: Files, location: str, checksum: Mapping[str, Any]) -> dict[str, Array]:
    data = files.read_bytes(posixpath.join(location, TENSORS))
    verify_checksum(data, checksum)
    return from_safetensors(data)


def parse_step(name: str) -> int:
    """Parse the step number from a checkpoint name such as "step-00000120"."""
    return int(name.removeprefix("step-"))
