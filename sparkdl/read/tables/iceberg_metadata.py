"""Finding the current metadata file of an Iceberg table from its folder alone."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence

from sparkdl._base.credentials import redact
from sparkdl.errors import DataError
from sparkdl.storage.location import ICEBERG_METADATA

# A Hadoop table commits by creating the next numbered file. Other catalogs keep a pointer to the current file.
HADOOP_METADATA = re.compile(r"v(\d+)(\.gz)?\.metadata\.json(\.gz)?")


def is_metadata_file(path: str) -> bool:
    """Return whether a path names one metadata file, which is a fixed version of an Iceberg table."""
    return path.endswith((".metadata.json", ".metadata.json.gz"))


def is_hadoop_table(names: Sequence[str]) -> bool:
    """Return whether the names in a table's metadata folder show that no catalog manages the table."""
    return all(HADOOP_METADATA.fullmatch(name) for name in names if ICEBERG_METADATA.fullmatch(name))


def find_metadata_file(root: str, names: Sequence[str], hint: str = "") -> str:
    """Return the path of a table's current metadata file.

    Args:
        root: Root folder of the table.
        names: Entries of its metadata folder.
        hint: Contents of `version-hint.text`, if any. A mere number is ignored, because it may lag behind.

    Raises:
        DataError: If there is no metadata file, or only the table's catalog can tell which one is current.
    """
    folder = posixpath.join(root, "metadata")
    for name in (hint.strip(), f"{hint.strip()}.metadata.json"):
        if name in names and not is_hadoop_table(names):
            return posixpath.join(folder, name)
    numbered = sorted((int(re.findall(r"\d+", name)[0]), name) for name in names if ICEBERG_METADATA.fullmatch(name))
    if not numbered:
        raise DataError(f"{redact(root)} is not an Iceberg table, because it has no metadata file. Check the path.")
    newest = posixpath.join(folder, numbered[-1][1])
    if len(numbered) > 1 and not is_hadoop_table(names):
        raise DataError(
            f"A catalog manages the Iceberg table {redact(root)}, and its metadata files do not show which version is "
            "current, because a failed commit also leaves one. Pass the table's name in its catalog, or the path of "
            f"its current metadata file. The newest is {redact(newest)}"
        )
    return newest
