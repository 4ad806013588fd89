"""Access to the Hadoop file systems of a classic Spark session, such as HDFS, S3A, ABFS and GCS."""

from __future__ import annotations

import errno
import re
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from sparkdl._base.credentials import redact_text
from sparkdl._base.security import read_security
from sparkdl.storage import files
from sparkdl.storage.access import Access, limit_group
from sparkdl.storage.filesystems import OBJECT_SCHEMES, S3_SCHEMES, _open_filesystem, is_remote
from sparkdl.storage.hadoop_settings import (
    HDFS_CLIENT_SETTINGS,
    StoreSettings,
    read_hadoop_configuration,
    read_store_settings,
)
from sparkdl.storage.lock import claim_path

try:
    from py4j.protocol import Py4JJavaError
except ImportError:  # Spark Connect clients may not have py4j
    Py4JJavaError = OSError

# With this option, recent S3A versions create files with a conditional PUT (HADOOP-19256). Others ignore it.
CONDITIONAL = "fs.option.create.conditional.overwrite"
CHUNK_BYTES = 1 << 20  # of one py4j call
# The errors of the loser of a race. hadoop-azure reports the server's answer: a conflict or a failed condition.
EXISTS = re.compile(
    r"^[\w.$]*(AlreadyExists|RemoteFileChanged)|Operation failed: .*\", 412, PUT,|, 409, PUT,.*AlreadyExists"
)
S3A_CLASS = "org.apache.hadoop.fs.s3a.S3AFileSystem"
# FileStatus.toString(). Parsing the text of a whole listing takes one py4j call instead of several per file.
STATUS = re.compile(r"Status\{path=(.*?); isDirectory=false; length=(\d+);.*?; modification_time=(\d+);", re.DOTALL)


def select_filesystem(path: str, spark: Any) -> files.Files:
    """Return the file system for a path in a classic Spark session. See `get_session_filesystem` for the rules."""
    hadoop = HadoopFiles(spark)
    scheme = hadoop.scheme(path)
    # Ctrl-C in a terminal also terminates the JVM, and the final checkpoint must still be written.
    if scheme == "file":
        return files.LocalFiles()
    if scheme not in OBJECT_SCHEMES or not is_remote(path):
        return hadoop
    connector = hadoop.find_filesystem_class_name(hadoop.scheme(hadoop.resolve_scheme(path)))
    if connector is None:
        return _open_filesystem(path, None, read_store_settings(spark, path))
    if connector == S3A_CLASS and find_spec("obstore"):
        options = hadoop.translate_s3a_settings(urlsplit(path).netloc)
        if options is not None:
            return _open_filesystem(path, options, StoreSettings(path))
    return hadoop


class HadoopFiles:
    """Reads, writes and lists files through Spark's Hadoop client. Paths without a scheme refer to `fs.defaultFS`.

    Contents are transferred through a local temporary file, because py4j's text protocol is slow for binary data.
    If the application encrypts its disks, they go through py4j nevertheless.
    """

    def __init__(self, spark: Any) -> None:
        self._may_use_disk = not read_security(spark).encrypts_disks
        self._jvm: Any = spark._jvm
        self._conf: Any = spark._jsparkSession.sessionState().newHadoopConf()
        # py4j searches the whole class path for each part of a dotted name, which costs more than most file operations.
        self._path_class: Any = getattr(self._jvm, "org.apache.hadoop.fs.Path")

    def scheme(self, path: str) -> str:
        """Return the scheme of the file system that holds `path`, such as "hdfs"."""
        scheme = self.to_hadoop_path(path).toUri().getScheme()
        return str(scheme or self._jvm.org.apache.hadoop.fs.FileSystem.getDefaultUri(self._conf).getScheme())

    def find_filesystem_class_name(self, scheme: str) -> str | None:
        """Return the name of the Java class that implements a URL scheme, or None if it is not installed."""
        try:
            return str(self._jvm.org.apache.hadoop.fs.FileSystem.getFileSystemClass(scheme, self._conf).getName())
        except Py4JJavaError:
            return None

    def resolve_scheme(self, path: str) -> str:
        """Replace `s3:` or `s3n:` with `s3a:`, unless the platform has a connector for that scheme."""
        scheme, _, rest = path.partition("://")
        needs_s3a = rest and scheme in ("s3", "s3n") and not self.find_filesystem_class_name(scheme)
        return f"s3a://{rest}" if needs_s3a else path

    def translate_s3a_settings(self, bucket: str) -> dict[str, str] | None:
        """Convert a bucket's Hadoop `fs.s3a.*` settings to options for direct S3 access.

        Return None if the bucket has settings beyond keys, endpoint and region, which are best left to S3A.
        """
        settings = read_hadoop_configuration(self._jvm, self._conf, f"s3a://{bucket}")
        return None if settings.prefers_connector or settings.unsupported or settings.unwritable else settings.options

    def get_hdfs_client_settings(self) -> dict[str, str]:
        """Return the settings that another HDFS client needs to find the name nodes and to authenticate."""
        names = self._conf.getValByRegex(HDFS_CLIENT_SETTINGS).keySet().toString()[1:-1].split(", ")
        return {name: str(self._conf.get(name)) for name in names if name}

    def to_token_url(self, path: str) -> str:
        """On a cluster with Kerberos, address an HDFS path by the name that its delegation token was issued for.

        That is the name node's IP address by default. deltalake finds a token only under the exact name in the URL.
        """
        if not path.startswith("hdfs:") or self._conf.get("hadoop.security.authentication").lower() != "kerberos":
            return path
        with _translate_java_errors(path):
            service = str(self.get_filesystem(path).getCanonicalServiceName())
        return path if service.startswith("ha-hdfs:") else re.sub(r"^hdfs:(//[^/]*)?", f"hdfs://{service}", path)

    def qualify(self, path: str) -> str:
        """Return a path as a complete URL, with the default file system and the working directory filled in."""
        with _translate_java_errors(path):
            return str(self.get_filesystem(path).makeQualified(self.to_hadoop_path(path)).toString())

    def walk(self, path: str) -> Iterator[files.FileInfo]:
        """Yield all files under a folder, from one recursive listing."""
        with _translate_java_errors(path):
            system, root = self.get_filesystem(path), self.to_hadoop_path(path)
            statuses = self._jvm.org.apache.hadoop.util.functional.RemoteIterators.toList(system.listFiles(root, True))
            entries, prefix = STATUS.findall(statuses.toString()), system.makeQualified(root).toString().rstrip("/")
            if len(entries) != statuses.size():  # a connector with its own text format
                entries = [(s.getPath().toString(), s.getLen(), s.getModificationTime()) for s in statuses]
        for name, size, modified in entries:
            yield files.FileInfo(name.removeprefix(prefix).lstrip("/"), int(size), int(modified))

    def read_access(self, path: str) -> Access:
        """Return the permissions of a file or folder."""
        with _translate_java_errors(path):
            system, target = self.get_filesystem(path), self.to_hadoop_path(path)
            status = system.getFileStatus(target)
            acl = system.getAclStatus(target).getEntries() if status.hasAcl() else None
            return Access(status.getPermission().toShort(), status.getOwner(), status.getGroup(), acl)

    def set_access(self, path: str, access: Access) -> None:
        """Give a file or folder these permissions, as far as this account and the file system allow."""
        system, target = self.get_filesystem(path), self.to_hadoop_path(path)
        current = self.read_access(path)
        mode = access.mode if current.group == access.group else limit_group(access.mode)
        for owner in (None, access.owner) if current[1:3] != access[1:3] else ():  # only a superuser may set the owner
            with suppress(Py4JJavaError):
                system.setOwner(target, owner, access.group)
                mode = access.mode
        with suppress(Py4JJavaError):
            if current.acl is not None:
                system.removeAcl(target)
            if access.acl is not None:
                system.modifyAclEntries(target, access.acl)
        with suppress(Py4JJavaError):
            system.setPermission(target, self._jvm.org.apache.hadoop.fs.permission.FsPermission(mode))

    def is_fixed(self, path: str) -> bool:
        """Return whether a folder cannot be renamed, or a replacement would lose its encryption zone or snapshots."""
        if self.scheme(path) in OBJECT_SCHEMES or not self.exists(path):
            return False
        system, target = self.get_filesystem(path), self.to_hadoop_path(path)
        status = system.getFileStatus(target)
        with suppress(Py4JJavaError):
            system.access(target.getParent(), self._jvm.org.apache.hadoop.fs.permission.FsAction.WRITE)
            is_zone = status.isEncrypted() and not system.getFileStatus(target.getParent()).isEncrypted()
            return bool(is_zone or status.isSnapshotEnabled())
        return bool(status.isDirectory())

    def read_bytes(self, path: str) -> bytes:
        size = self.size(path)
        with _translate_java_errors(path):
            system = self.get_filesystem(path)
            source = self.to_hadoop_path(path)
            if not self._may_use_disk:
                read = self._jvm.org.apache.commons.io.IOUtils.toByteArray
                with closing(system.open(source)) as f:
                    return b"".join(read(f, min(CHUNK_BYTES, size - start)) for start in range(0, size, CHUNK_BYTES))
            with tempfile.TemporaryDirectory() as scratch:
                copy = Path(scratch, "data")
                system.copyToLocalFile(False, source, self.to_hadoop_path(f"file://{copy}"), True)
                return copy.read_bytes()

    def size(self, path: str) -> int:
        self._require_existing(path)
        with _translate_java_errors(path):
            status = self.get_filesystem(path).getFileStatus(self.to_hadoop_path(path))
        if not status.isFile():
            raise files.NotARegularFileError(errno.EINVAL, "The path is a folder, not a file", path)
        return int(status.getLen())

    def room(self, path: str) -> int:
        with _translate_java_errors(path):
            return int(self.get_filesystem(path).getStatus().getRemaining())

    def create(self, path: str, data: bytes) -> bool:
        with _translate_java_errors(path):
            target = self.to_hadoop_path(path)
            is_s3 = self.scheme(path) in S3_SCHEMES
            is_atomic = not is_s3 or self.get_filesystem(path).hasPathCapability(target, CONDITIONAL)
            claim = nullcontext() if is_atomic else claim_path(self, path)
            try:
                with claim, self._open_for_exclusive_creation(path) as system:
                    builder = system.createFile(target).overwrite(False).recursive()
                    out = builder.opt(CONDITIONAL, True).build()
                    out.write(bytearray(data))
                    out.close()
            except Py4JJavaError as e:
                if EXISTS.search(e.java_exception.toString()):
                    return False
                raise
        return True

    def write_bytes(self, path: str, data: bytes) -> None:
        temporary = files.make_temporary_path(path)
        with _translate_java_errors(path):
            system = self.get_filesystem(path)
            target = self.to_hadoop_path(path)
            exists = system.exists(target)
            if exists and system.getFileStatus(target).isDirectory():
                raise files.PathIsFolderError(f"Cannot write the file {path}: it is a folder.")
            try:
                self._upload(system, temporary, data)
                if exists:
                    self.set_access(temporary, self.read_access(path))
                if self.scheme(path) == "hdfs":
                    option = self._jvm.org.apache.hadoop.fs.Options.Rename.OVERWRITE
                    options = self._jvm.java.lang.reflect.Array.newInstance(option.getClass(), 1)
                    options[0] = option
                    system.rename(self.to_hadoop_path(temporary), target, options)
                # Some file systems cannot rename onto an existing file. There the path is briefly missing, but a
                # reader never sees a partial file.
                elif not system.rename(self.to_hadoop_path(temporary), target):
                    system.delete(target, False)
                    self._rename(system, temporary, path)
            finally:
                system.delete(self.to_hadoop_path(temporary), False)

    def exists(self, path: str) -> bool:
        with _translate_java_errors(path):
            return bool(self.get_filesystem(path).exists(self.to_hadoop_path(path)))

    def listdir(self, path: str) -> list[str]:
        self._require_existing(path)
        with _translate_java_errors(path):
            entries = self.get_filesystem(path).listStatus(self.to_hadoop_path(path))
            return sorted(entry.getPath().getName() for entry in entries)

    def mkdirs(self, path: str) -> None:
        with _translate_java_errors(path):
            if not self.get_filesystem(path).mkdirs(self.to_hadoop_path(path)):
                raise files.StorageError(f"Cannot create the folder {path}. Check its permissions.")

    def delete(self, path: str) -> None:
        with _translate_java_errors(path):
            self.get_filesystem(path).delete(self.to_hadoop_path(path), True)

    def rename(self, source: str, target: str) -> None:
        if self.exists(target):  # Hadoop would move the source into a folder that exists
            raise files.PathExistsError(f"Cannot rename {source}: {target} exists.")
        with _translate_java_errors(source):
            self._rename(self.get_filesystem(source), source, target)

    def _require_existing(self, path: str) -> None:
        """Raise PathNotFoundError if `path` does not exist.

        This avoids a Java exception, which PySpark needs dozens of class lookups to classify. Object stores are not
        checked, because they bill each request and may permit only listings.
        """
        if self.scheme(path) not in OBJECT_SCHEMES and not self.exists(path):
            raise files.PathNotFoundError(errno.ENOENT, "No such file or folder", redact_text(path))

    def _open_for_exclusive_creation(self, path: str) -> AbstractContextManager[Any]:
        """Return a Java FileSystem on which only one of two concurrent creations of a file succeeds.

        On a Blob endpoint, hadoop-azure by default looks whether the file exists and then writes unconditionally.
        Hadoop's cached instance would ignore another setting.
        """
        system = self.get_filesystem(path)
        if not system.getClass().getName().startswith("org.apache.hadoop.fs.azurebfs."):
            return nullcontext(system)
        hadoop = self._jvm.org.apache.hadoop
        conf = hadoop.conf.Configuration(system.getConf())
        conf.set("fs.azure.enable.create.blob.idempotency", "false")
        return closing(hadoop.fs.FileSystem.newInstance(system.getUri(), conf))

    def _upload(self, filesystem: Any, path: str, data: bytes) -> None:
        if not self._may_use_disk:
            with closing(filesystem.create(self.to_hadoop_path(path), True)) as out:
                for start in range(0, len(data), CHUNK_BYTES):
                    out.write(bytearray(data[start : start + CHUNK_BYTES]))
            return
        with tempfile.TemporaryDirectory() as scratch:
            copy = Path(scratch, "data")
            copy.write_bytes(data)
            filesystem.copyFromLocalFile(False, True, self.to_hadoop_path(f"file://{copy}"), self.to_hadoop_path(path))

    def _rename(self, filesystem: Any, source: str, target: str) -> None:
        if not filesystem.rename(self.to_hadoop_path(source), self.to_hadoop_path(target)):
            error = files.StorageError if filesystem.exists(self.to_hadoop_path(source)) else files.PathNotFoundError
            raise error(
                f"Cannot rename {source} to {target}. Check that the source exists and the target folder is writable."
            )

    def to_hadoop_path(self, path: str) -> Any:
        # Hadoop rejects "s3a://bucket" without a trailing slash as a relative path.
        return self._path_class(re.sub(r"^(\w+://[^/]+)$", r"\1/", self.resolve_scheme(path)))

    def get_filesystem(self, path: str) -> Any:
        """Return the Java FileSystem for a path. For local paths use the raw one, which writes no .crc files."""
        system = self.to_hadoop_path(path).getFileSystem(self._conf)
        return system.getRawFileSystem() if self.scheme(path) == "file" else system


@contextmanager
def _translate_java_errors(path: str) -> Iterator[None]:
    """Convert Java exceptions to FileNotFoundError or OSError."""
    try:
        yield
    except Py4JJavaError as e:
        java = e.java_exception
        missing = java.getClass().getName().endswith(("FileNotFoundException", "NoSuchFileException"))
        error_type = files.PathNotFoundError if missing else files.StorageError
        raise error_type(redact_text(f"{path}: {java.toString()}")) from e
