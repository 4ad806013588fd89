"""Set up shared memory between ranks over an authenticated connection.

One rank creates an anonymous memory file (memfd) that contains a random token. The others open it through /proc and
check the token, which succeeds only with the same kernel, PID namespace and user, regardless of host names. The file
has no name, so a killed process leaks nothing and /dev/shm does not limit its size.
"""

from __future__ import annotations

import mmap
import os
import platform
import secrets
import stat
import struct
import tempfile
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import numpy as np

from sparkdl._base.security import get_security
from sparkdl._base.typing import Array
from sparkdl.comm.executor import compile_schedule, execute_schedule
from sparkdl.comm.schedules import CollectiveSchedule
from sparkdl.comm.schedules.base import _RankSubsetSchedule
from sparkdl.comm.schedules.tree import tree_broadcast, tree_schedule
from sparkdl.comm.transport import _memfd
from sparkdl.comm.transport.base import Transport
from sparkdl.comm.transport.shared_memory import CONTROL_BYTES, SharedMemoryChannel
from sparkdl.comm.transport.wake_event import WakeEvent

Sharing = Generator[tuple[bytes, int], bytes, SharedMemoryChannel | None]

_TOKEN_BYTES = 32
_TOKEN_AT = CONTROL_BYTES - _TOKEN_BYTES  # the end of the control page, far from its counters
_OFFER = struct.Struct(f"<qqqq{_TOKEN_BYTES}s")  # process, descriptors of memory and wake event, bytes, token
_ANSWER = struct.Struct("<?qq")  # accepted, process, descriptor of the wake event


def supports_shared_memory() -> bool:
    """Return whether shared-memory channels are supported. They need Linux and x86-64 store ordering."""
    return _memfd.memfd_create is not None and platform.machine() == "x86_64"


def get_host_and_container_id() -> str:
    """Return an id that is equal for processes on the same host and in the same container, or "" if unavailable.

    The id combines the kernel's boot id with the network and PID namespaces.
    """
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return "/".join([boot_id, *(str(os.stat(f"/proc/self/ns/{kind}").st_ino) for kind in ("net", "pid"))])
    except OSError:
        return ""


def offer_shared_memory(ring_bytes: int, wake_event: WakeEvent) -> Sharing:
    """Create shared memory and offer it to a connecting peer.

    Yield the handshake messages, and return the shared-memory connection, or None if it cannot be set up.
    """
    size, token = CONTROL_BYTES + 2 * ring_bytes, secrets.token_bytes(_TOKEN_BYTES)
    descriptor, memory = _create_anonymous_memory(size, token)
    try:
        offer = _OFFER.pack(os.getpid(), descriptor, wake_event.write_end, size, token)
        accepted, process, peer_event = _ANSWER.unpack((yield offer, _ANSWER.size))
    finally:
        if descriptor >= 0:
            os.close(descriptor)
    channel = None
    if accepted and memory is not None:
        with suppress(OSError):
            peer_fd = _open_peer_file(_build_proc_fd_path(process, peer_event), os.O_WRONLY)
            channel = SharedMemoryChannel(memory, 0, peer_fd)
    with _close_channel_on_error(channel):
        yield struct.pack("<?", channel is not None), 0
    return channel


def accept_shared_memory(wake_event: WakeEvent) -> Sharing:
    """Open the shared memory that a peer offers while connecting.

    Yield the handshake messages, and return the shared-memory connection, or None if it cannot be set up.
    """
    process, descriptor, peer_event, size, token = _OFFER.unpack((yield b"", _OFFER.size))
    channel = None
    with suppress(OSError, ValueError):
        memory = _map_peer_file(_build_proc_fd_path(process, descriptor), token, size)
        if memory is not None:
            wake_end = _open_peer_file(_build_proc_fd_path(process, peer_event), os.O_WRONLY)
            channel = SharedMemoryChannel(memory, 1, wake_end)
    with _close_channel_on_error(channel):
        confirmed = yield _ANSWER.pack(channel is not None, os.getpid(), wake_event.write_end), 1
    if channel is not None and not confirmed[0]:
        channel.close()
        channel = None
    return channel


def shared_zeros(t: Transport, nbytes: int, tag: int = 0) -> Array | None:
    """Allocate a zeroed uint8 array in memory that all ranks share. All ranks must call this together.

    If the memory cannot be shared, every rank gets None.

    A temporary file is used if the ranks cannot share an anonymous memory file, unless files must be encrypted.
    /dev/shm is never used.
    """
    ranks, size = range(t.size), CONTROL_BYTES + nbytes
    memory = map_shared_memory(t, ranks, size, tag)
    if memory is None and not get_security().encrypts_disks:
        memory = map_shared_memory(t, ranks, size, tag, on_disk=True)
    return None if memory is None else np.frombuffer(memory, np.uint8, offset=CONTROL_BYTES)


def map_shared_memory(
    t: Transport, members: Sequence[int], size: int, tag: int, *, on_disk: bool = False
) -> mmap.mmap | None:
    """Create a memory mapping of `size` bytes that is shared by the ranks listed in `members`.

    These ranks must call this together. If any of them fails, all get None. If `on_disk` is true, the mapping is
    backed by a file instead of anonymous memory.
    """

    def run_on_members(schedule: CollectiveSchedule, vec: Array) -> None:
        subset = _RankSubsetSchedule(tuple(members), schedule)
        execute_schedule(t, compile_schedule(subset, t.rank, t.size, vec.size, vec.size), vec, "max", tag)

    record = struct.Struct(f"<{4096 if on_disk else 32}s{_TOKEN_BYTES}s")  # path of the file, token
    invitation = np.empty(record.size, np.uint8)
    with ExitStack() as stack:
        if t.rank == members[0]:
            token = secrets.token_bytes(_TOKEN_BYTES)
            path, memory = _create_memory_mapped_file(stack, size, token, on_disk)
            record.pack_into(invitation.data, 0, os.fsencode(path), token)
        run_on_members(tree_broadcast, invitation)
        if t.rank != members[0]:
            name, token = record.unpack(invitation.tobytes())
            memory = _map_peer_file(os.fsdecode(name.rstrip(b"\0")), token, size)
        failed = np.array([memory is None], np.uint8)
        run_on_members(tree_schedule, failed)
    return None if failed[0] else memory


def _create_memory_mapped_file(
    stack: ExitStack, size: int, token: bytes, on_disk: bool
) -> tuple[str, mmap.mmap | None]:
    """Create a memory-mapped file and return (path, mapping). The mapping is None on failure.

    Other processes can open the path until the ExitStack `stack` closes.
    """
    if not on_disk:
        descriptor, memory = _create_anonymous_memory(size, token)
        if memory is not None:
            stack.callback(os.close, descriptor)
        return _build_proc_fd_path(os.getpid(), descriptor), memory
    with suppress(OSError):
        file = stack.enter_context(tempfile.NamedTemporaryFile(prefix="sparkdl-"))  # noqa: SIM115
        file.truncate(size)
        if hasattr(os, "posix_fallocate"):  # on a full disk, writing to a sparse mapping would raise SIGBUS
            os.posix_fallocate(file.fileno(), 0, size)
        memory = mmap.mmap(file.fileno(), size)
        memory[_TOKEN_AT:CONTROL_BYTES] = token
        return file.name, memory
    return "", None


def _build_proc_fd_path(pid: int, fd: int) -> str:
    return f"/proc/{pid}/fd/{fd}"


def _create_anonymous_memory(size: int, token: bytes) -> tuple[int, mmap.mmap | None]:
    """Create an anonymous memory file and return (descriptor, mapping), or (-1, None) on failure."""
    if (descriptor := _memfd.create_memory_file()) < 0:
        return -1, None
    try:
        os.ftruncate(descriptor, size)
        memory = mmap.mmap(descriptor, size)
    except OSError:
        os.close(descriptor)
        return -1, None
    memory[_TOKEN_AT:CONTROL_BYTES] = token
    return descriptor, memory


def _map_peer_file(path: str, token: bytes, size: int) -> mmap.mmap | None:
    """Memory-map a peer process's file. Return None on failure, or if it lacks the identifying random `token`."""
    with suppress(OSError, ValueError):  # ValueError where the file is shorter
        opened = _open_peer_file(path, os.O_RDWR)
        try:
            memory = mmap.mmap(opened, size)
        finally:
            os.close(opened)
        if memory[_TOKEN_AT:CONTROL_BYTES] == token:
            return memory
    return None


def _open_peer_file(path: str, flags: int) -> int:
    """Open another process's pipe (O_WRONLY) or memory file, after checking its file type."""
    is_kind = stat.S_ISFIFO if flags == os.O_WRONLY else stat.S_ISREG
    if not is_kind(os.stat(path).st_mode):
        raise FileNotFoundError(f"Cannot share memory with a peer process: {path} is not a memory file or pipe")
    return os.open(path, flags | os.O_NONBLOCK)


@contextmanager
def _close_channel_on_error(channel: SharedMemoryChannel | None) -> Iterator[None]:
    try:
        yield
    except BaseException:
        if channel is not None:
            channel.close()
        raise
