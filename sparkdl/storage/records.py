"""Values as JSON text: plain, or sealed by a checksum of the text itself."""

from __future__ import annotations

import json
import math
import re
import zlib
from collections.abc import Mapping
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.storage.files import Files

__all__ = ["jsonable", "read_json", "read_sealed", "sealed", "write_json"]

MOST_BYTES = 1 << 30  # of a record: parsing a larger one could take more memory than there is
SEAL = re.compile(rb',?\s*"crc32": (\d+)\s*\}\s*\Z')


def sealed(value: Mapping[str, Any], nan: bool = False) -> bytes:
    """The record as readable JSON whose last entry is the CRC-32 of all text before it.

    Errors: ValueError for NaN and infinities, unless `nan`: Python alone reads them.
    """
    body = json.dumps(value, indent=1, allow_nan=nan).encode().removesuffix(b"}").removesuffix(b"\n")
    return body + b'%s\n "crc32": %d\n}' % (b"," if value else b"", zlib.crc32(body))


def read_sealed(files: Files, path: str) -> dict[str, Any]:
    """The record in a file of `sealed`, without the checksum; one that has none, as earlier versions wrote it, passes.

    Errors: FileNotFoundError, NoFileError; ValueError for what is damaged, too large or no record.
    """
    if (size := files.size(path)) > MOST_BYTES:
        raise InvalidValueError(f"{path} is no record of this package: it has {size:,} bytes")
    data = files.read_bytes(path)
    seal = SEAL.search(data, max(0, len(data) - 64))
    if seal is not None and (found := zlib.crc32(data[: seal.start()])) != int(seal[1]):
        raise InvalidValueError(
            f"{path} is damaged, or was changed by hand: its text has the checksum {found}, not {int(seal[1])}. "
            'If it was you, take the entry "crc32" out'
        )
    try:
        value = json.loads(data)
    except RecursionError as e:
        raise InvalidValueError(f"{path} is nested too deeply") from e
    if not isinstance(value, dict):
        raise InvalidValueError(f"{path} must hold a JSON object; it holds a {type(value).__name__}")
    value.pop("crc32", None)
    return value


def read_json(files: Files, path: str) -> Any:
    """The value in a JSON file; ValueError where it is not JSON."""
    return json.loads(files.read_bytes(path))


def write_json(files: Files, path: str, value: Any) -> None:
    """Write a value as readable JSON, see `jsonable`."""
    files.write_bytes(path, (json.dumps(jsonable(value), indent=2, allow_nan=False) + "\n").encode())


def jsonable(value: Any) -> Any:
    """The value with NaN and infinities, which JSON lacks, as the strings "nan", "inf" and "-inf"."""
    if isinstance(value, Mapping):
        return {k: jsonable(v) for k, v in value.items()}
    if isinstance(value, list | tuple):
        return [jsonable(v) for v in value]
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value
