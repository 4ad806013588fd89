"""Deletion of the request log's expired files."""

from __future__ import annotations

import datetime as dt
import posixpath
import re
from urllib.parse import unquote

from sparkdl.storage.files import Files, list_folder

FOLDER = re.compile(r"[^=]+=(\d{4}-\d\d-\d\d)( \d\d:00:00)?")
FILE = re.compile(r"requests-[0-9a-f]{32}\.parquet|\.requests-[0-9a-f]{32}\.parquet\.[0-9a-f]{8}")  # or half written


def delete_expired_files(files: Files, path: str, before: dt.datetime) -> None:
    """Delete the log's files in the partitions that ended by `before`, and then the folders that this has emptied."""
    for name in list_folder(files, path):
        end = _find_end(name)
        if end is None or end > before:
            continue
        folder = posixpath.join(path, name)
        try:
            entries = list_folder(files, folder)
        except NotADirectoryError:
            continue
        expired = [entry for entry in entries if FILE.fullmatch(entry)]
        for entry in expired:
            files.delete(posixpath.join(folder, entry))
        if expired and not list_folder(files, folder):
            files.delete(folder)


def _find_end(folder: str) -> dt.datetime | None:
    """Return the end of the day or hour that a partition folder names, or None for any other name."""
    if (match := FOLDER.fullmatch(unquote(folder))) is None:
        return None
    try:
        start = dt.datetime.fromisoformat(match[1] + (match[2] or ""))
        return start.replace(tzinfo=dt.UTC) + dt.timedelta(hours=1 if match[2] else 24)
    except ValueError, OverflowError:
        return None
