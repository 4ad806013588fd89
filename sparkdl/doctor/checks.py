"""Evaluate the environment and network measurements of the executors as "ok", "warning" or "error"."""

from __future__ import annotations

import math
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

from sparkdl.comm.descriptors import REMEDY, SPARE, count_rank_descriptors
from sparkdl.doctor.findings import CheckResult
from sparkdl.doctor.host import PACKAGES
from sparkdl.doctor.network import NetworkProbeResult

MAX_HOSTS_LISTED = 3  # per message
MIN_MEMORY_BYTES, MIN_SCRATCH_BYTES = 512 << 20, 2 << 30  # a worker needs 200 MB for its libraries alone
PYTHON_DESCRIPTORS = 16  # open in a Python worker or driver before a fit begins
MAX_CLOCK_SKEW_S = 1.0  # more skew affects logs, TLS certificates and the detection of new partitions
MIN_SPEED_RATIO = 0.75  # of the median speed
INSTALL = "install the packages on every node, or ship them with `sparkdl submit --environment`"
MIN_BFLOAT16_SPEEDUP = 1.25  # of a large product; a whole step gains less

Unknown = tuple[str]  # the error message of a failed probe


class HostInfo(NamedTuple):
    """The host and Python environment of one Spark task, as reported by `host.inspect_host`."""

    host: str
    python: str
    executable: str
    packages: Mapping[str, str | Unknown]
    sparkdl: str | Unknown
    kernels: str | Unknown
    blas_threads: int | Unknown
    memory_bytes: int | Unknown
    scratch: tuple[str, int] | Unknown
    max_open_files: int = sys.maxsize  # the hard limit, up to which a fit raises the soft one
    bfloat16_speedup: float | Unknown = 0.0  # 0 without the instruction


def check_hosts(
    host_infos: Sequence[HostInfo], driver: HostInfo, cpus: float, container_bytes: int | None
) -> list[CheckResult]:
    """Check the environment of every task and compare it with the driver's.

    Args:
        host_infos: One entry per task.
        driver: The driver's environment.
        cpus: Cores per task.
        container_bytes: Memory limit for each task's Python process, or None if the cluster manager sets none.
    """
    return [
        _report_python_versions(host_infos, driver),
        _check_package_versions(host_infos, driver),
        _check_sparkdl_version(host_infos, driver),
        _check_compiled_kernels(host_infos),
        _check_blas_thread_count(host_infos, cpus),
        _check_memory(host_infos, container_bytes),
        _check_scratch_folder(host_infos),
        _check_open_files(host_infos, driver),
        _report_bfloat16(host_infos),
    ]


def check_network(probes: Sequence[NetworkProbeResult]) -> list[CheckResult]:
    """Check driver reachability, connections between tasks, clock skew and compute speed."""
    checks = _check_driver_reachable, _check_connections_between_tasks, _check_clock_skew, _check_compute_speed
    return [check(probes) for check in checks]


def _report_python_versions(host_infos: Sequence[HostInfo], driver: HostInfo) -> CheckResult:
    hosts = len({fact.host for fact in host_infos})
    details = ", ".join(f"{python} ({path})" for python, path in sorted({(f.python, f.executable) for f in host_infos}))
    return CheckResult("Python", "ok", f"{details} on {hosts} host{'s' * (hosts != 1)}; {driver.python} on the driver")


def _check_package_versions(host_infos: Sequence[HostInfo], driver: HostInfo) -> CheckResult:
    absent = [(name, f.host) for f in host_infos for name in PACKAGES if isinstance(f.packages[name], tuple)]
    if absent:
        names = ", ".join(dict.fromkeys(name for name, _ in absent))
        return CheckResult(
            "packages", "error", f"{names} cannot be imported on {_format_hosts(h for _, h in absent)}", INSTALL
        )
    other = [(name, f) for f in host_infos for name in PACKAGES if f.packages[name] != driver.packages[name]]
    if other:
        details = ", ".join(dict.fromkeys(f"{name} {f.packages[name]} ({driver.packages[name]})" for name, f in other))
        value = f"versions on {_format_hosts(f.host for _, f in other)} differ from the driver's: {details}"
        return CheckResult(
            "packages", "warning", value, "install the same versions everywhere for reproducible results"
        )
    return CheckResult("packages", "ok", ", ".join(f"{name} {driver.packages[name]}" for name in PACKAGES))


def _check_sparkdl_version(host_infos: Sequence[HostInfo], driver: HostInfo) -> CheckResult:
    remedy = "run the job with `sparkdl submit`, or install the same sparkdl version on every node"
    if absent := [f for f in host_infos if isinstance(f.sparkdl, tuple)]:
        return CheckResult(
            "sparkdl", "error", f"{absent[0].sparkdl[0]}, on {_format_hosts(f.host for f in absent)}", remedy
        )
    if other := [f for f in host_infos if f.sparkdl != driver.sparkdl]:
        value = f"{other[0].sparkdl} on {_format_hosts(f.host for f in other)}, {driver.sparkdl} on the driver"
        return CheckResult("sparkdl", "error", value, remedy)
    return CheckResult("sparkdl", "ok", str(driver.sparkdl))


def _check_compiled_kernels(host_infos: Sequence[HostInfo]) -> CheckResult:
    slow = [f for f in host_infos if f.kernels != "ready"]
    if not slow:
        return CheckResult("compiled kernels", "ok", "ready")
    value = f"{_format_probe_result(slow[0].kernels)} (on {_format_hosts(f.host for f in slow)})"
    return CheckResult("compiled kernels", "warning", value, "make numba available to the executors for full speed")


def _report_bfloat16(host_infos: Sequence[HostInfo]) -> CheckResult:
    """Say whether bfloat16 pays. The slowest host decides, because the others wait for it."""
    speedups = [f.bfloat16_speedup if isinstance(f.bfloat16_speedup, float) else 0.0 for f in host_infos]
    if not all(speedups):
        hosts = _format_hosts(f.host for f, speedup in zip(host_infos, speedups, strict=True) if not speedup)
        return CheckResult("bfloat16", "ok", f"does not pay: it would be emulated on {hosts}")
    measured = f"matrix products are {min(speedups):.1f} times as fast as in float32"
    if min(speedups) < MIN_BFLOAT16_SPEEDUP:
        return CheckResult("bfloat16", "ok", f"does not pay: {measured}")
    return CheckResult("bfloat16", "ok", f'{measured}; training.precision = "bfloat16" pays for wide networks')


def _check_blas_thread_count(host_infos: Sequence[HostInfo], cpus: float) -> CheckResult:
    if unknown := [f for f in host_infos if isinstance(f.blas_threads, tuple)]:
        value = f"unknown on {_format_hosts(f.host for f in unknown)}: {_format_probe_result(unknown[0].blas_threads)}"
        return CheckResult("BLAS threads", "warning", value, "install threadpoolctl")
    most = max(host_infos, key=lambda f: f.blas_threads)
    value = f"{most.blas_threads} in a task of {cpus} core{'s' * (cpus != 1)}"
    if most.blas_threads == math.ceil(cpus):
        return CheckResult("BLAS threads", "ok", value)
    limit = f"set spark.executorEnv.OMP_NUM_THREADS={math.ceil(cpus)}"
    remedy = f"{limit}, and unset OPENBLAS_NUM_THREADS and MKL_NUM_THREADS"
    return CheckResult("BLAS threads", "warning", f"{value}, on {most.host}", remedy)


def find_min_task_memory(host_infos: Sequence[HostInfo], container_bytes: int | None) -> tuple[int, str] | None:
    """Return the smallest memory budget of any task in bytes and its host, or None if unknown."""
    tasks = Counter(f.host for f in host_infos)
    known = [(f.memory_bytes // tasks[f.host], f.host) for f in host_infos if isinstance(f.memory_bytes, int)]
    return min(known if container_bytes is None else [*known, (container_bytes, "every container")], default=None)


def _check_memory(host_infos: Sequence[HostInfo], container_bytes: int | None) -> CheckResult:
    least = find_min_task_memory(host_infos, container_bytes)
    if least is None:
        finding = f"unknown: {_format_probe_result(host_infos[0].memory_bytes)}"
        return CheckResult("memory", "warning", finding, "check the free memory on the nodes")
    value = f"{_format_gigabytes(least[0])} per Python worker, on {least[1]}"
    if least[0] >= MIN_MEMORY_BYTES:
        return CheckResult("memory", "ok", value)
    return CheckResult("memory", "warning", value, "raise spark.executor.memoryOverhead, or run fewer tasks on a host")


def _check_scratch_folder(host_infos: Sequence[HostInfo]) -> CheckResult:
    check, remedy = "scratch space", "set spark.local.dir to a writable folder on a larger disk"
    for fact in host_infos:
        if len(fact.scratch) == 1:
            return CheckResult(check, "error", f"{fact.scratch[0]}, on {fact.host}", remedy)
    free, folder, host = min((f.scratch[1], f.scratch[0], f.host) for f in host_infos if len(f.scratch) == 2)
    value = f"{_format_gigabytes(free)} free in {folder}, on {host}"
    return (
        CheckResult(check, "ok", value) if free >= MIN_SCRATCH_BYTES else CheckResult(check, "warning", value, remedy)
    )


def _check_open_files(host_infos: Sequence[HostInfo], driver: HostInfo) -> CheckResult:
    """Compare the descriptor limits with the need of an allreduce on one worker per task."""
    workers = len(host_infos)
    worst = min(host_infos, key=lambda f: f.max_open_files)
    base = PYTHON_DESCRIPTORS + SPARE
    worker_side = (f"a worker on {worst.host}", base + count_rank_descriptors(workers), worst.max_open_files)
    sides = [worker_side, ("the driver", base + workers, driver.max_open_files)]
    value = ", ".join(f"{who} needs {needed:,} of {limit:,}" for who, needed, limit in sides)
    if all(needed <= limit for _, needed, limit in sides):
        return CheckResult("open files", "ok", value)
    return CheckResult("open files", "error", f"{value}, with {workers} workers", REMEDY)


def _check_driver_reachable(probes: Sequence[NetworkProbeResult]) -> CheckResult:
    if lost := [probe for probe in probes if probe.unreached]:
        value = f"unreachable from {_format_hosts(probe.host for probe in lost)}: {lost[0].unreached}"
        remedy = 'open a port range and set strategy.network.port_range, or train with strategy.name = "tree_aggregate"'
        return CheckResult("driver", "error", value, remedy)
    return CheckResult("driver", "ok", "reachable from every task")


def _check_connections_between_tasks(probes: Sequence[NetworkProbeResult]) -> CheckResult:
    check, first = "connections", probes[0]
    if first.separated:
        return CheckResult(check, "error", first.separated, _choose_connection_remedy(probes))
    links = [("between hosts", first.between), ("within a host", first.within)]
    details = [f"{1e6 * x.alpha:.0f} us and {8e-9 / x.beta:.3g} Gbit/s {where}" for where, x in links if x is not None]
    value = ", ".join(details) or "not tested with a single task"
    if first.shares_memory:
        return CheckResult(check, "ok", value)
    remedy = "run the executors of a host as one user, in one container, on x86-64"
    return CheckResult(check, "warning", f"{value}; tasks on one host cannot share memory and use TCP", remedy)


def _choose_connection_remedy(probes: Sequence[NetworkProbeResult]) -> str:
    """Suggest a fix for the earliest step that failed: reaching the driver, starting all tasks, or connecting them."""
    if any(probe.unreached for probe in probes):
        return "make the driver reachable first"
    if not all(probe.all_started for probe in probes):
        return f"add executors or stop other jobs so that {len(probes)} tasks can run at once"
    return "open a port range and set strategy.network.port_range, or select the network with strategy.network.cidr"


def _check_clock_skew(probes: Sequence[NetworkProbeResult]) -> CheckResult:
    reached = [probe for probe in probes if not probe.unreached]
    if not reached:
        return CheckResult(
            "clocks", "warning", "unknown, since no task reaches the driver", "fix the driver check first"
        )
    worst = max(reached, key=lambda probe: probe.apart_s)
    if worst.apart_s <= MAX_CLOCK_SKEW_S:
        return CheckResult("clocks", "ok", "synchronized")
    value = f"the clocks of {worst.host} and the driver differ by {worst.apart_s:.1f} s"
    return CheckResult("clocks", "warning", value, "synchronize all nodes with NTP (chrony, systemd-timesyncd)")


def _check_compute_speed(probes: Sequence[NetworkProbeResult]) -> CheckResult:
    hosts = {host: median(t.gflops for t in probes if t.host == host) for host in {t.host for t in probes}}
    typical = median(hosts.values())
    value = f"{typical:.0f} GFLOP/s per task with all tasks running"
    slow = sorted((host for host in hosts if hosts[host] < MIN_SPEED_RATIO * typical), key=hosts.__getitem__)
    if not slow:
        return CheckResult("speed", "ok", value)
    value += f", but {hosts[slow[0]]:.0f} on {_format_hosts(slow)}, which will be a straggler"
    return CheckResult("speed", "warning", value, "check for other load there, or exclude the host")


def _format_hosts(hosts: Iterable[str]) -> str:
    """Format the first few host names, followed by the number of remaining hosts."""
    distinct = list(dict.fromkeys(hosts))
    more = len(distinct) - MAX_HOSTS_LISTED
    return ", ".join(distinct[:MAX_HOSTS_LISTED]) + (f" and {more} more" if more > 0 else "")


def _format_probe_result(value: Any) -> str:
    """Format a value measured on a host, or the error message if the measurement failed."""
    return str(value[0] if isinstance(value, tuple) else value)


def _format_gigabytes(num_bytes: float) -> str:
    return f"{num_bytes / 1e9:,.1f} GB"
