"""Training without the files and calls that only Linux has. This is as close to macOS as CI gets."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.spark_processes import ROOT, environment

HIDE_FOLDERS = 'for folder in /proc /sys /dev/shm; do mount -t tmpfs -o ro none $folder; done; exec "$@"'
HIDE_CALLS = """
import ctypes, os, socket
ctypes.CDLL.memfd_create = None
del os.posix_fallocate, os.sched_getaffinity, os.sched_setaffinity
del socket.TCP_KEEPIDLE, socket.TCP_QUICKACK
"""
PROGRAM = """
import os, sys
import sparkdl
from sparkdl.comm.transport.memory_sharing import supports_shared_memory

assert not supports_shared_memory() and not os.listdir("/proc")
digits, folder = sys.argv[1:]
spec = sparkdl.DataSpec(features=("pixels",), label="label", scale=1 / 16)
for strategy in ("allreduce", "hogwild"):
    options = {"strategy": strategy, "workers": 2, "backend": "processes", "checkpoints": f"{folder}/{strategy}"}
    training = {"epochs": 3, "dashboard": False}
    model = sparkdl.fit(digits, "mlp", spec, optimizer=sparkdl.optim.Adam(0.01), training=training, **options)
    model.save(f"{folder}/model", overwrite=True)
    print(sparkdl.load(f"{folder}/model").evaluate(digits)["accuracy"])
"""


@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="mount namespaces require Linux and root")
def test_worker_processes_train_checkpoint_and_save(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(HIDE_CALLS)
    env = environment(PYTHONPATH=f"{tmp_path}:{ROOT}")
    python = [sys.executable, "-c", PROGRAM, ROOT / "data/digits/train.parquet", tmp_path]
    command = ["unshare", "--mount", "sh", "-ec", HIDE_FOLDERS, "-", *python]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stderr[-3000:]
    assert [float(accuracy) > 0.85 for accuracy in done.stdout.split()] == [True, True]
