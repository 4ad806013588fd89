"""Access to the active Spark session's file systems, for the packages below the user API."""

from __future__ import annotations

import sys

from sparkdl.storage.files import Files
from sparkdl.storage.filesystems import open_filesystem


def open_session_filesystem(path: str) -> Files:
    """Return the file system of a path as the active Spark session resolves it, or as `open_filesystem` does."""
    if sys.modules.get("pyspark.sql") is None:
        return open_filesystem(path)
    from sparkdl.api._filesystem import resolve_filesystem  # the only upward import; see test_imports.py

    return resolve_filesystem(path)
