"""The record of where a registry's versions have stored predictions and requests, which an erasure must search.

ROOT/outputs/ID  the path or the table name of one output, as text
"""

from __future__ import annotations

import hashlib
import posixpath

from sparkdl._base.credentials import redact_text
from sparkdl.errors import ConfigError
from sparkdl.lake.registry.reader import RegistryReader
from sparkdl.storage.files import list_folder

FOLDER = "outputs"


def record_output(registry: RegistryReader, name: str) -> None:
    """Record an absolute path or a table name. Raise ConfigError if it is new and the registry is read-only."""
    # A plain path could mean the cluster's default file system to the erasure.
    content = redact_text(f"file:{name}" if name.startswith("/") else name).encode()
    path = posixpath.join(registry.root, FOLDER, hashlib.sha256(content).hexdigest()[:16])
    try:
        if not registry.files.exists(path):
            registry.files.write_bytes(path, content)
    except (OSError, ConfigError) as e:
        raise ConfigError(
            redact_text(
                f"The registry must record each output, so that an erasure finds it, but it cannot be written: {e}. "
                f"Run the job once with write access, or store the text {content.decode()} in the file {path}."
            )
        ) from e


def list_outputs(registry: RegistryReader) -> list[str]:
    """List the recorded outputs, which may no longer exist."""
    folder = posixpath.join(registry.root, FOLDER)
    names = (name for name in list_folder(registry.files, folder) if not name.startswith("."))
    return [registry.files.read_bytes(posixpath.join(folder, name)).decode().strip() for name in names]
