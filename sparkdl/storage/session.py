"""Access to the running Spark session's file systems, for code that does not import PySpark."""

from __future__ import annotations

from sparkdl._base.security import find_classic_session
from sparkdl.storage.files import Files
from sparkdl.storage.filesystems import open_filesystem


def open_session_filesystem(path: str) -> Files:
    """Return the file system of a path as a running classic session resolves it, or as `open_filesystem` does."""
    spark = find_classic_session()
    if spark is None:
        return open_filesystem(path)
    from sparkdl.storage.hadoop_files import select_filesystem  # it imports py4j

    return select_filesystem(path, spark)
