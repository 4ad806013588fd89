"""The frozen weights of an imported network, stored once beside its checkpoints.

Checkpoints omit frozen weights. A seed reproduces those of sparkdl's layers, but not those of a user's module.
"""

from __future__ import annotations

import posixpath
from dataclasses import replace

from sparkdl.backends import Backend
from sparkdl.errors import ModelFormatError
from sparkdl.nn import Model
from sparkdl.nn.layout import FrozenParameters
from sparkdl.storage.tensors import compute_checksum, from_safetensors, to_safetensors, verify_checksum
from sparkdl.train.checkpoint.reader import Checkpoint

KEY = "frozen"  # in the metadata of a run


def save_frozen_weights(model: Model, backend: Backend, folder: str) -> dict[str, dict[str, int]]:
    """Write a model's frozen weights unless they are there already. Return the run metadata that identifies them."""
    if not model.constants:
        return {}
    data = to_safetensors(dict(model.constants))
    checksum = compute_checksum(data)
    files = backend.files(folder)
    path = _locate(folder, checksum)
    if not files.exists(path) or files.size(path) != len(data):
        files.write_bytes(path, data)
    return {KEY: checksum}


def restore_frozen_weights(model: Model, backend: Backend, checkpoint: Checkpoint) -> Model:
    """Return the model with the frozen weights of a checkpoint's run. Raise ModelFormatError if they are lost."""
    checksum = checkpoint.get_run_metadata(KEY)
    if not model.constants or checksum in (None, compute_checksum(to_safetensors(dict(model.constants)))):
        return model
    path = _locate(posixpath.dirname(checkpoint.path), checksum)
    try:
        data = backend.files(path).read_bytes(path)
        verify_checksum(data, checksum)
    except (OSError, ValueError) as e:
        raise ModelFormatError(
            f"The frozen weights of {checkpoint.path} differ from the module's, and {path} cannot be read: {e}. Copy "
            "the whole checkpoint folder, or pass a module with the original weights."
        ) from e
    stored = from_safetensors(data)
    constants = {name: stored.get(name, own).astype(own.dtype, copy=False) for name, own in model.constants.items()}
    return replace(model, constants=FrozenParameters(constants))


def _locate(folder: str, checksum: dict[str, int]) -> str:
    return posixpath.join(folder, f"frozen-{checksum['crc32']:08x}.safetensors")
