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
from multiprocessing import active_children

import numpy as np

from sparkdl import DataSpec, Training, fit, nn
from sparkdl.backends import ProcessBackend
from sparkdl.comm import AllReducer
from sparkdl.errors import SparkdlError
from sparkdl.optim import SGD
from sparkdl.strategies import AllReduce
from sparkdl.train import Callback
from sparkdl.train.step.gradient import ShardWorker
from tests.support.reference import blobs

RANKS, SOFT, HARD, FAULT = json.loads(sys.argv[1])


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


def prepare(rank):
    if FAULT == "rank limit" and rank == 1:
        resource.setrlimit(resource.RLIMIT_NOFILE, (32, 32))
    if FAULT == "opening the shard" and rank == 1:
        ShardWorker.gradient = use_up_descriptors_before(ShardWorker.gradient)
    if FAULT == "accepting a peer" and rank == 0:
        AllReducer.allreduce = use_up_descriptors_before(AllReducer.allreduce)


def train(ranks, backend, *callbacks):
    net = nn.Sequential((nn.Dense(16), nn.BatchNorm(), nn.ReLU(), nn.Dense(3)))
    spec = DataSpec(features=("features",), label="label", valid_fraction=0.2)
    training = Training(epochs=2, batch_size=256, dtype="float64")
    strategy = AllReduce("star" if FAULT == "accepting a peer" else "auto", sync_batch_norm=True)
    return fit(blobs(640), net, spec, optimizer=SGD(0.1), training=training, strategy=strategy, workers=ranks,
        backend=backend, callbacks=callbacks)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (SOFT, HARD))
    logging.basicConfig(level=logging.WARNING)
    found = {}
    try:
        many = train(RANKS, ProcessBackend(RANKS, prepare), Count())
        found["difference"] = float(np.abs(many.params - train(1, "threads").params).max())
    except SparkdlError as error:
        found["error"] = f"{type(error).__name__}: {error}"
    print(json.dumps(found))
"""

pytestmark = pytest.mark.long


def train(folder: Path, ranks: int, soft: int, hard: int, fault: str = "") -> dict[str, Any]:
    """Run the script, check that no worker was restarted, and return what it found."""
    (folder / "script.py").write_text(SCRIPT)
    command = [sys.executable, "script.py", json.dumps([ranks, soft, hard, fault])]
    env = os.environ | {"PYTHONPATH": str(ROOT), "SPARKDL_COMPILED": "0"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    assert "restart" not in done.stderr
    return dict(json.loads(done.stdout))


def test_64_ranks_train_with_256_descriptors_and_few_connections(tmp_path: Path) -> None:
    found = train(tmp_path, 64, soft=64, hard=256)
    assert found["difference"] < 1e-12
    assert found["sockets"] <= 2 * 6 + 2  # two peers per doubling, the driver and a listener
    assert found["threads"] <= 3


@pytest.mark.parametrize(
    ("ranks", "fault", "expected"),
    [
        (100, "", r"The driver of 100 workers needs 3\d\d file descriptors.* is 256"),
        (3, "rank limit", r"Rank 1 of 3, .* needs \d+ file descriptors.* is 32"),
        (3, "opening the shard", "ran out of file descriptors .* is 256"),
        (6, "accepting a peer", "ran out of file descriptors .* is 256"),
    ],
)
def test_lack_of_descriptors_is_a_permanent_error_with_a_fix(
    tmp_path: Path, ranks: int, fault: str, expected: str
) -> None:
    error = train(tmp_path, ranks, 256, 256, fault)["error"]
    assert re.search(f"^(Config|DescriptorLimit)Error: .*{expected}; raise `ulimit -n`", error), error
