"""Access to the data inside a compressed file or a zip archive."""

from __future__ import annotations

import io
import lzma
import posixpath
import re
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import pyarrow as pa

from sparkdl.errors import DataError
from sparkdl.read.io._signatures import HEAD_BYTES, recognize_format
from sparkdl.read.io.options import NEVER_DATA
from sparkdl.storage.markers import SYSTEM_FOLDER

UNPACKING_ERRORS = (EOFError, lzma.LZMAError, zipfile.BadZipFile, zlib.error)
# Extension -> the formats that Spark neither reads nor decompresses.
NOT_ON_SPARK = {
    **dict.fromkeys(("xlsx", "xlsm", "xlsb", "xls", "ods"), "excel"),
    **dict.fromkeys(("feather", "arrow", "ipc"), "feather"),
    "zip": "zip",
    "xz": "xz",
}
SKIPPED_MEMBERS = rf"\..*|_SUCCESS|_(common_)?metadata|_(started|committed)_\d+|{NEVER_DATA}"
WORKBOOK_MEMBERS = ("xl/workbook.xml", "xl/workbook.bin", "content.xml")


class Content(NamedTuple):
    """The unpacked bytes of a file.

    Attributes:
        stream: The bytes, from the start. It is seekable if the file is not packed.
        head: The first bytes.
        format: The format that the bytes show, or None for text and unknown formats.
        packing: "zip" or the compression codec, or None.
        name: The name of the data inside the packing, whose extension may give its format.
    """

    stream: Any
    head: bytes
    format: str | None
    packing: str | None
    name: str


@contextmanager
def unpack(file: Any, name: str) -> Iterator[Content]:
    """Open the data in a seekable file, whose first bytes tell whether and how it is packed."""
    head = file.read(HEAD_BYTES)
    file.seek(0)
    outer = recognize_format(head, name)
    inner_name = re.sub(r"(?i)\.(gz|gzip|bz2|zst|xz)$", "", name)
    with ExitStack() as stack:
        stream: Any = None
        if outer == "zip":
            archive = stack.enter_context(zipfile.ZipFile(file))
            if _is_workbook(archive):
                outer = "excel"
                file.seek(0)
            else:
                inner_name = _find_only_member(archive, name)
                stream = _open_member(archive, inner_name, name)
        elif outer == "xz":
            stream = stack.enter_context(lzma.open(file))
        elif outer in ("gzip", "bz2", "zstd"):
            stream = pa.CompressedInputStream(file, outer)
        if stream is None:
            yield Content(file, head, outer, None, name)
            return
        stream = stack.enter_context(io.BufferedReader(stream))
        head = stream.peek(HEAD_BYTES)[:HEAD_BYTES]
        inner = recognize_format(head, f"The content of {name}")
        if inner == "zip" and NOT_ON_SPARK.get(inner_name.lower().rpartition(".")[2]) == "excel":
            inner = "excel"
        if inner not in (None, "parquet", "feather", "excel"):
            raise DataError(f"{name} holds {inner} data inside {outer}. Unpack it, and pass the file that it holds.")
        yield Content(stream, head, inner, outer, inner_name)


def _is_workbook(archive: zipfile.ZipFile) -> bool:
    return not set(WORKBOOK_MEMBERS).isdisjoint(archive.namelist())


def _find_only_member(archive: zipfile.ZipFile, name: str) -> str:
    """Return the archive's data file. Several are not joined, because they are often a training and a test set."""
    files = [member.filename for member in archive.infolist() if not member.is_dir()]
    files = [name for name in files if not re.fullmatch(SKIPPED_MEMBERS, posixpath.basename(name))]
    members = [name for name in files if not any(map(SYSTEM_FOLDER.fullmatch, name.split("/")))]
    if len(members) != 1:
        listing = ", ".join(members[:5]) + (", ..." if len(members) > 5 else "")
        raise DataError(
            f"A zip archive must hold one data file, but {name} has {len(members)} ({listing or 'it is empty'}). "
            "Extract it, and pass the file or folder to read."
        )
    return members[0]


def _open_member(archive: zipfile.ZipFile, member: str, name: str) -> Any:
    try:
        return archive.open(member)
    except RuntimeError as error:  # a password, or a compression method that Python lacks
        raise DataError(f"The zip archive {name} cannot be unpacked ({error}). Extract it first.") from error
