"""The on-disk cache of machine code, shared by all processes of a user on one host.

Each file holds one kernel for one argument signature: a SHA-256 checksum followed by numba's pickle of the machine
code. The folder name identifies the format version and the compilation target, and the file name identifies the source
code, so outdated files are never read. Files are written atomically, and reach other hosts only as part of the user's
own Python environment or Spark job. On those hosts, code that was compiled for the CPU's instruction set level is used
if there is none for the exact CPU model.

Loading a file executes its content. Files are therefore ignored unless they belong to the current user, root or the
owner of the installed package or Python environment, and are not world-writable.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import os
import pickle
import stat
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from sparkdl._base.logs import inform
from sparkdl.compiled.fingerprint import _hash_portable_target, hash_compile_target, hash_source, list_kernel_modules

log = logging.getLogger(__name__)

FORMAT_VERSION = 3
LOCK_TIMEOUT_S = 60.0  # after this, assume that the lock's holder hangs, and compile without the lock
PACKAGE_ROOT = Path(__file__).parent / "__pycache__"  # filled by `python -m sparkdl.compiled`
# Below `sys.prefix`, and filled by `sparkdl pack`. A package that is shipped as a zip file finds it too.
ENVIRONMENT_FOLDER = "share/sparkdl"
CHECKSUM_BYTES = 32

_load_received: Callable[[], Mapping[str, Any]] = dict  # set by `receive_kernels`


@functools.cache
def find_writable_folder(*, prefer_package: bool = False) -> Path | None:
    """Create and return the first cache folder that is writable and trusted, or None if there is none.

    Args:
        prefer_package: Try the installed package's folder before the user's cache, so that the machine code becomes
            part of a container image or a packed environment.
    """
    for root in _list_cache_roots(prefer_package):
        folder = root / _make_cache_folder_name()
        with suppress(OSError):
            root.mkdir(mode=0o755, parents=True, exist_ok=True)
            folder.mkdir(mode=0o755, exist_ok=True)
            if _has_trusted_permissions(folder.lstat()):
                tempfile.TemporaryFile(dir=folder).close()
                return folder
    return None


def _list_cache_roots(prefer_package: bool) -> Iterator[Path]:
    if configured := os.environ.get("NUMBA_CACHE_DIR"):
        yield Path(configured).absolute()
    else:
        if prefer_package:
            yield PACKAGE_ROOT
        with suppress(RuntimeError):  # a container's user may have no home
            yield Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "sparkdl").absolute()
    name = f"sparkdl-{os.getuid()}"
    with suppress(OSError):
        yield Path(tempfile.gettempdir(), name)
    yield from (Path(root, name) for root in os.environ.get("SPARK_LOCAL_DIRS", "").split(",") if root)


def _iter_cache_folders() -> Iterator[Path]:
    """Yield the kernel cache folders to search: the writable folder and any read-only ones of higher priority."""
    environment = Path(sys.prefix, ENVIRONMENT_FOLDER)
    if (portable := _hash_portable_target()) is not None:
        # These come first, so that all hosts of a level round alike. Executors receive them from the same roots.
        roots = environment, *_list_cache_roots(prefer_package=True)
        yield from (root / _make_cache_folder_name(portable) for root in roots)
    yield environment / _make_cache_folder_name()
    for root in _list_cache_roots(prefer_package=True):
        yield (folder := root / _make_cache_folder_name())
        if folder == find_writable_folder():
            return


def list_cached_kernels() -> list[Path]:
    """List this host's cache files of the current source code, for any CPU. numba is not imported."""
    roots = Path(sys.prefix, ENVIRONMENT_FOLDER), *_list_cache_roots(prefer_package=True)
    paths = sorted(path for root in roots for path in root.glob(f"kernels-v{FORMAT_VERSION}-*/*-*-*.kernel"))
    return [path for path in paths if path.name.split("-")[-2] in map(hash_source, list_kernel_modules())]


def read_trusted_file(path: Path) -> bytes:
    """Return the content of a cache file, or empty bytes if it is missing or not trusted."""
    with suppress(OSError), os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        if _has_trusted_permissions(os.fstat(file.fileno())):
            return file.read()
    return b""


def receive_kernels(load: Callable[[], Mapping[str, Any]]) -> None:
    """Register `load` as the source of the kernel files that the local cache lacks.

    `load` returns the files as buffers keyed by "folder/name".
    """
    global _load_received
    _load_received = load


def _read_received_kernels() -> Mapping[str, Any]:
    """Return the cache files that this process has received, or none if their sender has removed them."""
    with suppress(OSError):
        return _load_received()
    return {}


def _iter_file_contents(name: str) -> Iterator[tuple[Path, bytes]]:
    for folder in _iter_cache_folders():
        yield folder / name, read_trusted_file(folder / name)
        yield folder / name, bytes(_read_received_kernels().get(f"{folder.name}/{name}", b""))


def _make_cache_folder_name(target: str | None = None) -> str:
    return f"kernels-v{FORMAT_VERSION}-{target or hash_compile_target()}"


def _has_trusted_permissions(info: os.stat_result) -> bool:
    owners = {0, os.getuid()}
    for path in (__file__, sys.prefix):
        with suppress(OSError):  # imported from a zip
            owners.add(os.stat(path).st_uid)
    return info.st_uid in owners and not info.st_mode & stat.S_IWOTH


class KernelCache:
    """The cache files of one kernel, with the methods that a numba dispatcher calls.

    numba's own cache does not notice changes in inlined functions, and its index files are not safe for concurrent
    writers.
    """

    cache_path = None  # read by numba's `Dispatcher.stats`

    def __init__(self, name: str) -> None:
        self.name = name

    def read(self, signature: tuple[Any, ...]) -> bytes | None:
        """Return the serialized machine code for the argument types, or None if no intact, trusted file exists."""
        for path, content in _iter_file_contents(self._make_file_name(signature)):
            if content[:CHECKSUM_BYTES] == _compute_checksum(path, content[CHECKSUM_BYTES:]):
                return content[CHECKSUM_BYTES:]
        return None

    def write(self, signature: tuple[Any, ...], payload: bytes) -> None:
        """Store serialized machine code. A failure is only logged, because the kernel still runs from memory."""
        name, folder = self._make_file_name(signature), find_writable_folder()
        if folder is None:
            _warn_not_cached("no cache folder is writable")
            return
        try:
            folder.mkdir(mode=0o755, parents=True, exist_ok=True)  # the cache may be deleted at any time
            with tempfile.TemporaryDirectory(dir=folder) as staging:
                path = Path(staging, name)
                path.write_bytes(_compute_checksum(folder / name, payload) + payload)
                with suppress(OSError):  # some mounts have fixed modes, which `read` checks
                    path.chmod(0o644)
                path.replace(folder / name)
        except OSError as error:
            _warn_not_cached(f"{folder}: {error.strerror}")

    def export(self, signature: tuple[Any, ...], root: Path) -> None:
        """Copy the cached machine code for the argument types, if there is any, into the cache below `root`."""
        if (payload := self.read(signature)) is not None:
            path = root / _make_cache_folder_name() / self._make_file_name(signature)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(_compute_checksum(path, payload) + payload)

    def load_overload(self, signature: tuple[Any, ...], target_context: Any) -> Any:
        """Return numba's cached compilation result for the argument types, or None on a cache miss."""
        from numba.core.compiler import CompileResult
        from numba.core.runtime.nrt import rtsys

        if (payload := self.read(signature)) is None:
            return None
        # Machine code needs only numba's runtime. Refreshing the context would import the compiler's whole library.
        rtsys.initialize(target_context)
        return CompileResult._rebuild(target_context, *pickle.loads(payload))  # type: ignore[no-untyped-call]

    def save_overload(self, signature: tuple[Any, ...], result: Any) -> None:
        """Store numba's compilation result for the argument types."""
        from numba.core.serialize import dumps

        if result.library.has_dynamic_globals:  # such code contains addresses of this process
            return
        code, *fields, environments = result._reduce()
        # An environment holds a linked function's Python objects. Loading even an empty one imports the function's
        # module, which for numba's versions of NumPy functions takes up to 13 MB and includes SciPy. Code that raises
        # an exception with runtime arguments needs an empty one too, and contains numba's message for its absence.
        content = pickle.dumps(code)
        used = tuple(
            env for env in environments if env.consts or f"missing Environment: {env.env_name}".encode() in content
        )
        self.write(signature, dumps((code, *fields, used)))  # type: ignore[no-untyped-call]

    def _make_file_name(self, signature: tuple[Any, ...]) -> str:
        return f"{self.name}-{hashlib.sha256(' '.join(map(str, signature)).encode()).hexdigest()[:12]}.kernel"


def _compute_checksum(path: Path, payload: bytes) -> bytes:
    """Hash a cache file's content together with its key, so that a misplaced file is rejected too."""
    return hashlib.sha256(f"{path.parent.name}/{path.name}".encode() + payload).digest()


@functools.cache
def _warn_not_cached(cause: str) -> None:
    inform(
        log,
        "Compiled kernels cannot be cached (%s), so every new process compiles them again. Set NUMBA_CACHE_DIR to a "
        "writable local folder (on Spark: spark.executorEnv.NUMBA_CACHE_DIR).",
        cause,
    )


@contextmanager
def hold_compile_lock(name: str, timeout_s: float = LOCK_TIMEOUT_S) -> Iterator[bool]:
    """Hold a named lock across threads and processes. Yield False if it is still taken after `timeout_s`.

    The lock only avoids duplicate compilation, so it is skipped where the file system cannot provide it.
    """
    from filelock import FileLock, Timeout

    is_taken = False
    with ExitStack() as stack:
        if (folder := find_writable_folder()) is not None:
            try:
                stack.enter_context(FileLock(folder / f"{name}.lock", timeout_s))
            except (OSError, NotImplementedError) as error:
                is_taken = isinstance(error, Timeout)
        yield not is_taken
