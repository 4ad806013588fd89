"""Encryption of temporary files, for `spark.io.encryption.enabled`.

A file is a random 16-byte initial counter, followed by its content in AES-256-CTR. That is the mode that Spark uses,
and it allows reading any range of bytes. Keys exist only in memory and in Spark's own encrypted blocks.
"""

from __future__ import annotations

import io
import os
import secrets
import tempfile
from collections.abc import Iterable
from typing import Any

from sparkdl._base.security import DISK_KEY, get_security
from sparkdl.errors import ConfigError, require_package
from sparkdl.storage.files import LocalFiles

BLOCK = 16  # bytes of an AES block, and of the header
MEMORY_FOLDER = "/dev/shm"


def generate_key() -> str:
    """Return a new key in hexadecimal."""
    return secrets.token_hex(32)


def encrypt(key: str, data: bytes) -> bytes:
    """Return the content of an encrypted file for `data`."""
    header = secrets.token_bytes(BLOCK)
    return header + bytes(_create_cipher(key, header).update(data))


def decrypt(key: str, data: bytes) -> bytes:
    """Undo `encrypt`."""
    return bytes(_create_cipher(key, data[:BLOCK]).update(memoryview(data)[BLOCK:]))


class EncryptingWriter(io.RawIOBase):
    """Writes a new encrypted file from start to end."""

    def __init__(self, path: str, key: str) -> None:
        header = secrets.token_bytes(BLOCK)
        self._file: Any = io.BytesIO()  # `close` also runs if this constructor fails
        self._cipher = _create_cipher(key, header)
        self._file = open(path, "wb")  # noqa: SIM115
        self._file.write(header)

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        return int(self._file.write(self._cipher.update(memoryview(data).cast("B"))))

    def close(self) -> None:
        super().close()
        self._file.close()


class DecryptingReader(io.RawIOBase):
    """Reads an encrypted file, in sequence or by ranges. Offsets do not count the header."""

    def __init__(self, path: str, key: str) -> None:
        self._key = key
        self._position = 0
        self._file: Any = io.BytesIO()  # `close` also runs if this constructor fails
        self._file = open(path, "rb", buffering=0)  # noqa: SIM115
        self._counter = int.from_bytes(self._file.read(BLOCK), "big")
        self.size = max(0, os.fstat(self._file.fileno()).st_size - BLOCK)

    def readable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def read(self, size: int = -1) -> bytes:
        remaining = self.size - self._position
        (data,) = self.read_ranges([self._position], [remaining if size < 0 else min(size, remaining)])
        self._position += len(data)
        return data

    def read_ranges(self, starts: Iterable[int], sizes: Iterable[int]) -> list[bytes]:
        """Return the decrypted bytes of each range. Several threads may call this at once."""
        cipher = _create_cipher(self._key, bytes(BLOCK))
        descriptor = self._file.fileno()
        parts = []
        for start, size in zip(starts, sizes, strict=True):
            block, skipped = divmod(start, BLOCK)
            cipher.reset_nonce(((self._counter + block) % (1 << 8 * BLOCK)).to_bytes(BLOCK, "big"))
            parts.append(cipher.update(os.pread(descriptor, skipped + size, BLOCK + start - skipped))[skipped:])
        return parts

    def close(self) -> None:
        super().close()
        self._file.close()


class EncryptedLocalFiles(LocalFiles):
    """The local disk, for a temporary folder whose files only this object can read."""

    def __init__(self) -> None:
        self._key = generate_key()

    def read_bytes(self, path: str) -> bytes:
        return decrypt(self._key, super().read_bytes(path))

    def size(self, path: str) -> int:
        return super().size(path) - BLOCK

    def create(self, path: str, data: bytes) -> bool:
        return super().create(path, encrypt(self._key, data))

    def write_bytes(self, path: str, data: bytes) -> None:
        super().write_bytes(path, encrypt(self._key, data))


def open_temporary_files() -> LocalFiles:
    """Return the file system for a temporary folder, which encrypts if the Spark application does."""
    return EncryptedLocalFiles() if get_security().encrypts_disks else LocalFiles()


def create_plain_temporary_folder() -> tempfile.TemporaryDirectory[str]:
    """Create a folder for files that are opened by path. If the Spark application encrypts its disks, it is in memory.

    Raises:
        ConfigError: If it must be in memory, and this host has no such file system.
    """
    if not get_security().encrypts_disks:
        return tempfile.TemporaryDirectory(prefix="sparkdl-")
    if not os.access(MEMORY_FOLDER, os.W_OK):
        raise ConfigError(
            f"If {DISK_KEY} is on or hidden, a model object is passed on through {MEMORY_FOLDER}, which is not "
            "writable here. Save the model and give its path instead."
        )
    return tempfile.TemporaryDirectory(prefix="sparkdl-", dir=MEMORY_FOLDER)


def _create_cipher(key: str, counter: bytes) -> Any:
    """Return a cipher whose `update` both encrypts and decrypts."""
    with require_package("cryptography", DISK_KEY):
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

    return Cipher(algorithms.AES(bytes.fromhex(key)), modes.CTR(counter)).encryptor()
