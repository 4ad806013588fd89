"""Many worker processes under a low limit on open files."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = """
import errno, json, logging, os, resource, sys, threading
from functools import partial
from multiprocessing import active_children

import numpy as np

from sparkdl.backends import ProcessBackend
from sparkdl.comm.chooser import AllReducer
from sparkdl.errors import SparkdlError
from sparkdl.optim import SGD
from sparkdl.strategies import AllReduce
from sparkdl import Callback
from sparkdl.train.step.gradient import ShardWorker


class Count(Callback):
    def epoch_end(self, run, logs):
        if run.epoch == 1:
            folders = [f"/proc/{process.pid}/fd" for process in active_children()]
            kinds = [[os.readlink(entry) for entry in os.scandir(folder)] for folder in folders]
            found["sockets"] = max(sum(kind.startswith("socket") for kind in each) for each in kinds)
            found["threads"] = sum(thread.name.startswith("sparkdl") for thread in threading.enumerate())


def use_up_descriptors_before(method):
    def wrapped(*args, **kwargs):
        try:
            while True:
                os.dup(0)
        except OSError as error:
            assert error.errno == errno.EMFILE
        return method(*args, **kwargs)

    return wrapped


def prepare(fault, rank):
    if fault == "rank limit" and rank == 1:
        resource.setrlimit(resource.RLIMIT_NOFILE, (32, 32))
    if fault == "opening the shard" and rank == 1:
        ShardWorker.gradient = use_up_descriptors_before(ShardWorker.gradient)
    if fault == "accepting a peer" and rank == 0:
        AllReducer.allreduce = use_up_descriptors_before(AllReducer.allreduce)


def train(ranks, backend, fault="", callbacks=()):
    # Every rank imports this script, and none needs these.
    from sparkdl import DataSpec, Training, fit, nn
    from tests.support.reference import blobs

    net = nn.Sequential((nn.Dense(16), nn.BatchNorm(), nn.ReLU(), nn.Dense(3)))
    spec = DataSpec(features=("features",), label="label", valid_fraction=0.2)
    training = Training(epochs=2, batch_size=256, dtype="float64")
    strategy = AllReduce("star" if fault == "accepting a peer" else "auto", sync_batch_norm=True)
    return fit(blobs(640), net, spec, optimizer=SGD(0.1), training=training, strategy=strategy, workers=ranks,
        backend=backend, callbacks=callbacks)


if __name__ == "__main__":
    soft, hard, fits = json.loads(sys.argv[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    logging.basicConfig(level=logging.WARNING)
    results = {}
    for fault, ranks in fits.items():
        found = results[fault] = {}
        try:
            many = train(ranks, ProcessBackend(ranks, partial(prepare, fault)), fault, [Count()])
            found["difference"] = float(np.abs(many.params - train(1, "threads").params).max())
        except SparkdlError as error:
            found["error"] = f"{type(error).__name__}: {error}"
    print(json.dumps(results))
"""

pytestmark = pytest.mark.long


def train(folder: Path, ranks_by_fault: dict[str, int], soft: int, hard: int) -> dict[str, Any]:
    """Run the script, check that no worker was restarted, and return what it found in the fit with each fault."""
    (folder / "script.py").write_text(SCRIPT)
    command = [sys.executable, "script.py", json.dumps([soft, hard, ranks_by_fault])]
    env = os.environ | {"PYTHONPATH": str(ROOT), "SPARKDL_COMPILED": "0"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    assert "restart" not in done.stderr
    return dict(json.loads(done.stdout))


def test_64_ranks_train_with_256_descriptors_and_few_connections(tmp_path: Path) -> None:
    found = train(tmp_path, {"none": 64}, soft=64, hard=256)["none"]
    assert found["difference"] < 1e-12
    assert found["sockets"] <= 2 * 6 + 2  # two peers per doubling, the driver and a listener
    assert found["threads"] <= 3


@pytest.fixture(scope="module")
def failures(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    ranks_by_fault = {"too many ranks": 100, "rank limit": 3, "opening the shard": 3, "accepting a peer": 6}
    return train(tmp_path_factory.mktemp("failures"), ranks_by_fault, soft=256, hard=256)


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ("too many ranks", r"The driver of 100 workers needs 3\d\d file descriptors.* is 256"),
        ("rank limit", r"Rank 1 of 3, .* needs \d+ file descriptors.* is 32"),
        ("opening the shard", "ran out of file descriptors .* is 256"),
        ("accepting a peer", "ran out of file descriptors .* is 256"),
    ],
)
def test_lack_of_descriptors_is_a_permanent_error_with_a_fix(
    failures: dict[str, Any], fault: str, expected: str
) -> None:
    error = failures[fault]["error"]
    assert re.search(f"^(Config|DescriptorLimit)Error: .*{expected}; raise `ulimit -n`", error), error
