"""The files of monitoring in a registry.

ROOT/monitor/ID/measurements.json  what has been measured in one source of predictions, so that it is read only once
ROOT/monitor/ID/result.json        the latest result, for the report
"""

from __future__ import annotations

import json
import logging
import posixpath
import zlib
from collections.abc import Mapping
from typing import Any

from sparkdl._base.logs import inform
from sparkdl.lake.registry.reader import RegistryReader
from sparkdl.storage.files import NotARegularFileError, list_folder
from sparkdl.storage.lock import Lock
from sparkdl.storage.records import read_checksummed_json
from sparkdl.storage.upgrade import check_format_version

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
FOLDER = "monitor"
MEASUREMENTS = "measurements.json"
RESULT = "result.json"


class MonitorStore:
    """The folder for the predictions in the path or table `source`."""

    def __init__(self, registry: RegistryReader, source: str) -> None:
        self._files = registry.files
        self._source = source
        self.folder = posixpath.join(registry.root, FOLDER, f"{zlib.crc32(source.encode()):08x}")
        self._registry = registry

    def lock(self) -> Lock:
        """Return the lock of a monitoring run, which does not block retraining."""
        return Lock(self._files, posixpath.join(self.folder, "lock"), f"the monitoring of {self._source}")

    def read(self, name: str) -> dict[str, Any] | None:
        """Read a file, or return None if it is missing or corrupt."""
        return _read(self._registry, posixpath.join(self.folder, name))

    def write(self, name: str, content: Mapping[str, Any]) -> None:
        """Replace a file atomically."""
        body = json.dumps({"format_version": FORMAT_VERSION, **content}, separators=(",", ":")).encode()[:-1]
        self._files.write_bytes(posixpath.join(self.folder, name), body + b',"crc32": %d}' % zlib.crc32(body))


def read_monitoring_results(registry: RegistryReader) -> list[dict[str, Any]]:
    """Return the latest result for each source of predictions."""
    folder = posixpath.join(registry.root, FOLDER)
    results = (_read(registry, posixpath.join(folder, name, RESULT)) for name in list_folder(registry.files, folder))
    return [result for result in results if result is not None]


def _read(registry: RegistryReader, path: str) -> dict[str, Any] | None:
    try:
        content = read_checksummed_json(registry.files, path)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (NotARegularFileError, ValueError) as e:
        inform(log, "Ignoring the corrupt file %s: %s", path, e)
        return None
    check_format_version(content, FORMAT_VERSION, path)
    return content
