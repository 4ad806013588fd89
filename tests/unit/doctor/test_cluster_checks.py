"""Each cluster problem produces one check result that names the host and a fix."""

from __future__ import annotations

from typing import Any

import pytest

from sparkdl.comm import TransportOptions
from sparkdl.comm.cost import LinkCost
from sparkdl.doctor import CheckResult, Diagnosis
from sparkdl.doctor.checks import HostInfo, check_hosts, check_network
from sparkdl.doctor.host import PACKAGES
from sparkdl.doctor.network import NetworkProbeResult, probe_network, run_network_test_server

GB = 10**9
HEALTHY = HostInfo(
    "a", "3.12.1", "/bin/python", dict.fromkeys(PACKAGES, "2.1"), "0.1.0", "ready", 1, 4 * GB, ("/tmp", 50 * GB)
)
TRIAL = NetworkProbeResult("a", "", 0.0, 50.0, between=LinkCost(5e-5, 8e-10, 1e-10))


@pytest.mark.parametrize(
    ("check", "changes", "status", "expected"),
    [
        ("packages", {"packages": HEALTHY.packages | {"pandas": ("ImportError: no",)}}, "error", "pandas cannot"),
        ("packages", {"packages": HEALTHY.packages | {"numpy": "1.9"}}, "warning", "numpy 1.9 (2.1)"),
        ("sparkdl", {"sparkdl": ("ImportError: No module named 'sparkdl'",)}, "error", "No module named 'sparkdl'"),
        ("sparkdl", {"sparkdl": "0.0.9"}, "error", "0.0.9"),
        ("compiled kernels", {"kernels": "no numba"}, "warning", "no numba"),
        ("BLAS threads", {"blas_threads": 8}, "warning", "8 in a task of 1 core"),
        ("BLAS threads", {"blas_threads": ("ImportError: no",)}, "warning", "ImportError: no"),
        ("memory", {"memory_bytes": GB // 10}, "warning", "0.1 GB"),
        ("scratch space", {"scratch": ("/full", GB)}, "warning", "1.0 GB free in /full"),
        ("scratch space", {"scratch": ("PermissionError: no",)}, "error", "PermissionError: no"),
        ("open files", {"max_open_files": 32}, "error", "needs 43 of 32"),
    ],
)
def test_host_problem_fails_exactly_one_check(check: str, changes: dict[str, Any], status: str, expected: str) -> None:
    faulty = HEALTHY._replace(host="b", **changes)
    results = check_hosts([HEALTHY, faulty], HEALTHY, 1, None)
    (finding,) = [f for f in results if f.status != "ok"]
    assert (finding.check, finding.status) == (check, status)
    assert expected in finding.value
    assert " b" in finding.value
    assert finding.remedy


def test_tasks_share_the_memory_of_their_host_and_of_their_container() -> None:
    four = [HEALTHY] * 4
    assert check_hosts(four, HEALTHY, 1, None)[5] == CheckResult("memory", "ok", "1.0 GB per Python worker, on a")
    result = check_hosts(four, HEALTHY, 1, 384 << 20)[5]
    assert result.status == "warning"
    assert "memoryOverhead" in result.remedy


@pytest.mark.parametrize(
    ("check", "changes", "status", "expected"),
    [
        ("driver", {"unreached": "timed out"}, "error", "unreachable from b: timed out"),
        ("clocks", {"apart_s": 7.5}, "warning", "differ by 7.5 s"),
        ("speed", {"gflops": 20.0}, "warning", "20 on b"),
    ],
)
def test_network_problem_fails_exactly_one_check(
    check: str, changes: dict[str, Any], status: str, expected: str
) -> None:
    results = check_network([TRIAL, TRIAL._replace(host="c"), TRIAL._replace(host="b", **changes)])
    (finding,) = [f for f in results if f.status != "ok"]
    assert (finding.check, finding.status) == (check, status)
    assert expected in finding.value


def test_connection_check_reports_link_speed_or_error() -> None:
    assert check_network([TRIAL])[1] == CheckResult("connections", "ok", "50 us and 10 Gbit/s between hosts")
    cut = check_network([TRIAL._replace(separated="rank 1 cannot reach rank 0")])[1]
    assert (cut.status, cut.value) == ("error", "rank 1 cannot reach rank 0")
    assert check_network([TRIAL._replace(shares_memory=False)])[1].status == "warning"


@pytest.mark.parametrize(
    ("changes", "expected"),
    [({}, "open a port range"), ({"all_started": False}, "add executors"), ({"unreached": "timed out"}, "driver")],
)
def test_connection_remedy_fits_the_step_that_failed(changes: dict[str, Any], expected: str) -> None:
    failed = TRIAL._replace(separated="failed")
    assert expected in check_network([failed, failed._replace(**changes)])[1].remedy


def test_tasks_that_do_not_start_are_not_blamed_on_ports() -> None:
    with run_network_test_server(TransportOptions(cidr="127.0.0.0/8"), 2, start_timeout_s=0.01) as setup:
        probes = [probe for rank in range(2) for probe in probe_network(setup, [rank])]  # one after the other
    result = check_network(probes)[1]
    assert "fewer than 2 tasks started" in result.value
    assert result.remedy == "add executors or stop other jobs so that 2 tasks can run at once"


def test_diagnosis_prints_one_line_per_check() -> None:
    results = Diagnosis((CheckResult("Java", "ok", "21"), CheckResult("task slots", "warning", "1", "add some")))
    assert str(results) == "ok       Java        21\nwarning  task slots  1 -> add some"
    assert results.is_ready_for_training
    assert not Diagnosis((CheckResult("Java", "error", "8"),)).is_ready_for_training


@pytest.mark.parametrize(
    ("speedup", "expected"),
    [(1.7, "1.7 times as fast as in float32; training.precision"), (0.9, "does not pay: matrix"), (0.0, "emulated on")],
)
def test_the_slowest_host_decides_whether_bfloat16_pays(speedup: float, expected: str) -> None:
    hosts = [HEALTHY._replace(bfloat16_speedup=1.9), HEALTHY._replace(host="b", bfloat16_speedup=speedup)]
    (finding,) = [f for f in check_hosts(hosts, HEALTHY, 1, None) if f.check == "bfloat16"]
    assert expected in finding.value
