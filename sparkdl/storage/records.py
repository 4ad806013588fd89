"""JSON files, optionally with an embedded checksum."""

from __future__ import annotations

import json
import math
import re
import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.storage.files import Files
from sparkdl.storage.object_store import ObjectStoreFiles

MOST_BYTES = 1 << 30  # parsing a larger JSON file could exhaust memory
SEAL = re.compile(rb',?\s*"crc32": (\d+)\s*\}\s*\Z')


def encode_checksummed_json(value: Mapping[str, Any], allow_nan: bool = False) -> bytes:
    """Serialize a mapping as indented JSON whose last entry is the CRC-32 of the preceding text.

    Raises:
        ValueError: If a value is NaN or infinite and `allow_nan` is false. Standard JSON has no such values.
    """
    body = json.dumps(value, indent=1, allow_nan=allow_nan).encode().removesuffix(b"}").removesuffix(b"\n")
    return body + b'%s\n "crc32": %d\n}' % (b"," if value else b"", zlib.crc32(body))


def read_checksummed_json(files: Files, path: str) -> dict[str, Any]:
    """Read a JSON object and verify its embedded checksum. Files without a checksum are accepted.

    Raises:
        OSError: If the file is missing or is not a regular file.
        ValueError: If the file is corrupt, too large or not a JSON object.
    """
    if isinstance(files, ObjectStoreFiles):
        data = files.read_bytes(path, MOST_BYTES)  # checks the size without a second request
    elif (size := files.size(path)) > MOST_BYTES:
        raise InvalidValueError(f"{path} is too large: {size:,} bytes, and the limit is {MOST_BYTES:,}")
    else:
        data = files.read_bytes(path)
    checksum_entry = SEAL.search(data, max(0, len(data) - 64))
    if checksum_entry is not None and (checksum := zlib.crc32(data[: checksum_entry.start()])) != int(
        checksum_entry[1]
    ):
        raise InvalidValueError(
            f"{path} is damaged, or was changed by hand: its checksum is {checksum}, not {int(checksum_entry[1])}. "
            'If you edited it on purpose, remove the "crc32" entry'
        )
    try:
        value = json.loads(data)
    except RecursionError as e:
        raise InvalidValueError(f"{path} is nested too deeply to be parsed as JSON") from e
    if not isinstance(value, dict):
        raise InvalidValueError(f"{path} must hold a JSON object; it holds a {type(value).__name__}")
    value.pop("crc32", None)
    return value


def encode_json(value: Any) -> bytes:
    """Serialize a value as indented JSON, with NaN and infinities as strings."""
    return (json.dumps(stringify_non_finite(value), indent=2, allow_nan=False) + "\n").encode()


def has_json_keys(content: bytes, *keys: str) -> bool:
    """Return whether a file is a JSON object with these keys. Checksummed files are internal state, and never match."""
    value = _parse_object(content)
    return value.keys() >= set(keys) and "crc32" not in value


def is_metrics_file(content: bytes) -> bool:
    """Return whether a file holds the metrics of `sparkdl train` or `sparkdl evaluate`."""
    value = _parse_object(content)
    has_metrics = any(key == "loss" or key.startswith(("train.", "baseline_")) for key in value)
    # Other programs use such names too, so the layout must also match.
    return has_metrics and encode_json(value) == content


def _parse_object(content: bytes) -> dict[str, Any]:
    with suppress(ValueError, RecursionError):
        if isinstance(value := json.loads(content), dict):
            return value
    return {}


def stringify_non_finite(value: Any) -> Any:
    """Recursively replace NaN and infinities, which JSON lacks, with the strings "nan", "inf" and "-inf"."""
    if isinstance(value, Mapping):
        return {k: stringify_non_finite(v) for k, v in value.items()}
    if isinstance(value, list | tuple):
        return [stringify_non_finite(v) for v in value]
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value
