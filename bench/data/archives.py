"""Read files from ZIP and tar archives, without unpacking anything to disk."""

from __future__ import annotations

import tarfile
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from bench.data.errors import PreparationError


def read_members(archive: Path, pattern: str) -> Iterator[tuple[PurePosixPath, bytes]]:
    """Yield the files whose paths end with a glob pattern, sorted by path so that packing cannot change a split."""
    read = _read_zip if archive.suffix == ".zip" else _read_tar
    fix = "Delete it, and run the command again."
    is_found = False
    try:
        for name, content in read(archive, pattern):
            is_found = True
            yield PurePosixPath(name), content
    except (zipfile.BadZipFile, tarfile.TarError, zlib.error, EOFError) as error:
        raise PreparationError(f"{archive} must be an intact archive; got: {error}. {fix}") from error
    if not is_found:
        raise PreparationError(f"{archive} must contain {pattern}; it has no such file. {fix}")


def _read_zip(path: Path, pattern: str) -> Iterator[tuple[str, bytes]]:
    with zipfile.ZipFile(path) as archive:
        for name in sorted(archive.namelist()):
            if PurePosixPath(name).match(pattern):
                yield name, archive.read(name)


def _read_tar(path: Path, pattern: str) -> Iterator[tuple[str, bytes]]:
    # A compressed tar file has no random access, so the files are sorted in memory.
    files = {}
    with tarfile.open(path) as archive:
        for member in archive:
            if member.isfile() and PurePosixPath(member.name).match(pattern):
                file = archive.extractfile(member)
                assert file is not None
                files[member.name] = file.read()
    yield from sorted(files.items())
