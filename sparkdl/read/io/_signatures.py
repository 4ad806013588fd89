"""Recognition of file formats by their first bytes."""

from __future__ import annotations

import re

from sparkdl.errors import DataError

HEAD_BYTES = 512
SIGNATURES = {
    "gzip": rb"\x1f\x8b",
    "bz2": rb"BZh[1-9](1AY&SY|\x17rE8P\x90)",
    "zstd": rb"\x28\xb5\x2f\xfd",
    "xz": rb"\xfd7zXZ\x00",
    "zip": rb"PK(\x03\x04|\x05\x06)",
    "excel": rb"\xd0\xcf\x11\xe0",  # newer workbooks are zip archives
    "parquet": rb"PAR1\x15",
    "feather": rb"ARROW1\x00\x00|\xff\xff\xff\xff",  # Arrow's file and stream formats
    "orc": rb"ORC[\x00-\x08\x0a\x0e-\x1f\x80-\xff].*[\x00-\x08]",
    "avro": rb"Obj\x01",
}
# Text that would pass for a CSV file with one column.
NOT_A_TABLE = {
    "an HTML page": rb"(\xef\xbb\xbf)?\s*(?i:<!doctype html|<html[\s>][^,\t]*\n)",
    "an XML document": rb"(\xef\xbb\xbf)?<\?xml\s",
    "an ARFF file": rb"(?i:(%[^\n]*\n|\s)*@relation\s)",
    "a PDF document": rb"%PDF-\d",
    "a SAS file": rb"HEADER RECORD\*{7}",
    "a Git LFS pointer": rb"version https://git-lfs",
}
UNMARKED_WIDE_TEXT = rb"\0{0,3}[ -~]\0{1,3}[ -~]"  # UTF-16 or UTF-32


def build_format_error(name: str, content: str = "binary data of an unknown format") -> DataError:
    """Build the error for a file that is in none of the supported formats."""
    return DataError(
        f"{name} is {content}, which sparkdl does not read. Save the table as Parquet, CSV, JSON, ORC, Avro, Feather "
        "or Excel. Compress it, if at all, with gzip, bz2, zstd, xz or zip."
    )


def recognize_format(head: bytes, name: str) -> str | None:
    """Return the key of SIGNATURES that a file's first bytes match, or None.

    Raises:
        DataError: If the bytes show a format that cannot be read.
    """
    head = head[:HEAD_BYTES]
    for file_format, signature in SIGNATURES.items():
        if re.match(signature, head, re.DOTALL):
            return file_format
    for content, signature in NOT_A_TABLE.items():
        if re.match(signature, head, re.DOTALL):
            raise build_format_error(name, content)
    return None


def is_binary(head: bytes) -> bool:
    """Return whether a file is binary: it has a null byte in its first line, or a null byte and invalid UTF-8."""
    text = head[:HEAD_BYTES].decode(errors="replace")[:-1]  # the last character may be incomplete
    return "\0" in (text if "\ufffd" in text else text.partition("\n")[0]) and not re.match(UNMARKED_WIDE_TEXT, head)


def guess_text_format(head: bytes, name: str) -> str | None:
    """Return "json" or "csv" for the first bytes of a text file, and None for an empty or Parquet file.

    Raises:
        DataError: For other binary data.
    """
    if head.startswith((b"\xff\xfe", b"\xfe\xff")):
        head = head.decode("utf-16", "ignore").encode()
    if not head or head.startswith((b"PAR1", b"PARE")):
        return None
    if re.search(rb"[\x00-\x08]", head):
        raise build_format_error(name)
    return "json" if re.match(rb'(\xef\xbb\xbf)?\s*(\[\s*)?\{\s*"', head) else "csv"
