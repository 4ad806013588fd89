"""Access to S3, Google Cloud Storage and Azure through obstore, which supports conditional writes."""

from __future__ import annotations

import errno
import posixpath
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from sparkdl._base.credentials import redact_text
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.storage.files import FileInfo, PathExistsError, PathNotFoundError, StorageError
from sparkdl.storage.lock import claim_path


class ObjectStoreFiles:
    """File operations on one S3, Google Cloud Storage or Azure bucket. A folder exists while it contains an object.

    Args:
        root: URL of the bucket, such as "s3://bucket". Every path must start with it.
        store: The obstore client for the bucket.
        write_refusal: If not empty, `room` and every change raise ConfigError with this message.
    """

    def __init__(self, root: str, store: Any, *, write_refusal: str = "") -> None:
        self._write_refusal = write_refusal
        self._root, self._store = root, store
        self._conditional: bool | None = None  # whether the server honors If-None-Match; None until tested
        self._put_mode = "create"

    def read_bytes(self, path: str, max_bytes: int = sys.maxsize) -> bytes:
        with _convert_to_os_errors(path):
            response = self._store.get(self._to_object_key(path))
            if (size := response.meta["size"]) > max_bytes:
                raise InvalidValueError(f"{path} is too large: {size:,} bytes, and the limit is {max_bytes:,}")
            return bytes(response.bytes())

    def size(self, path: str) -> int:
        with _convert_to_os_errors(path):
            return int(self._store.head(self._to_object_key(path))["size"])

    def stat(self, path: str) -> FileInfo:
        """Return the `FileInfo` of one object. Its `name` is empty."""
        with _convert_to_os_errors(path):
            return _describe_object("", self._store.head(self._to_object_key(path)))

    def room(self, path: str) -> int:
        self._require_writable()
        return sys.maxsize

    def create(self, path: str, data: bytes) -> bool:
        if self._conditional is None:
            self._conditional = self._honors_conditions(path)
        if self._conditional:
            return self._put_if_absent(path, data)
        with claim_path(self, path):
            return not self._object_exists(path) and self._put_if_absent(path, data)

    def write_bytes(self, path: str, data: bytes) -> None:
        with _convert_to_os_errors(path):
            self._writable_store.put(self._to_object_key(path), data)

    def exists(self, path: str) -> bool:
        if not self._to_object_key(path):
            return True
        checks = (self._object_exists, self._is_folder)  # each costs a request, so try the likelier one first
        return any(check(path) for check in (checks if "." in posixpath.basename(path) else checks[::-1]))

    def listdir(self, path: str) -> list[str]:
        key = self._to_object_key(path)
        with _convert_to_os_errors(path):
            listing = self._store.list_with_delimiter(key or None)
        keys = {*listing["common_prefixes"], *(entry["path"] for entry in listing["objects"])}
        if key and not keys:
            raise PathNotFoundError(errno.ENOENT, "No such folder", path)
        return sorted(posixpath.basename(entry) for entry in keys - {key})

    def walk(self, path: str) -> Iterator[FileInfo]:
        """Yield all objects under a folder, using one request per 1,000 objects."""
        key = self._to_object_key(path)
        with _convert_to_os_errors(path):
            for page in self._store.list(key or None, chunk_size=1000):
                # Hadoop and Arrow write empty "folder/" markers, which obstore lists without the slash.
                folders = {key, *(posixpath.dirname(entry["path"]) for entry in page)}
                for entry in page:
                    name = entry["path"]
                    may_be_marker = not entry["size"] and not name.endswith(("_SUCCESS", "_$folder$"))
                    if may_be_marker and (name in folders or not self._object_exists(f"{self._root}/{name}")):
                        continue
                    yield _describe_object(name[len(key) :].lstrip("/"), entry)

    def mkdirs(self, path: str) -> None:
        """Do nothing: object stores have no empty folders."""

    def delete(self, path: str) -> None:
        key = self._to_object_key(path)
        keys = [posixpath.join(key, file.name) for file in self.walk(path)]
        with suppress(FileNotFoundError), _convert_to_os_errors(path):
            self._writable_store.delete(keys or key)

    def delete_object(self, path: str) -> None:
        """Delete one object if it exists. This is cheaper than `delete`, which first lists the path as a folder."""
        with suppress(FileNotFoundError), _convert_to_os_errors(path):
            self._writable_store.delete(self._to_object_key(path))

    def rename(self, source: str, target: str) -> None:
        if self.exists(target):
            raise PathExistsError(f"Cannot rename {source}: {target} exists.")
        suffixes = [f"/{file.name}" for file in self.walk(source)] or [""]
        suffixes.sort(key=lambda name: name.endswith("_SUCCESS"))  # readers take this marker to mean "complete"
        with _convert_to_os_errors(source):
            try:
                for suffix in suffixes:
                    source_key = self._to_object_key(source) + suffix
                    self._writable_store.copy(source_key, self._to_object_key(target) + suffix)
            except BaseException:
                with suppress(OSError):
                    self.delete(target)
                raise
            self._writable_store.delete([self._to_object_key(source) + suffix for suffix in suffixes])

    def _require_writable(self) -> None:
        if self._write_refusal:
            raise ConfigError(self._write_refusal)

    @property
    def _writable_store(self) -> Any:
        self._require_writable()
        return self._store

    def _honors_conditions(self, path: str) -> bool:
        """Return whether the server enforces If-None-Match, by creating an object beside `path` twice."""
        probe = f"{posixpath.dirname(path)}/.{posixpath.basename(path)}.probe"
        try:
            return not (self._put_if_absent(probe, b"") and self._put_if_absent(probe, b""))
        finally:
            self.delete_object(probe)

    def _put_if_absent(self, path: str, data: bytes) -> bool:
        """Create an object, or return False if it exists. A server without conditional writes overwrites it."""
        try:
            with _convert_to_os_errors(path):
                self._writable_store.put(self._to_object_key(path), data, mode=self._put_mode)
        except FileExistsError:
            return False
        except StorageError as e:
            if e.errno != errno.ENOTSUP or self._conditional:
                raise
            self._put_mode = "overwrite"
            self.write_bytes(path, data)
        return True

    def _object_exists(self, path: str) -> bool:
        try:
            self.size(path)
        except FileNotFoundError:
            return False
        return True

    def _is_folder(self, path: str) -> bool:
        return any(self.walk(path))

    def _to_object_key(self, path: str) -> str:
        return posixpath.normpath(f"/{path.removeprefix(self._root)}").strip("/")


def _describe_object(name: str, entry: Any) -> FileInfo:
    return FileInfo(name, entry["size"], round(entry["last_modified"].timestamp() * 1000), entry["e_tag"] or "")


@contextmanager
def _convert_to_os_errors(path: str) -> Iterator[None]:
    """Convert obstore's exceptions to OSError subclasses, without debug output or credentials."""
    from obstore import exceptions

    try:
        yield
    except FileNotFoundError:
        raise PathNotFoundError(errno.ENOENT, "No such object or bucket", path) from None
    except exceptions.AlreadyExistsError:
        raise PathExistsError(errno.EEXIST, "The object exists", path) from None
    except (exceptions.BaseError, NotImplementedError) as e:
        message = redact_text(str(e).partition("\n\nDebug source")[0])
        # obstore has no exception type for HTTP 501.
        unsupported = isinstance(e, NotImplementedError | exceptions.NotSupportedError) or "501 Not Impl" in message
        raise StorageError(errno.ENOTSUP if unsupported else errno.EIO, message, path) from None
