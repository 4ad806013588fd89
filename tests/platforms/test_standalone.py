"""Jobs on a standalone cluster with two fixed executors."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from sparkdl.cli import job
from sparkdl.config import load
from tests.support import waits
from tests.support.pretrained import GOLDEN
from tests.support.spark_processes import JVM, ROOT, environment
from tests.support.standalone import Host, Process, StandaloneCluster

pytestmark = pytest.mark.long
CONF = ROOT / "conf" / "digits-allreduce.toml"
EPOCHS = 60


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StandaloneCluster]:
    folder = tmp_path_factory.mktemp("cluster")
    host = Host("127.0.0.1", folder, environment())
    with StandaloneCluster(host, [host, host]) as running:
        yield running


def submit(cluster: StandaloneCluster, *args: str, job: str = "train", conf: Path = CONF) -> Process:
    properties = ("ui.enabled=false", "executor.memory=512m", f"executor.extraJavaOptions={JVM}")
    flags = [word for setting in properties for word in ("--conf", f"spark.{setting}")]
    command = ["submit", "--master", cluster.url, "--no-package", *flags, job, conf, *args]
    return cluster.start(cluster.master, sys.executable, "-m", "sparkdl", *command)


def overrides(folder: Path, **values: object) -> list[str]:
    keys = {"output.model": folder / "model", "training.epochs": EPOCHS} | {
        k.replace("__", "."): v for k, v in values.items()
    }
    return [part for key, value in keys.items() for part in ("--set", f"{key}={value}")]


def read_metrics(folder: Path) -> dict[str, Any]:
    """Read a job's metrics, without the timings."""
    results = json.loads((folder / "model/metrics.json").read_text())
    return {k: v for k, v in results.items() if not k.endswith(("_s", "seconds", "slowest_rank"))}


def test_job_survives_a_hung_executor(cluster: StandaloneCluster, tmp_path: Path) -> None:
    """The metrics equal those of an undisturbed run on threads.

    The Python worker of a suspended executor keeps training, but its task cannot finish until the executor is replaced.
    """
    training = submit(cluster, *overrides(tmp_path / "hit", training__workers=2), "--verbose")
    training.wait_for(r"epoch +3/")
    suspended = cluster.executors()[0]
    os.kill(suspended, signal.SIGSTOP)
    text = training.finish()
    assert re.search(r"executor \d+ does not answer; replacing it", text), text

    reference = load(CONF, overrides(tmp_path / "calm", training__backend="threads", training__workers=2)[1::2])
    job.train(reference, None)
    assert read_metrics(tmp_path / "hit") == read_metrics(tmp_path / "calm")
    assert read_metrics(tmp_path / "hit")["test.accuracy"] > 0.95
    deadline = time.monotonic() + 300  # the cluster's worker first asks it to end, then kills it
    while suspended in cluster.executors():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_a_language_model_on_the_ring_survives_a_killed_executor(cluster: StandaloneCluster, tmp_path: Path) -> None:
    """A tiny model with room for the sample's rows replaces the download. The result equals that of a calm run."""
    model = shutil.copytree(GOLDEN / "llama", tmp_path / "llama")
    config = json.loads((model / "config.json").read_text()) | {"max_position_embeddings": 1024}
    (model / "config.json").write_text(json.dumps(config))
    conf = ROOT / "conf" / "restaurants-ring.toml"

    def configure(name: str, **more: object) -> list[str]:
        sizes = {"training__epochs": 3, "training__workers": 2, "model__max_new_tokens": 4}
        return overrides(
            tmp_path / name, model__name=model, checkpoint__folder=tmp_path / f"{name}.ck", **sizes, **more
        )

    training = submit(cluster, *configure("hit"), "--verbose", conf=conf)
    training.wait_for(r"epoch +1/")
    os.kill(cluster.executors()[0], signal.SIGKILL)
    assert "restart 1 of" in training.finish()
    job.train(load(conf, configure("calm", training__backend="threads")[1::2]), None)
    assert read_metrics(tmp_path / "hit")["test.loss"] == pytest.approx(read_metrics(tmp_path / "calm")["test.loss"])


def test_doctor_waits_for_executors_and_passes(cluster: StandaloneCluster) -> None:
    out = submit(cluster, "--workers", "2", "--json", job="doctor").finish()
    results = {finding["check"]: finding for finding in json.loads(out[out.index("{\n") :])["findings"]}
    assert results["task slots"]["value"] == "2 free of 2, for 2 workers"
    assert {results[name]["status"] for name in ("Python", "packages", "driver", "connections")} == {"ok"}


def test_more_workers_than_slots_are_rejected(cluster: StandaloneCluster, tmp_path: Path) -> None:
    settings = overrides(tmp_path, training__workers=3, strategy__network__start_timeout_s=60)
    out = submit(cluster, *settings).finish(code=2)
    assert "3 workers" in out
    assert "has 2" in out


def test_fits_avoid_an_excluded_executor(cluster: StandaloneCluster) -> None:
    out = cluster.start(cluster.master, sys.executable, waits.__file__, cluster.url).finish()
    assert "slots for only 1 of 2 workers" in out
    assert "workers: [1, 1]" in out
