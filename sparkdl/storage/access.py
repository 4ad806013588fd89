"""File and folder permissions, which are copied to a path's replacement."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, runtime_checkable

ACL_ATTRIBUTES = ("system.posix_acl_access", "system.posix_acl_default")


class Access(NamedTuple):
    """The mode, owner, group and access control list of a path. All but the mode are in the file system's format."""

    mode: int
    owner: Any
    group: Any
    acl: Any

    def for_file(self) -> Access:
        """Convert a folder's permissions to those of a file that replaces the folder."""
        return self._replace(mode=self.mode & 0o666, acl=None)

    def for_folder(self) -> Access:
        """Convert a file's permissions to those of a folder that replaces it. Read access also grants entry."""
        return self._replace(mode=self.mode | (self.mode & 0o444) >> 2, acl=None)

    def for_staging(self) -> Access:
        """Convert an output's permissions to those of its staging folder, which only the output's writers may enter.

        Executors that run under another account write through the group's or the others' permissions.
        """
        writers = self.mode & 0o022
        return self._replace(mode=self.mode & stat.S_ISGID | 0o700 | writers << 1 | writers | writers >> 1)


@runtime_checkable
class HasAccess(Protocol):
    """Protocol for file systems that have permissions and mount points. Object stores have neither."""

    def read_access(self, path: str) -> Access:
        """Return the permissions of a file or folder."""

    def set_access(self, path: str, access: Access) -> None:
        """Give a file or folder these permissions, as far as this account and the file system allow."""

    def is_fixed(self, path: str) -> bool:
        """Return whether a path cannot be renamed, like a mount point, so that only its contents can be replaced."""


def copy_access(files: object, source: str, target: str) -> None:
    """Give `target` the permissions of `source`, if their file system has permissions."""
    if isinstance(files, HasAccess):
        files.set_access(target, files.read_access(source))


def intersect(files: Sequence[Access], folders: Iterable[Access]) -> Access:
    """Return permissions that admit only the accounts that can read all `files` and enter all `folders`."""
    first = files[0]
    mode = first.mode
    for access in (*files, *(folder._replace(mode=(folder.mode & 0o111) * 7) for folder in folders)):
        mode &= access.mode if access.group == first.group else limit_group(access.mode)
    if any(access.acl != first.acl for access in files):
        return first._replace(mode=limit_group(mode), acl=None)
    return first._replace(mode=mode)


def read_local_access(path: str) -> Access:
    """Return the permissions of a local path."""
    status = os.stat(path)
    acl = {}
    for name in ACL_ATTRIBUTES if hasattr(os, "getxattr") else ():
        with suppress(OSError):  # the path or its file system has none
            acl[name] = os.getxattr(path, name)
    return Access(stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid, acl)


def set_local_access(path: str, access: Access) -> None:
    """Give a local path these permissions, as far as this account and the mount allow."""
    for owner in (-1, access.owner):  # only root may change the owner
        with suppress(OSError):
            os.chown(path, owner, access.group)
    for name in ACL_ATTRIBUTES if hasattr(os, "setxattr") else ():
        with suppress(OSError):
            if name in (access.acl or ()):
                os.setxattr(path, name, access.acl[name])
            else:
                os.removexattr(path, name)
    with suppress(OSError):
        os.chmod(path, access.mode if os.stat(path).st_gid == access.group else limit_group(access.mode))


def limit_group(mode: int) -> int:
    """Limit a mode's group permissions to those of others, for a path whose group could not be preserved."""
    return mode & ~0o070 | mode & mode << 3 & 0o070
