"""Creation, locking and cleanup of the staging folders in which outputs are written before they are committed.

An output `out` is staged in `.out.staging-ID` beside it, under the lock `.out.lock`. If `out` must stay in place, it is
staged in `out/.sparkdl.staging-ID`, under `out/.sparkdl.lock`. Jobs that write different partitions share that lock,
and hold it only to commit. Until then, each job holds a lock on its own staging folder.
"""

from __future__ import annotations

import os
import posixpath
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace

from sparkdl._base.credentials import redact
from sparkdl.errors import ConfigError, ConflictError
from sparkdl.storage.access import HasAccess
from sparkdl.storage.commit import Staging
from sparkdl.storage.files import Files, LocalFiles, list_folder, to_local_path
from sparkdl.storage.lock import Lock, LockHeldError
from sparkdl.storage.markers import STAGING

PATIENCE_S = 600.0  # how long to wait for another job that writes to the same path
INSIDE = "sparkdl"


@contextmanager
def stage_output(files: Files, path: str, *, wait: bool = False, skip_lock: bool = False) -> Iterator[Staging]:
    """Lock an output, clean up after its stopped writers, and yield a private staging folder for it.

    Args:
        files: File system of `path`.
        path: The output. A symbolic link stays, and its target is replaced.
        wait: Whether to wait for another job that holds the lock, for up to PATIENCE_S.
        skip_lock: Skip locking, because the caller already has exclusive access.

    Raises:
        ConfigError: If another job holds the lock, or if `path` is a whole bucket.
    """
    path = _resolve(files, path)
    parent, name = _split_output(path)
    if isinstance(files, LocalFiles) and os.path.isdir(path) and not os.access(path, os.W_OK):
        raise ConfigError(f"{path} cannot be written to. Fix its permissions or use another path.")
    is_inside = isinstance(files, HasAccess) and files.is_fixed(path) and not os.path.isfile(path)
    staging = _name_staging(files, path, path, INSIDE) if is_inside else _name_staging(files, path, parent, name)
    with nullcontext() if skip_lock else _lock_output(staging, PATIENCE_S if wait else 0.0) as lock:
        remove_leftovers(files, path, held=staging)
        with _create(staging):
            yield replace(staging, lock=lock)


@contextmanager
def stage_partitions(files: Files, path: str) -> Iterator[Staging]:
    """Yield a private staging folder inside an output that other jobs may write to as well. See `lock_for_commit`."""
    path = _resolve(files, path)
    staging = _name_staging(files, path, path, INSIDE)
    with Lock(files, f"{staging.folder}.lock", path) as lock, _create(staging):
        yield replace(staging, lock=lock)


@contextmanager
def lock_for_commit(staging: Staging) -> Iterator[None]:
    """Wait for the lock of an output whose partitions are staged, and clean up after its stopped writers."""
    with _lock_output(staging, PATIENCE_S):
        remove_leftovers(staging.files, staging.path, held=staging)
        yield


def lock_path(files: Files, path: str) -> Lock:
    """Return the lock of an output, for a writer without a staging folder. Acquiring it waits for other jobs."""
    return _lock_output(_name_staging(files, path, *_split_output(path)), PATIENCE_S)


def get_draft_url(staging: Staging, path: str) -> str:
    """Return the draft's path, with `file://` if the output `path` has it. Spark would otherwise default to HDFS."""
    return f"file://{staging.draft}" if path.startswith("file:") else staging.draft


def recover(files: Files, path: str) -> None:
    """Finish or undo an interrupted commit to `path` or to its parent folder, so that a reader finds all rows.

    Raises:
        ConflictError: If this account lacks the permissions, or a file that must be restored has been rewritten.
    """
    for staging in list_stagings(files, path):
        if staging.may_have_intent():
            try:
                with _lock_output(staging, PATIENCE_S):
                    staging.settle()
            except (ConfigError, OSError) as e:
                raise ConflictError(
                    f"{redact(staging.path)} may lack rows, because a job is replacing it or was stopped while doing "
                    f"so, and this account cannot complete that ({e}). Wait for that job, or let its owner repeat it."
                ) from e


def remove_leftovers(files: Files, path: str, *, held: Staging | None = None) -> None:
    """Recover stopped commits like `recover`, and delete their staging folders. The caller holds the lock of `held`."""
    for staging in list_stagings(files, path):
        if staging == held:
            continue
        is_held = held is not None and _get_lock_path(held) == _get_lock_path(staging)
        harmless = (LockHeldError,) if staging.may_have_intent() else (LockHeldError, PermissionError)
        with suppress(*harmless), nullcontext() if is_held else _lock_output(staging, 0.0):
            staging.settle()
            own_lock = f"{staging.folder}.lock"
            with Lock(files, own_lock, path) if files.exists(own_lock) else nullcontext():
                files.delete(staging.folder)


def list_stagings(files: Files, path: str) -> list[Staging]:
    """List the staging folders of an output and of the folder that holds it, whether their jobs run or not."""
    path = _resolve(files, path)
    parent, name = posixpath.split(path)
    found = {}
    for folder, outputs in ((parent, {name: path, INSIDE: parent}), (path, {INSIDE: path})):
        with suppress(OSError):  # `path` may be a file, and users often may not list the parent of their own folder
            for match in filter(None, map(STAGING.match, list_folder(files, folder))):
                if match[1] in outputs:
                    found[posixpath.join(folder, match[0])] = outputs[match[1]]
    return [Staging(files, output, folder) for folder, output in found.items()]


def create_private_folder(files: Files, folder: str, output: str) -> None:
    """Create a folder for temporary copies of an output, which only the output's writers may enter."""
    files.mkdirs(folder)
    if isinstance(files, HasAccess):
        # New files inherit the output's group and default ACL from the folder.
        files.set_access(folder, files.read_access(output if files.exists(output) else folder).for_staging())


@contextmanager
def _create(staging: Staging) -> Iterator[None]:
    files = staging.files
    try:
        create_private_folder(files, staging.folder, staging.path)
        yield
    finally:
        if not staging.has_intent():  # else the undo has failed too, and the next command repeats it
            files.delete(staging.folder)


def _resolve(files: Files, path: str) -> str:
    if isinstance(files, LocalFiles):
        return os.path.realpath(to_local_path(path))
    return str(files.qualify(path) if hasattr(files, "qualify") else path).rstrip("/")


def _split_output(path: str) -> tuple[str, str]:
    if re.fullmatch(r"\w+://[^/]+", path):
        raise ConfigError(
            f"Cannot replace the root of {path}: the output path must not be a whole bucket or file system. Use a "
            f"folder inside it, such as {path}/output."
        )
    return posixpath.split(path)


def _name_staging(files: Files, path: str, folder: str, name: str) -> Staging:
    return Staging(files, path, posixpath.join(folder, f".{name}.staging-{secrets.token_hex(4)}"))


def _get_lock_path(staging: Staging) -> str:
    return f"{staging.folder.rpartition('.')[0]}.lock"


def _lock_output(staging: Staging, patience_s: float) -> Lock:
    return Lock(staging.files, _get_lock_path(staging), staging.path, patience_s)
