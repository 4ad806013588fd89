"""Version check shared by all stored formats. The formats are listed in docs/upgrading.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sparkdl.errors import ModelFormatError, SparkdlError


def check_format_version(
    record: Mapping[str, Any],
    newest: int,
    source: str,
    *,
    key: str = "format_version",
    error: type[SparkdlError] = ModelFormatError,
) -> int:
    """Check that this release of sparkdl supports the format version of a saved file, such as a checkpoint.

    Args:
        record: Parsed JSON object or safetensors metadata. A record without `key` has version 1.
        newest: Highest version that the caller can read.
        source: Path or description of the record, for the error message.
        key: Key under which the version is stored.
        error: Exception type to raise.

    Returns:
        The record's format version.

    Raises:
        ModelFormatError: If the version is not a positive integer or is higher than `newest`.
    """
    version = record.get(key, 1)
    if isinstance(version, str) and version.isdecimal():  # safetensors metadata holds only strings
        version = int(version)
    if type(version) is not int or version < 1:
        raise error(f"{source} is corrupt: {key} must be a positive integer; got {version!r}.")
    if version > newest:
        raise error(
            f"{source} has format version {version}, but this release of sparkdl reads only versions up to {newest}. "
            "Upgrade sparkdl."
        )
    return version
