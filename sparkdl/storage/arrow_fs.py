"""Access to HDFS and other file systems through PyArrow, when Spark's JVM is not available."""

from __future__ import annotations

import errno
import posixpath
import re
import sys
from collections.abc import Iterator

from pyarrow import fs

from sparkdl.storage import files
from sparkdl.storage.lock import claim_path


class ArrowFiles:
    """Implements the `Files` storage interface with a PyArrow file system.

    Args:
        store: URL that every path starts with, such as "s3a://bucket".
        filesystem: The result of `arrow_filesystem` for that URL. Defaults to PyArrow's own configuration.
    """

    def __init__(self, store: str, *, filesystem: tuple[fs.FileSystem, str] | None = None) -> None:
        self._fs, prefix = filesystem or fs.FileSystem.from_uri(re.sub(r"^s3[an]:", "s3:", f"{store}/"))
        self._store, self._prefix = store, prefix.rstrip("/")

    def read_bytes(self, path: str) -> bytes:
        self.size(path)
        try:
            with self._fs.open_input_stream(self._to_arrow_path(path), compression=None) as f:
                return bytes(f.read())
        except OSError:
            self.size(path)  # PyArrow reports an object that was deleted during the read as an internal failure
            raise

    def size(self, path: str) -> int:
        info = self._get_file_info(path)
        if info.type != fs.FileType.File:
            if info.type == fs.FileType.NotFound:
                raise files.PathNotFoundError(errno.ENOENT, "No such file", path)
            raise files.NotARegularFileError(errno.EINVAL, "The path is a folder, not a file", path)
        return int(info.size)

    def room(self, path: str) -> int:
        """Return `sys.maxsize` as the number of free bytes, because PyArrow cannot query a file system's free space."""
        return sys.maxsize

    def create(self, path: str, data: bytes) -> bool:
        with claim_path(self, path):  # PyArrow has no conditional writes
            if self.exists(path):
                return False
            self.write_bytes(path, data)
        return True

    def write_bytes(self, path: str, data: bytes) -> None:
        if self._get_file_info(path).type == fs.FileType.Directory:
            raise files.PathIsFolderError(errno.EISDIR, "Cannot overwrite a folder with a file", path)
        self.mkdirs(posixpath.dirname(path))
        temporary = files.make_temporary_path(path)
        try:
            with self._fs.open_output_stream(self._to_arrow_path(temporary)) as f:
                f.write(data)
            self._fs.move(self._to_arrow_path(temporary), self._to_arrow_path(path))
        finally:
            self.delete(temporary)

    def exists(self, path: str) -> bool:
        return bool(self._get_file_info(path).type != fs.FileType.NotFound)

    def listdir(self, path: str) -> list[str]:
        return sorted(info.base_name for info in self._fs.get_file_info(fs.FileSelector(self._to_arrow_path(path))))

    def walk(self, path: str) -> Iterator[files.FileInfo]:
        """Yield all files under a folder, from one recursive listing. A file yields itself, with an empty name."""
        root = self._to_arrow_path(path).strip("/")
        top = self._get_file_info(path)
        for info in [top] if top.is_file else self._fs.get_file_info(fs.FileSelector(top.path, recursive=True)):
            if info.is_file:
                relative = info.path.lstrip("/")[len(root) :].lstrip("/")
                yield files.FileInfo(relative, info.size, (info.mtime_ns or 0) // 10**6)

    def mkdirs(self, path: str) -> None:
        self._fs.create_dir(self._to_arrow_path(path), recursive=True)

    def delete(self, path: str) -> None:
        kind = self._get_file_info(path).type
        if kind == fs.FileType.Directory:
            self._fs.delete_dir(self._to_arrow_path(path))
        elif kind != fs.FileType.NotFound:
            self._fs.delete_file(self._to_arrow_path(path))

    def rename(self, source: str, target: str) -> None:
        if self.exists(target):
            raise files.PathExistsError(f"Cannot rename {source}: {target} exists.")
        kind, paths = self._get_file_info(source).type, (self._to_arrow_path(source), self._to_arrow_path(target))
        try:
            self._fs.move(*paths)
        except OSError, NotImplementedError:
            if kind != fs.FileType.Directory:
                raise
            # Object stores cannot rename folders, so copy the files one by one.
            fs.copy_files(*paths, source_filesystem=self._fs, destination_filesystem=self._fs)
            self._fs.delete_dir(paths[0])

    def _get_file_info(self, path: str) -> fs.FileInfo:
        return self._fs.get_file_info(self._to_arrow_path(path))

    def _to_arrow_path(self, path: str) -> str:
        """Convert a URL to a path within the PyArrow file system, without decoding percent signs."""
        return f"{self._prefix}{path.removeprefix(self._store)}"
