"""Replacement of outputs. A command replaces only what sparkdl wrote, or what the user named with --overwrite."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable
from contextlib import suppress

from sparkdl.credentials import redact
from sparkdl.errors import ConfigError
from sparkdl.storage.files import Files, LocalFiles, NotARegularFileError, list_folder, to_local_path

MAX_INSPECTED_BYTES = 2**31  # sparkdl writes no larger single file that it must recognize


def require_replaceable_file(
    files: Files, path: str, is_own: Callable[[bytes], bool], *, overwrite: bool = False, option: str = "--overwrite"
) -> None:
    """Check that writing a file at `path` would destroy nothing but an earlier output of the same kind.

    Args:
        files: File system of `path`.
        path: The file to write. It may be missing or empty.
        is_own: Recognizes the contents of a file of this kind that sparkdl has written.
        overwrite: Whether the user has asked to replace the file, whatever it holds.
        option: How the user asks for that, for the error message.

    Raises:
        ConfigError: If `path` is a folder, or another file and `overwrite` is false.
    """
    if _is_stream(files, path):
        return
    try:
        size = files.size(path)
    except FileNotFoundError:
        return
    except NotARegularFileError:
        raise ConfigError(f"The output must be a file, but {redact(path)} is a folder. Choose another path.") from None
    if size and not overwrite and (size > MAX_INSPECTED_BYTES or not is_own(files.read_bytes(path))):
        raise ConfigError(
            f"{redact(path)} exists, and is not an earlier output of this kind. Choose another path, or replace the "
            f"file with {option}."
        )


def write_file(
    files: Files,
    path: str,
    data: bytes,
    is_own: Callable[[bytes], bool],
    *,
    overwrite: bool = False,
    option: str = "--overwrite",
) -> None:
    """Create or atomically replace a file, if `require_replaceable_file` allows that with the same arguments."""
    require_replaceable_file(files, path, is_own, overwrite=overwrite, option=option)
    if isinstance(files, LocalFiles):
        local = to_local_path(path)
        path = os.path.realpath(local)
        if _is_stream(files, local) or (os.path.exists(path) and not os.access(os.path.dirname(path), os.W_OK)):
            with open(local, "ab" if _is_stream(files, local) else "wb") as file:
                file.write(data)
            return
    files.write_bytes(path, data)
    folder, name = posixpath.split(path)
    with suppress(OSError):  # a writable folder need not be readable
        for entry in list_folder(files, folder or "."):
            if re.fullmatch(rf"\.{re.escape(name)}\.[0-9a-f]{{8}}", entry):  # the draft of a killed writer
                files.delete(posixpath.join(folder, entry))


def _is_stream(files: Files, path: str) -> bool:
    """Return whether a path is a pipe, a device or an open descriptor such as /dev/stdout."""
    if not isinstance(files, LocalFiles) or not os.path.exists(path := to_local_path(path)) or os.path.isdir(path):
        return False
    return not os.path.isfile(path) or path.startswith(("/dev/std", "/dev/fd/", "/proc/self/fd/"))
