"""Download source files, or accept those that were downloaded by hand, and verify them."""

from __future__ import annotations

import hashlib
import shutil
import tarfile
import urllib.error
import urllib.request
import zipfile
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from bench.data._staging import stage
from bench.data.errors import PreparationError

TIMEOUT_S = 60  # without any data, not for the whole file


@dataclass(frozen=True)
class Source:
    """A public file and its name among the downloads. An archive has no checksum, since its host may repack it."""

    name: str
    url: str
    sha256: str | None = None


def fetch(source: Source, folder: Path, *, offline: bool = False) -> Path:
    """Return the verified file in `folder`, after downloading it if it is missing."""
    path = folder / source.name
    by_hand = f"Download {source.url} by hand, and save it as {path}."
    if path.exists():
        _verify(source, path, by_hand)
        return path
    if offline:
        raise PreparationError(f"--offline needs every source file, but {source.name} is missing. {by_hand}")
    print(f"downloading {source.url}", flush=True)
    with stage(path) as staged:
        try:
            _download(source.url, staged)
        except (OSError, HTTPException) as error:
            if isinstance(error, urllib.error.HTTPError):
                error.close()
            raise PreparationError(f"The download of {source.name} failed ({error}). {by_hand}") from error
        _verify(source, staged, by_hand)
    return path


def _download(url: str, path: Path) -> None:
    with urllib.request.urlopen(url, timeout=TIMEOUT_S) as reply, path.open("wb") as file:
        shutil.copyfileobj(reply, file)
        # Reads of a given size end silently when the connection closes early.
        length = reply.headers.get("Content-Length")
        if length is not None and file.tell() != int(length):
            raise ConnectionError(f"got {file.tell()} of {length} bytes")


def _verify(source: Source, path: Path, fix: str) -> None:
    if source.sha256 is not None:
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
        if digest != source.sha256:
            raise PreparationError(f"{source.name} must have the SHA-256 {source.sha256}; got {digest}. {fix}")
    elif not (zipfile.is_zipfile(path) or tarfile.is_tarfile(path)):
        raise PreparationError(f"{source.name} must be an archive; got {path.stat().st_size} other bytes. {fix}")
