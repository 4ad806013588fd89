"""A real cluster of two workers, each with an executor of its own: jobs train on it, and survive a lost executor."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pyspark
import pytest

from sparkdl.cli import job
from sparkdl.config import load
from tests.support.spark_processes import JVM, ROOT, environment

pytestmark = pytest.mark.long
SPARK = Path(pyspark.__file__).parent
CONF = ROOT / "conf" / "digits-allreduce.toml"
EPOCHS = 30


class Cluster:
    """A standalone master and two workers of one core each, on loopback; ends them all on leaving."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._stack = ExitStack()
        self.url = ""

    def __enter__(self) -> Cluster:
        log = self._start("Master", "--host", "127.0.0.1", "--port", "0", "--webui-port", "0")
        self.url = self._seen(log, r"spark://127\.0\.0\.1:\d+")
        for i in range(2):
            work = str(self.folder / f"work-{i}")
            options = ("--host", "127.0.0.1", "--cores", "1", "--memory", "1g", "--webui-port", "0", "--work-dir", work)
            self._seen(self._start("Worker", *options, self.url), "Successfully registered with master")
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _start(self, role: str, *args: str) -> Path:
        """A daemon in the foreground; returns the file of its log."""
        log = self.folder / f"{role}-{time.monotonic_ns()}.log"
        main = f"org.apache.spark.deploy.{role.lower()}.{role}"
        with open(log, "w") as out:
            process = subprocess.Popen(
                [str(SPARK / "bin" / "spark-class"), main, *args],
                env=environment(),
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self._stack.callback(process.wait)
        self._stack.callback(os.killpg, process.pid, signal.SIGKILL)
        return log

    def _seen(self, log: Path, pattern: str) -> str:
        deadline = time.monotonic() + 300
        while time.monotonic() < deadline:
            if found := re.search(pattern, log.read_text()):
                return found[0]
            time.sleep(0.05)
        raise AssertionError(f"no {pattern!r} in {log.read_text()[-2000:]}")

    def submit(self, *args: str, conf: tuple[str, ...] = (), job: str = "train") -> subprocess.Popen[str]:
        executors = ("spark.executor.memory=512m", f"spark.executor.extraJavaOptions={JVM}")
        settings = ("spark.ui.enabled=false", "spark.driver.host=127.0.0.1", *executors, *conf)
        command = [str(Path(sys.executable).parent / "spark-submit"), "--master", self.url]
        command += [part for setting in settings for part in ("--conf", setting)]
        command += [str(ROOT / "jobs" / f"{job}.py"), str(CONF), *args]
        return subprocess.Popen(
            command, cwd=self.folder, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )

    def executors(self) -> list[int]:
        """The processes of this cluster's executors, which run in the workers' folders."""
        found = []
        for entry in Path("/proc").iterdir():
            with suppress(OSError):
                if not entry.name.isdigit() or str(self.folder) not in os.readlink(entry / "cwd"):
                    continue
                if b"CoarseGrainedExecutorBackend" in (entry / "cmdline").read_bytes():
                    found.append(int(entry.name))
        return found


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as found:
        yield found


def sets(folder: Path, **values: object) -> list[str]:
    own = {"output.model": folder / "model", "training.epochs": EPOCHS} | {
        k.replace("__", "."): v for k, v in values.items()
    }
    return [part for key, value in own.items() for part in ("--set", f"{key}={value}")]


def figures(folder: Path) -> dict[str, Any]:
    """What a job has measured of its model, without times."""
    found = json.loads((folder / "model/metrics.json").read_text())
    return {k: v for k, v in found.items() if not k.endswith(("_s", "seconds", "slowest_rank"))}


def test_a_job_survives_a_killed_executor_and_a_frozen_one(cluster: Cluster, tmp_path: Path) -> None:
    """It ends with the figures of threads that nothing happens to, digit for digit.

    A frozen executor's Python worker trains on; but its task cannot end, nor would Spark without it, for minutes.
    """
    frozen, lines = 0, []
    with cluster.submit(*sets(tmp_path / "hit"), "--verbose") as hit:
        assert hit.stdout is not None
        for line in hit.stdout:
            lines.append(line)
            if line.startswith("epoch  5/"):
                os.kill(cluster.executors()[0], signal.SIGKILL)
            elif not frozen and re.match(rf"epoch (1\d|2\d)/{EPOCHS}", line):
                frozen = cluster.executors()[0]
                os.kill(frozen, signal.SIGSTOP)
    text = "".join(lines)
    assert hit.returncode == 0, text
    assert re.search(r"was lost.*restart 1 of 3", text), text
    assert re.search(r"executor \d+ does not answer; replacing it", text), text

    calm = load(CONF, sets(tmp_path / "calm", training__master="threads", training__workers=2)[1::2])
    job.train(calm, None)
    assert figures(tmp_path / "hit") == figures(tmp_path / "calm")
    assert figures(tmp_path / "hit")["test.accuracy"] > 0.95
    deadline = time.monotonic() + 300  # the cluster's worker first asks it to end, then kills it
    while frozen in cluster.executors():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_the_doctor_waits_for_the_executors_and_finds_them_fit(cluster: Cluster) -> None:
    examined = cluster.submit("--workers", "2", "--json", job="doctor")
    out, _ = examined.communicate(timeout=550)
    assert examined.returncode == 0, out
    found = {finding["check"]: finding for finding in json.loads(out)["findings"]}
    assert found["task slots"]["value"] == "2 free of 2, for 2 workers"
    assert {found[name]["status"] for name in ("Python", "packages", "driver", "connections")} == {"ok"}


def test_more_workers_than_slots_are_refused_at_once(cluster: Cluster, tmp_path: Path) -> None:
    refused = cluster.submit(*sets(tmp_path, training__workers=3))
    out, _ = refused.communicate(timeout=550)  # Spark itself would take ten minutes
    assert refused.returncode == 2, out
    assert "3 workers" in out
    assert "has 2" in out
