"""Memory, CPUs, disks and descriptors available to this process, within the limits of containers (cgroup v1 and v2).

`sparkdl doctor` sends this module to executors that may lack sparkdl, so it uses only the standard library.
"""

from __future__ import annotations

import errno
import math
import os
import resource
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

BASE_BYTES = 200 << 20  # memory that a worker needs in addition to parameters, gradients and optimizer state

PROC = "/proc"
PROCESS_LIMITS = {"VmSize": resource.RLIMIT_AS, "VmData": resource.RLIMIT_DATA}  # by the field that counts their use
# Limit file, usage file, and the keys in memory.stat of the page cache and its unwritten part: cgroup v2, then v1.
MEMORY_FILES = (
    ("memory.max", "memory.current", ("active_file", "inactive_file"), ("file_dirty", "file_writeback")),
    (
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
        ("total_active_file", "total_inactive_file"),
        ("total_dirty", "total_writeback"),
    ),
)
CPU_FILES = (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"))


def available_memory() -> int:
    """Return the number of bytes that this process can still allocate.

    This is the minimum of the host's available memory, the headroom of every enclosing cgroup, and RLIMIT_AS.

    Raises:
        OSError: If /proc/meminfo cannot be read, for example on macOS.
    """
    lines = (line.split() for line in Path(PROC, "meminfo").read_text().splitlines())
    limits = [1024 * int(words[1]) for words in lines if words[0] == "MemAvailable:"]
    for group in _find_cgroups("memory"):
        for limit, usage, *keys in MEMORY_FILES:
            with suppress(OSError, ValueError):  # the other cgroup version, or "max" for no limit
                limits.append(int((group / limit).read_text()) - int((group / usage).read_text()))
                statistics = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
                cached, unwritten = (sum(int(statistics.get(key, 0)) for key in each) for each in keys)
                limits[-1] += max(0, cached - unwritten)
    address_space = resource.getrlimit(resource.RLIMIT_AS)[0]
    return max(0, min(limits if address_space == resource.RLIM_INFINITY else [*limits, address_space]))


def measure_process_headroom() -> int:
    """Return the bytes that `ulimit -v` and `ulimit -d` leave this process. Raise OSError or KeyError off Linux."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    limits = {field: resource.getrlimit(limit)[0] for field, limit in PROCESS_LIMITS.items()}
    left = [n - 1024 * int(status[field].split()[0]) for field, n in limits.items() if n != resource.RLIM_INFINITY]
    return max(0, min(left, default=sys.maxsize))


def available_cpus() -> int:
    """Return the number of CPUs allowed by the affinity mask and by every enclosing cgroup's quota, rounded up."""
    cpus = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group in _find_cgroups("cpu"):
        for names in CPU_FILES:
            with suppress(OSError, ValueError):  # the other cgroup version, or "max" for no quota
                quota, period = (int(word) for name in names for word in (group / name).read_text().split())
                if quota > 0:
                    cpus = min(cpus, math.ceil(quota / period))
    return cpus


def get_descriptor_limits() -> tuple[int, int]:
    """Return the soft and the hard limit on open files."""
    soft, hard = (sys.maxsize if n == resource.RLIM_INFINITY else n for n in resource.getrlimit(resource.RLIMIT_NOFILE))
    return soft, hard


def count_open_descriptors() -> int:
    """Count the file descriptors that this process has open."""
    try:
        return len(os.listdir("/dev/fd"))
    except OSError as error:
        return get_descriptor_limits()[0] if is_out_of_descriptors(error) else 0


def is_out_of_descriptors(error: BaseException) -> bool:
    """Return whether an error means that no further file or socket can be opened."""
    return isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE)


def _find_cgroups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and of its visible ancestors, any of which may set a limit."""
    try:
        memberships = [line.split(":", 2) for line in Path(PROC, "self/cgroup").read_text().splitlines()]
        mounts = [line.split() for line in Path(PROC, "self/mountinfo").read_text(errors="replace").splitlines()]
    except OSError:
        return
    paths = {name: Path(path) for _, names, path in memberships for name in names.split(",")}  # v2 has the name ""
    for _, _, _, root, mount_point, *_, file_system, _, options in mounts:
        if file_system == "cgroup2" or (file_system == "cgroup" and controller in options.split(",")):
            path = paths.get("" if file_system == "cgroup2" else controller, Path(root))
            # A container mounts only its own subtree, which starts at `root`.
            relative = path.relative_to(root) if path.is_relative_to(root) else Path()
            yield from (mount_point / folder for folder in (relative, *relative.parents))


def list_local_dirs() -> list[str]:
    """Return this process's scratch folders, which are usually one per disk.

    Spark derives a Python worker's SPARK_LOCAL_DIRS from spark.local.dir or YARN's folders. A driver on YARN has only
    LOCAL_DIRS.
    """
    on_yarn = os.environ.get("LOCAL_DIRS", "") if "CONTAINER_ID" in os.environ else ""
    listed = os.environ.get("SPARK_LOCAL_DIRS") or on_yarn
    return [folder for folder in listed.split(",") if folder] or [tempfile.gettempdir()]


def is_cluster_driver() -> bool:
    """Return whether this process is a Spark driver in a container of YARN or Kubernetes."""
    in_container = not os.environ.keys().isdisjoint(("SPARK_YARN_STAGING_DIR", "SPARK_DRIVER_BIND_ADDRESS"))
    return in_container and "PYSPARK_GATEWAY_PORT" in os.environ
