"""Serialization of named arrays in the safetensors format, and checksums that detect corruption."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load, save

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError


def to_safetensors(tensors: Mapping[str, Array], *, metadata: dict[str, str] | None = None) -> bytes:
    """Serialize named arrays and optional string metadata in the safetensors format."""
    data: bytes = save({name: np.asarray(t, order="C") for name, t in tensors.items()}, metadata)
    return data


def from_safetensors(data: bytes) -> dict[str, Array]:
    """Deserialize safetensors bytes into new arrays, in arbitrary order. Raise ValueError if they are invalid."""
    try:
        tensors: dict[str, Array] = load(data)
    except SafetensorError as e:
        raise InvalidValueError(f"the file's content is not the safetensors format ({e})") from e
    return tensors


def read_metadata(data: bytes) -> dict[str, str]:
    """Return the string metadata from the header of valid safetensors bytes."""
    header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
    return dict(header.get("__metadata__") or {})


def compute_checksum(data: bytes) -> dict[str, int]:
    """Return the size and CRC-32 checksum of `data`."""
    return {"size": len(data), "crc32": zlib.crc32(data)}


def verify_checksum(data: bytes, expected: Mapping[str, Any], name: str = "weights") -> None:
    """Raise ValueError if the size or checksum of `data` differs from `expected`."""
    for size_or_crc, value in compute_checksum(data).items():
        if value != expected[size_or_crc]:
            raise InvalidValueError(
                f"the {name} are damaged: their {size_or_crc} is {value}, not {expected[size_or_crc]} as recorded "
                "when the file was saved"
            )


def select_and_strip_prefix(prefix: str, tensors: Mapping[str, Array]) -> dict[str, Array]:
    """Select the arrays whose names start with `prefix`, and strip the prefix from their names."""
    return {name.removeprefix(prefix): t for name, t in tensors.items() if name.startswith(prefix)}
