"""The record of where a registry's versions have stored predictions and requests, which an erasure must search.

ROOT/outputs/ID  the path or the table name of one output, as text
"""

from __future__ import annotations

import hashlib
import logging
import posixpath

from sparkdl.credentials import redact_text
from sparkdl.errors import ConfigError
from sparkdl.lake.registry.reader import RegistryReader
from sparkdl.storage.files import list_folder

log = logging.getLogger(__name__)

FOLDER = "outputs"


def record_output(registry: RegistryReader, name: str) -> None:
    """Record an absolute path or a table name. A job that may only read the registry gets a warning."""
    # A plain path could mean the cluster's default file system to the erasure.
    content = redact_text(f"file:{name}" if name.startswith("/") else name).encode()
    path = posixpath.join(registry.root, FOLDER, hashlib.sha256(content).hexdigest()[:16])
    try:
        if not registry.files.exists(path):
            registry.files.write_bytes(path, content)
    except (OSError, ConfigError) as e:
        log.warning("An erasure will search %s only if it is monitor.path: %s", content.decode(), redact_text(str(e)))


def list_outputs(registry: RegistryReader) -> list[str]:
    """List the recorded outputs, which may no longer exist."""
    folder = posixpath.join(registry.root, FOLDER)
    names = (name for name in list_folder(registry.files, folder) if not name.startswith("."))
    return [registry.files.read_bytes(posixpath.join(folder, name)).decode() for name in names]
