"""A real Spark standalone cluster for tests, on loopback or on hosts made of network namespaces."""

from __future__ import annotations

import os
import re
import secrets
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pyspark

SPARK_CLASS = Path(pyspark.__file__).parent / "bin" / "spark-class"
TIMEOUT_S = 500
# Gives a process its host's name, /etc/hosts and /dev/shm, and hides the folders of the other hosts.
ENTER_HOST = """set -e
hostname "${PWD##*/}"
mount --bind hosts /etc/hosts
mount --bind shm /dev/shm
for other in "${PWD%/*}"/*; do [ "$other" = "$PWD" ] || mount -t tmpfs -o ro none "$other"; done
exec "$@"
"""


class Host(NamedTuple):
    """A place to run processes. `prefix` is the command that enters its namespaces."""

    address: str
    folder: Path
    env: dict[str, str]
    prefix: tuple[str, ...] = ()


@contextmanager
def isolated_hosts(folder: Path, names: Sequence[str], env: dict[str, str]) -> Iterator[list[Host]]:
    """Create hosts with separate network namespaces, homes and scratch folders. Requires root and iproute2.

    They share a bridge in a namespace of its own, and have no route to this machine's network.
    """

    def ip(arguments: str) -> None:
        subprocess.run(["ip", *arguments.split()], check=True, timeout=60)

    switch = f"sparkdl-{secrets.token_hex(4)}"
    addresses = {name: f"10.77.0.{number}" for number, name in enumerate(names, 1)}
    hosts = []
    with ExitStack() as stack:
        for namespace in (switch, *(f"{switch}-{name}" for name in names)):
            ip(f"netns add {namespace}")
            stack.callback(ip, f"netns delete {namespace}")
        ip(f"-n {switch} link add br0 up type bridge")
        for name, address in addresses.items():
            namespace, root = f"{switch}-{name}", folder / name
            ip(f"-n {switch} link add to-{name} up master br0 type veth peer name eth0 netns {namespace}")
            for command in (f"address add {address}/24 dev eth0", "link set eth0 up", "link set lo up"):
                ip(f"-n {namespace} {command}")
            folders = {"HOME": root / "home", "TMPDIR": root / "tmp", "SPARK_LOCAL_DIRS": root / "scratch"}
            for path in (*folders.values(), root / "shm"):
                path.mkdir(parents=True)
            (root / "hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{a} {n}\n" for n, a in addresses.items()))
            prefix = ("ip", "netns", "exec", namespace, "unshare", "--uts", "--mount", "sh", "-c", ENTER_HOST, "sh")
            variables = {key: str(path) for key, path in folders.items()} | {"SPARK_LOCAL_IP": address}
            hosts.append(Host(address, root, env | variables, prefix))
        yield hosts


class Process:
    """A process group whose output goes to a log file."""

    def __init__(self, host: Host, command: Sequence[object]) -> None:
        self.log = host.folder / f"{time.monotonic_ns()}.log"
        with self.log.open("w") as out:
            self.popen = subprocess.Popen(
                [*host.prefix, *map(str, command)],
                cwd=host.folder,
                env=host.env,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )

    def wait_for(self, pattern: str) -> str:
        """Wait until the output matches `pattern`, and return the match."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            running = self.popen.poll() is None and time.monotonic() < deadline
            if match := re.search(pattern, self.log.read_text()):
                return match[0]
            assert running, f"no {pattern!r} in:\n{self.log.read_text()[-4000:]}"
            time.sleep(0.02)

    def finish(self, code: int = 0) -> str:
        """Wait for the process to exit with `code`, and return its output."""
        assert self.popen.wait(TIMEOUT_S) == code, self.log.read_text()[-4000:]
        return self.log.read_text()

    def kill(self) -> None:
        if self.popen.poll() is None:
            os.killpg(self.popen.pid, signal.SIGKILL)
            self.popen.wait()


class StandaloneCluster(ExitStack):
    """A master and one single-core worker per entry of `workers`. Leaving the context kills all its processes."""

    def __init__(self, master: Host, workers: Sequence[Host]) -> None:
        super().__init__()
        self.master, self.workers = master, workers

    def __enter__(self) -> StandaloneCluster:
        try:
            self.url = self._start_daemon(self.master, "master.Master", "--port", 0).wait_for(r"spark://[\d.]+:\d+")
            self._daemons: list[Process] = []
            for daemon in [self.start_worker(host) for host in self.workers]:
                daemon.wait_for("Successfully registered with master")
        except BaseException:
            self.close()
            raise
        return self

    def start_worker(self, host: Host, *options: object, cores: int = 1) -> Process:
        """Start a worker, without waiting until it has registered."""
        resources = ("--cores", cores, "--memory", "1g", "--work-dir", host.folder / f"work-{len(self._daemons)}")
        self._daemons.append(self._start_daemon(host, "worker.Worker", *resources, *options, self.url))
        return self._daemons[-1]

    def start(self, host: Host, *command: object) -> Process:
        process = Process(host, command)
        self.callback(process.kill)
        return process

    def _start_daemon(self, host: Host, name: str, *args: object) -> Process:
        main = f"org.apache.spark.deploy.{name}"
        return self.start(host, SPARK_CLASS, main, "--host", host.address, "--webui-port", 0, *args)

    def executors(self) -> list[int]:
        """Return the process ids of the executor JVMs that this cluster's workers started."""
        groups, pids = {daemon.popen.pid for daemon in self._daemons}, []
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.getpgid(int(entry.name)) in groups and b"ExecutorBackend" in (entry / "cmdline").read_bytes():
                    pids.append(int(entry.name))
        return pids
