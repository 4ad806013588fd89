"""Container limits, read from folders laid out like /proc and /sys/fs/cgroup."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from sparkdl._base import resources


@pytest.fixture(params=["v2", "v1", "v1 subtree"])
def set_limits(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Put the process in the cgroup pod/task on a host with 64 CPUs and 1,024,000 free bytes."""
    v2, root = request.param == "v2", "/docker/abc" if "subtree" in request.param else ""
    (tmp_path / "self").mkdir()
    (tmp_path / "cgroup/pod/task").mkdir(parents=True)
    (tmp_path / "meminfo").write_text("MemTotal: 2000 kB\nMemAvailable: 1000 kB\n")
    (tmp_path / "self/cgroup").write_text("0::/pod/task\n" if v2 else f"4:cpu,memory:{root}/pod/task\n3:cpuset:/\n")
    kind = "cgroup2 cgroup2 rw" if v2 else "cgroup cgroup rw,cpu,memory"
    (tmp_path / "self/mountinfo").write_text(f"40 36 0:36 {root or '/'} {tmp_path}/cgroup rw shared:9 - {kind}\n")
    monkeypatch.setattr(resources, "PROC", str(tmp_path))
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(64))

    def write(group: str, memory: int | None, quota: int | None) -> None:
        if v2:
            files = {
                "memory.max": memory or "max",
                "memory.current": 300,
                "memory.stat": "inactive_file 40\nactive_file 90\nfile_dirty 20\nfile_writeback 10",
            }
            files["cpu.max"] = f"{quota or 'max'} 100000"
        else:
            files = {"memory.limit_in_bytes": memory or 2**63 - 4096, "memory.usage_in_bytes": 300}
            files |= {
                "memory.stat": "total_inactive_file 40\ntotal_active_file 90\ntotal_dirty 30",
                "cpu.cfs_quota_us": quota or -1,
            }
            files["cpu.cfs_period_us"] = 100000
        for name, value in files.items():
            (tmp_path / "cgroup" / group / name).write_text(f"{value}\n")

    return write


@pytest.mark.parametrize("tightest", ["", "pod", "pod/task"])
def test_tightest_limit_of_nested_cgroups_applies(set_limits, tightest: str) -> None:
    for group in ("", "pod", "pod/task"):
        set_limits(group, *((1000, 250_000) if group == tightest else (5000, 800_000)))
    assert (resources.available_memory(), resources.available_cpus()) == (800, 3)


def test_unlimited_cgroup_gets_the_whole_host(set_limits) -> None:
    set_limits("pod/task", None, None)
    assert (resources.available_memory(), resources.available_cpus()) == (1_024_000, 64)


def test_exhausted_cgroup_has_no_memory_and_one_cpu(set_limits) -> None:
    set_limits("pod", 100, 10_000)
    assert (resources.available_memory(), resources.available_cpus()) == (0, 1)
