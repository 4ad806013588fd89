"""Anonymous memory files on Linux. Portable builds of Python, such as those of uv, lack `os.memfd_create`."""

from __future__ import annotations

import ctypes

_CLOSE_ON_EXEC = 1  # MFD_CLOEXEC

memfd_create = getattr(ctypes.CDLL(None), "memfd_create", None)


def create_memory_file() -> int:
    """Create an anonymous memory file, and return its descriptor, or -1 if the system has none or refuses it."""
    return -1 if memfd_create is None else int(memfd_create(b"sparkdl", _CLOSE_ON_EXEC))
