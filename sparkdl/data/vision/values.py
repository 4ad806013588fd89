"""The forms in which a column holds images: file contents, paths, and the structs of Hugging Face and Spark."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import pyarrow as pa
from pyarrow import fs

from sparkdl._base.credentials import redact
from sparkdl.data.io.arrow import is_binary_type, is_text
from sparkdl.errors import InvalidValueError, SparkdlError
from sparkdl.storage.filesystems import arrow_filesystem

NAME_CHARS = 64
IMAGE_NAME = re.compile(r"(?is).*\.(jpe?g|jfif|a?png|gif|bmp|tiff?|webp|avif|hei[cf]|jp2|p[bgnp]m)")
# The first bytes of PNG, JPEG, GIF, TIFF, BMP, WebP, AVIF, HEIF, JPEG 2000 and Netpbm files.
IMAGE_SIGNATURE = re.compile(
    rb"(?s)\x89PNG\r\n|\xff\xd8\xff|GIF8[79]a|II[*+]\0|MM\0[*+]|BM.{4}\0{4}|RIFF.{4}WEBP|.{4}ftyp(avi[fs]|hei|mif1)"
    rb"|\0{3}\x0cjP|P[1-6]\s+[#\d]"
)


def is_file_struct_type(kind: pa.DataType) -> bool:
    """Return whether a type is the struct {bytes, path} in which Hugging Face datasets store files."""
    return bool(pa.types.is_struct(kind)) and {field.name for field in kind} == {"bytes", "path"}


def holds_image_files(kind: pa.DataType) -> bool:
    """Return whether a column of this type can hold the contents or the paths of image files."""
    return is_binary_type(kind) or is_text(kind) or is_file_struct_type(kind)


def load_image_value(value: bytes | str | Mapping[str, Any] | None) -> Any:
    """Return the content of the file that a value holds or names, or Spark's struct as it is. None if it is empty.

    Raises:
        ValueError: If a path does not lead to an image file.
    """
    return _read_image_file(_unwrap(value)) if is_image_path(value) else _unwrap(value) or None


def is_image_path(value: object) -> bool:
    """Return whether `load_image_value` would open a file for this value."""
    return isinstance(inner := _unwrap(value), str) and bool(inner)


def describe_image_value(value: bytes | str | Mapping[str, Any]) -> str:
    """Name an image in a message. Of a long path, only the end is kept."""
    if isinstance(value, bytes):
        return f"{len(value)} bytes"
    name = str(redact(value if isinstance(value, str) else value.get("origin") or value.get("path") or "an image"))
    return name if len(name) <= NAME_CHARS else f"...{name[3 - NAME_CHARS :]}"


def _unwrap(value: Any) -> Any:
    return value["bytes"] or value["path"] if isinstance(value, Mapping) and "bytes" in value else value


def _read_image_file(path: str) -> bytes:
    """Read a file, unless it is no image: a path in the data must not bring other content into a message."""
    if re.match(r"(?i)https?:", path):
        raise InvalidValueError("web addresses are not fetched. Download the images first")
    folder, slash, name = path.rpartition("/")
    try:
        filesystem, root = _open_store(folder) if "://" in folder else arrow_filesystem(folder + slash or ".")
        location = f"{root.rstrip('/')}/{name}"
        if not filesystem.get_file_info(location).is_file:
            raise InvalidValueError("no such file. Check the path, and that every worker can read it")
        with filesystem.open_input_file(location) as file:
            if not IMAGE_SIGNATURE.match(file.read(16)):
                raise InvalidValueError("not an image file; expected PNG, JPEG or similar")
            file.seek(0)
            return bytes(file.read())
    except MemoryError:  # Arrow's is also an ArrowException
        raise
    except (OSError, pa.ArrowException, SparkdlError) as e:
        raise InvalidValueError(str(redact(str(e)))) from e


@lru_cache(maxsize=64)
def _open_store(folder: str) -> tuple[fs.FileSystem, str]:
    return arrow_filesystem(folder)
