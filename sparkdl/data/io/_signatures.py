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
CONVERT = "and save the table as Parquet or CSV."
# Signature -> the format, and what to do with it.
UNREADABLE = {
    rb".{257}ustar(\x00|  \x00)": ("a tar archive", "Extract it, and pass the data file or folder."),
    rb"7z\xbc\xaf\x27\x1c": ("a 7-Zip archive", "Extract it, and pass the data file or folder."),
    rb"Rar!\x1a\x07": ("a RAR archive", "Extract it, and pass the data file or folder."),
    rb"\x04\x22\x4d\x18": ("compressed with LZ4", "Decompress it with `lz4 -d`."),
    rb"SQLite format 3\x00": ("an SQLite database", f"Read it with pandas.read_sql, {CONVERT}"),
    rb".{8}DUCK.\x00": ("a DuckDB database", "Export the table with COPY ... TO 'table.parquet'."),
    rb"\x00\x01\x00\x00Standard (Jet|ACE) DB": ("an Access database", "Export the table as CSV."),
    rb"\x89HDF\r\n": ("an HDF5 file", f"Read it with pandas.read_hdf or h5py, {CONVERT}"),
    rb"\x93NUMPY": ("a NumPy array", f"Read it with numpy.load, {CONVERT}"),
    rb"\x80([\x04\x05]\x95|[\x02\x03][c\]}(])": ("a Python pickle", f"If you trust it, unpickle it, {CONVERT}"),
    rb"FEA1\x00": ("a Feather file of version 1", f"Read it with pandas.read_feather, {CONVERT}"),
    rb"<stata_dta>|[\x71-\x73][\x01\x02]\x01\x00": ("a Stata file", f"Read it with pandas.read_stata, {CONVERT}"),
    rb"\$FL[23]@": ("an SPSS file", f"Read it with pandas.read_spss, {CONVERT}"),
    rb"\x00{12}\xc2\xea\x81\x60|HEADER RECORD\*{7}": ("a SAS file", f"Read it with pandas.read_sas, {CONVERT}"),
    rb"RD[XA][23]\n|X\n\x00\x00\x00[\x02\x03]": ("an R data file", f"Load it in R, {CONVERT}"),
    rb"MATLAB \d\.\d MAT-file": ("a MATLAB file", f"Read it with scipy.io.loadmat, {CONVERT}"),
    rb"(?i:(%[^\n]*\n|\s)*@relation\s)": ("an ARFF file", f"Read it with scipy.io.arff.loadarff, {CONVERT}"),
    rb"%PDF-\d": ("a PDF document", "Export the table as CSV from the program that wrote it."),
    rb"\x89PNG\r\n|\xff\xd8\xff": ("an image", "Give it the extension of its format, such as .jpg, and set no format."),
    rb"(\xef\xbb\xbf)?\s*(?i:<!doctype html|<html[\s>][^,\t]*\n)": (
        "an HTML page",
        f"If a download failed, fetch the raw file. Otherwise read it with pandas.read_html, {CONVERT}",
    ),
    rb"(\xef\xbb\xbf)?<\?xml\s": ("an XML document", f"Read it with pandas.read_xml, {CONVERT}"),
    rb"version https://git-lfs": ("a Git LFS pointer", "Fetch the data with `git lfs pull`."),
}


def recognize_format(head: bytes, name: str) -> str | None:
    """Return the key of SIGNATURES that a file's first bytes match, or None.

    Raises:
        DataError: If the bytes show a format that cannot be read.
    """
    head = head[:HEAD_BYTES]
    for file_format, signature in SIGNATURES.items():
        if re.match(signature, head, re.DOTALL):
            return file_format
    for signature, (description, remedy) in UNREADABLE.items():
        if re.match(signature, head, re.DOTALL):
            raise DataError(f"{name} is {description}, which sparkdl does not read. {remedy}")
    return None


def guess_text_format(head: bytes) -> str | None:
    """Return "json" or "csv" for the first bytes of a text file, and None for binary data."""
    if head.startswith((b"\xff\xfe", b"\xfe\xff")):
        head = head.decode("utf-16", "ignore").encode()
    if not head or head.startswith(b"PAR1") or re.search(rb"[\x00-\x08]", head):
        return None
    return "json" if re.match(rb'(\xef\xbb\xbf)?\s*(\[\s*)?\{\s*"', head) else "csv"
