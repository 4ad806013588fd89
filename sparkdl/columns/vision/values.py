"""The forms in which a column holds images or audio: file contents, paths, and Hugging Face's and Spark's structs."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, BinaryIO
from urllib.parse import unquote

import pyarrow as pa
from pyarrow import fs

from sparkdl._base.audio import AUDIO_NAME
from sparkdl._base.credentials import redact
from sparkdl.errors import InvalidValueError, MissingDependencyError, SparkdlError
from sparkdl.read.io.arrow import is_binary_type, is_text
from sparkdl.storage.filesystems import arrow_filesystem

NAME_CHARS = 64
IMAGE_NAME = re.compile(r"(?is).*\.(jpe?g|jfif|a?png|gif|bmp|tiff?|webp|avif|hei[cf]|jp2|p[bgnp]m)")
MEDIA_NAME = re.compile(f"(?is)({'|'.join(each.pattern.removeprefix('(?is)') for each in (IMAGE_NAME, AUDIO_NAME))})")
BUFFER_BYTES = 1 << 20  # so that a decoder's small reads do not each become a request to a store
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
    if not is_image_path(value):
        return unwrap_file(value) or None
    with open_named_file(
        unwrap_file(value), IMAGE_SIGNATURE, "not an image file; expected PNG, JPEG or similar"
    ) as file:
        return file.read()


def is_image_path(value: object) -> bool:
    """Return whether `load_image_value` would open a file for this value."""
    return isinstance(inner := unwrap_file(value), str) and bool(inner)


def describe_image_value(value: bytes | str | Mapping[str, Any]) -> str:
    """Name an image or a recording in a message. Of a long path, only the end is kept."""
    if isinstance(value, bytes):
        return f"{len(value)} bytes"
    name = str(redact(value if isinstance(value, str) else value.get("origin") or value.get("path") or "the value"))
    return name if len(name) <= NAME_CHARS else f"...{name[3 - NAME_CHARS :]}"


def unwrap_file(value: Any) -> Any:
    """Return the bytes of a {bytes, path} struct, or its path if it has no bytes. Return other values unchanged."""
    return value["bytes"] or value["path"] if isinstance(value, Mapping) and "bytes" in value else value


@contextmanager
def open_named_file(path: str, signature: re.Pattern[bytes], refusal: str) -> Iterator[BinaryIO]:
    """Open a file for reading, if its first bytes match `signature`.

    Otherwise raise ValueError with the message `refusal`, so that no error message quotes an unrelated file's content.
    """
    if re.match(r"(?i)https?:", path):
        raise InvalidValueError("web addresses are not fetched. Download the files first")
    try:
        filesystem, location = _locate_file(path)
        with io.BufferedReader(filesystem.open_input_file(location), BUFFER_BYTES) as file:
            if not signature.match(file.read(16)):
                raise InvalidValueError(refusal)
            file.seek(0)
            yield file
    except MemoryError, MissingDependencyError:  # Arrow's MemoryError is also an ArrowException
        raise
    except (OSError, pa.ArrowException, SparkdlError) as e:
        raise InvalidValueError(str(redact(str(e)))) from e


def _locate_file(path: str) -> tuple[fs.FileSystem, str]:
    """Find a file. Its URL may be literal, as from Spark's `binaryFile`, or percent-encoded, as from `_metadata`."""
    for spelled in dict.fromkeys([path, unquote(path)] if ":/" in path else [path]):
        folder, slash, name = spelled.rpartition("/")
        filesystem, root = _open_store(folder) if "://" in folder else arrow_filesystem(folder + slash or ".")
        location = f"{root.rstrip('/')}/{name}"
        if filesystem.get_file_info(location).is_file:
            return filesystem, location
    raise InvalidValueError("no such file. Check the path, and that every worker can read it")


@lru_cache(maxsize=64)
def _open_store(folder: str) -> tuple[fs.FileSystem, str]:
    return arrow_filesystem(folder)
