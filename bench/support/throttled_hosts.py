"""Hosts made of network namespaces, joined by throttled links; needs root and the `ip` command of Linux."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

__all__ = ["CIDR", "DRIVER", "INTERFACE", "Enter", "can_throttle", "throttled_hosts"]

# Specific to this process and its children, so that concurrent benchmarks use different addresses.
NET = os.environ.setdefault("SPARKDL_BENCH_NET", f"10.{64 + os.getpid() % 128}")
CIDR, INTERFACE = f"{NET}.0.0/16", "wire"
DRIVER = f"{NET}.255.254"  # this process, on the same bridge
BURST, QUEUE = "128kb", "1mb"  # the burst exceeds any unsegmented packet; the queue models a switch buffer


@dataclass(frozen=True)
class Enter:
    """A picklable initializer that moves the process of rank r into network namespace r."""

    names: tuple[str, ...]

    def __call__(self, rank: int) -> None:
        with open(f"/run/netns/{self.names[rank]}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), "setns")


def can_throttle() -> bool:
    """Return whether this process can create throttled network namespaces."""
    return os.geteuid() == 0 and shutil.which("ip") is not None and shutil.which("tc") is not None


@contextmanager
def throttled_hosts(
    count: int, rate: str, queue: str = QUEUE, tcp: str | None = None, *, burst: str = BURST
) -> Iterator[list[str]]:
    """Create `count` network namespaces on one bridge and yield their names.

    Each sends and receives at most `rate`, such as "1gbit", with the congestion control `tcp`. An idle link passes
    `burst` bytes at once. This process joins the bridge unthrottled, at the address DRIVER.
    """
    hub = f"sparkdl-{os.getpid()}"
    port = f"sdl{os.getpid()}"
    names = [f"{hub}-{i}" for i in range(count)]
    try:
        _ip(f"netns add {hub}")
        _ip(f"-n {hub} link add bridge type bridge")
        _ip(f"-n {hub} link set bridge up")
        _ip(f"link add {port} type veth peer name driver netns {hub}")
        _ip(f"-n {hub} link set driver master bridge up")
        _ip(f"addr add {DRIVER}/16 dev {port}")
        _ip(f"link set {port} up")
        for i, name in enumerate(names):
            _ip(f"netns add {name}")
            _ip(f"-n {hub} link add port{i} type veth peer name {INTERFACE} netns {name}")
            _ip(f"-n {hub} link set port{i} master bridge up")
            _ip(f"-n {name} addr add {NET}.0.{i + 1}/16 dev {INTERFACE}")
            _ip(f"-n {name} link set {INTERFACE} up")
            _ip(f"-n {name} link set lo up")
            for where, device in ((name, INTERFACE), (hub, f"port{i}")):
                _run(f"tc -n {where} qdisc add dev {device} root tbf rate {rate} burst {burst} limit {queue}")
            if tcp is not None:
                _run(f"ip netns exec {name} sysctl -qw net.ipv4.tcp_congestion_control={tcp}")
        yield names
    finally:
        # A deleted namespace frees its devices asynchronously, and the next one may reuse their names.
        subprocess.run(["ip", "link", "del", port], check=False, stderr=subprocess.DEVNULL)
        for name in [*names, hub]:
            subprocess.run(["ip", "netns", "del", name], check=False, stderr=subprocess.DEVNULL)


def _ip(line: str) -> None:
    _run(f"ip {line}")


def _run(line: str) -> None:
    done = subprocess.run(line.split(), capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"cannot make a network: {line}: {done.stderr.strip()}")
