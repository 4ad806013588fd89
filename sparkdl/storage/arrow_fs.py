"""Files on object stores and HDFS from a process without a JVM, through Arrow's file systems."""

from __future__ import annotations

import errno
import posixpath
import re
import sys

import pyarrow as pa
from pyarrow import fs

from sparkdl.errors import ConfigError
from sparkdl.storage.files import Files, LocalFiles, NoFileError, aside

__all__ = ["ArrowFiles", "client_files"]

SAME = {"s3a": "s3", "s3n": "s3"}  # Hadoop's names of stores, and Arrow's


class ArrowFiles:
    """`Files` on one store that Arrow reaches from here, with the credentials that it finds here: s3, gs, abfss, hdfs.

    store: the start of every path, as "s3a://bucket". Two who create a file at the very same moment may both succeed:
    unlike Hadoop's file systems, Arrow's cannot leave the decision to the store.

    Errors: ConfigError where Arrow has no such file system, or cannot use it here.
    """

    def __init__(self, store: str) -> None:
        scheme = store.partition(":")[0]
        try:
            self._fs, top = fs.FileSystem.from_uri(f"{SAME.get(scheme, scheme)}{store[len(scheme) :]}/")
        except (pa.ArrowInvalid, OSError) as e:
            raise ConfigError(
                f"{store} cannot be reached from this client of Spark Connect: {e}. Use a path on this machine's disk, "
                "or run a job where Spark's driver runs."
            ) from e
        self._store, self._top = store, top.rstrip("/")

    def read_bytes(self, path: str) -> bytes:
        self.size(path)
        with self._fs.open_input_stream(self._inner(path)) as f:
            return bytes(f.read())

    def size(self, path: str) -> int:
        found = self._info(path)
        if found.type != fs.FileType.File:
            if found.type == fs.FileType.NotFound:
                raise FileNotFoundError(errno.ENOENT, "there is no such file", path)
            raise NoFileError(errno.EINVAL, "is a folder, not a file", path)
        return int(found.size)

    def room(self, path: str) -> int:
        """Stores do not tell."""
        return sys.maxsize

    def create(self, path: str, data: bytes) -> bool:
        if self.exists(path):
            return False
        self.write_bytes(path, data)
        return True

    def write_bytes(self, path: str, data: bytes) -> None:
        if self._info(path).type == fs.FileType.Directory:
            raise IsADirectoryError(errno.EISDIR, "cannot write a file where a folder is", path)
        self.mkdirs(posixpath.dirname(path))
        draft = aside(path)
        try:
            with self._fs.open_output_stream(self._inner(draft)) as f:
                f.write(data)
            self._fs.move(self._inner(draft), self._inner(path))
        finally:
            self.delete(draft)

    def exists(self, path: str) -> bool:
        return bool(self._info(path).type != fs.FileType.NotFound)

    def listdir(self, path: str) -> list[str]:
        return sorted(found.base_name for found in self._fs.get_file_info(fs.FileSelector(self._inner(path))))

    def mkdirs(self, path: str) -> None:
        self._fs.create_dir(self._inner(path), recursive=True)

    def delete(self, path: str) -> None:
        kind = self._info(path).type
        if kind == fs.FileType.Directory:
            self._fs.delete_dir(self._inner(path))
        elif kind != fs.FileType.NotFound:
            self._fs.delete_file(self._inner(path))

    def rename(self, source: str, target: str) -> None:
        if self.exists(target):
            raise FileExistsError(f"Cannot rename {source}: {target} exists.")
        kind, places = self._info(source).type, (self._inner(source), self._inner(target))
        try:
            self._fs.move(*places)
        except (OSError, NotImplementedError):
            if kind != fs.FileType.Directory:
                raise
            # Object stores have no folders to rename: their files are copied one by one, as Hadoop does it too.
            fs.copy_files(*places, source_filesystem=self._fs, destination_filesystem=self._fs)
            self._fs.delete_dir(places[0])

    def _info(self, path: str) -> fs.FileInfo:
        return self._fs.get_file_info(self._inner(path))

    def _inner(self, path: str) -> str:
        """The path as Arrow has it, without the scheme. Like Hadoop, nothing is unquoted."""
        return f"{self._top}{path.removeprefix(self._store)}"


def client_files(path: str) -> Files:
    """Returns what reads and writes this path without a JVM: plain files, or those of a store that Arrow reaches."""
    store = re.match(r"(?!file:)\w[\w+.-]*:(//[^/]*)?", path)
    return LocalFiles() if store is None else ArrowFiles(store[0])
