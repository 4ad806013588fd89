"""What workers cost on a shared cluster. Needs Linux, and a disk behind TMPDIR.

python -m bench.cluster.shared_cluster [resuming] [cold] [scratch] [silent]

resuming  The peak memory of 16 averaging workers except rank 0 on resuming, against starting. The target is 1.2.
cold      An epoch of a CNN whose shard leaves the page cache after every step, against a cached one. The target is 1.5.
scratch   The shard files on two executors during five hand-overs, against the number of shards. The target is 2.
silent    The stall after all processes of a host are stopped, with the default timeouts.
"""

from __future__ import annotations

import os

os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"

import argparse
import signal
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

import sparkdl
from sparkdl.train import TrainState
from sparkdl.train.callbacks.base import Logs
from tests.support.separate_disks import Application, open_cluster

SPEC = sparkdl.DataSpec(["features"], "label")
HAND_OVERS = 5


class Probe(sparkdl.Callback):
    """Records the result of a function after each epoch, or after each step."""

    def __init__(self, measure: Callable[[TrainState], float], *, per_step: bool = False) -> None:
        self.values: list[float] = []
        self._measure = measure
        self._per_step = per_step

    def step_end(self, run: TrainState, logs: Logs) -> None:
        if self._per_step:
            self.values.append(self._measure(run))

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        if not self._per_step:
            self.values.append(self._measure(run))


def draw_rows(count: int, width: int) -> pa.Table:
    """Return rows of random bytes with two classes."""
    x = np.random.default_rng(0).integers(0, 256, count * width, np.uint8)
    return pa.table({"features": pa.FixedSizeListArray.from_arrays(x, width), "label": x[::width] // 128})


def read_peak_mb(run: TrainState) -> float:
    """Return the highest peak memory of the workers other than rank 0, which gathers all replicas for checkpoints."""
    assert run.workers is not None
    pids = [place.split()[-1] for place in run.workers.places[1:]]
    return max(int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) for pid in pids) / 1000


def measure_resuming(folder: Path) -> None:
    """Start and resume model averaging on processes."""
    probe = Probe(read_peak_mb)
    options: dict[str, Any] = {"workers": 16, "backend": "processes", "checkpoints": folder, "callbacks": [probe]}
    net = {"name": "mlp", "hidden": [1024, 1024]}
    for epochs in (1, 2):
        training = {"epochs": epochs, "batch_size": 256}
        sparkdl.fit(
            draw_rows(512, 4), net, SPEC, optimizer="adam", strategy="model_averaging", training=training, **options
        )
    started, resumed = probe.values
    print(f"resuming: {resumed:.0f} MB against {started:.0f} MB ({resumed / started:.2f})")


def measure_cold_shard(folder: Path) -> None:
    """Alternate short epochs from the page cache and from the disk."""
    seconds: dict[bool, list[float]] = {False: [], True: []}

    def evict(run: TrainState) -> float:
        is_cold = run.epoch % 2 == 1
        if run.step_in_epoch > 2:
            seconds[is_cold].append(time.perf_counter() - probe.values[-1])
        with next(folder.rglob("*.train.arrow")).open("rb") as file:
            if is_cold:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            elif run.step_in_epoch == 1:
                file.read()
        return time.perf_counter()

    probe = Probe(evict, per_step=True)
    spec = sparkdl.DataSpec(["features"], "label", shape=(32, 32, 3), valid_fraction=0.0)
    training = {"epochs": 4, "steps_per_epoch": 20, "batch_size": 128, "augment": ["flip"]}
    tempfile.tempdir = str(folder)
    sparkdl.fit(draw_rows(100_000, 3072), "cnn", spec, training=training, workers=1, callbacks=[probe])
    tempfile.tempdir = None
    cached, cold = (1000 * np.mean(each) for each in seconds.values())
    print(f"cold: {cold:.0f} ms per step against {cached:.0f} ms ({cold / cached:.2f})")


def measure_scratch(app: Application) -> None:
    """Decommission the oldest executor after every third epoch."""

    def hand_over(run: TrainState) -> float:
        files = len(app.list_shards())
        if run.epoch % 3 == 1 and run.epoch < 3 * HAND_OVERS:
            app.decommission(app.executors[0])
        return files

    probe = Probe(hand_over)
    sparkdl.fit(app.rows, "mlp", SPEC, training={"epochs": 3 * HAND_OVERS + 1}, workers=2, callbacks=[probe])
    count = app.log.getvalue().count("hand over")
    print(
        f"scratch: {max(probe.values) / 2:g} times the shards in {count} hand-overs, {len(app.list_shards())} left",
        flush=True,
    )


def measure_stall(app: Application) -> None:
    """Stop the processes of one host after the first epoch."""
    stopped: list[int] = []

    def silence(run: TrainState) -> float:
        if run.epoch == 1:
            stopped.extend(app.list_processes(app.executors[1]))
            for pid in stopped:
                os.kill(pid, signal.SIGSTOP)
        return time.monotonic()

    probe = Probe(silence)
    try:
        sparkdl.fit(app.rows, "mlp", SPEC, strategy="allreduce", training={"epochs": 2}, callbacks=[probe])
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
    print(f"silent: the next epoch ended after {probe.values[1] - probe.values[0]:.0f} s", flush=True)


LOCAL_PARTS = {"resuming": measure_resuming, "cold": measure_cold_shard}
CLUSTER_PARTS = {"scratch": measure_scratch, "silent": measure_stall}


def main() -> None:
    """Print one line per part."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", default=[*LOCAL_PARTS, *CLUSTER_PARTS])
    for part in parser.parse_args().parts:
        with tempfile.TemporaryDirectory() as folder:
            if part in LOCAL_PARTS:
                LOCAL_PARTS[part](Path(folder))
            else:
                with open_cluster(Path(folder)) as run:
                    run(CLUSTER_PARTS[part])


if __name__ == "__main__":
    main()
