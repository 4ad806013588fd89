"""The time that a call spends around its training steps, if the driver and each task slot have a core of their own.

python -m bench.scaling.critical_path [minilm|table|predict ...] [--base COMMIT] [--slots 8] [--stages] [--json FILE]

Each workload is a new application with two executors on this machine, first with a base commit and then with the work
tree. The critical path is counted in CPU seconds, so it hardly depends on this machine's cores. It is the sum of

- the driver's Python process and JVM, less what they compute while the ranks run, up to the ranks' own time;
- the busiest slot of each stage, where a task counts its JVM thread and its Python processes, but not its steps.

The network, the disks, the start of the executors and the JVM's compilers are left out. A transformer runs only its
first steps. For "predict", the time of the model on all slots is subtracted. Linux only.
"""

from __future__ import annotations

import compileall
import io
import json
import os
import shutil
import statistics
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bench.support.report import Row, arguments, report

ROOT = Path(__file__).resolve().parents[2]
LAST_RELEASE = "8f4d6426"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
JVM = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UseDynamicNumberOfCompilerThreads"
BACKGROUND_THREADS = ("C1 Compiler", "spark-listener")  # no call waits for them
SAMPLE_S = 0.1


class Workload(NamedTuple):
    """A call on the rows of a Parquet file.

    Attributes:
        rows: The file.
        options: Arguments of `fit`, or None to score the rows with `sparkdl predict`.
        real_steps: The steps that run, or 0 for all.
        calls: How often the call is made in one application.
    """

    rows: str
    options: dict[str, Any] | None
    real_steps: int = 0
    calls: int = 1


def read_jvm_s(pid: int) -> float:
    """Return the CPU seconds of a JVM without its background threads."""
    ticks = 0
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(OSError):
            name, _, fields = path.read_text().partition("(")[2].rpartition(")")
            if name.startswith(BACKGROUND_THREADS):
                ticks += sum(map(int, fields.split()[11:13]))
    process_clock = (~pid << 3) | 2
    return time.clock_gettime(process_clock) - ticks / os.sysconf("SC_CLK_TCK")


def run_driver(workload: Workload, slots: int, folder: str) -> None:
    """Make the calls, and write each one's samples of (time, the driver's CPU seconds) to `folder`."""
    from pyspark.sql import SparkSession

    settings = {
        "spark.driver.extraJavaOptions": JVM,
        "spark.executor.extraJavaOptions": JVM,
        "spark.executorEnv.METER": json.dumps([folder, workload.real_steps]),
        "spark.python.daemon.module": "bench.scaling._metered_daemon",
        "spark.cores.max": slots,
        "spark.scheduler.minRegisteredResourcesRatio": 1.0,
        "spark.eventLog.enabled": "true",
        "spark.eventLog.dir": folder,
        "spark.eventLog.compress": "false",
        "spark.eventLog.rolling.enabled": "false",
        "spark.ui.enabled": "false",
    }
    master = f"local-cluster[{min(2, slots)},{max(1, slots // 2)},2048]"
    with SparkSession.builder.master(master).config(map=settings).getOrCreate() as spark:
        spark.stop = lambda: None  # `predict` must leave the JVM for the last sample
        jvm = spark._jvm.java.lang.ProcessHandle.current().pid()
        rows = spark.read.parquet(workload.rows)
        rows.count()  # an application has usually run a query before
        calls = []
        for _ in range(workload.calls):
            samples: list[tuple[float, float]] = []
            is_done = threading.Event()
            sampler = threading.Thread(target=_sample_driver, args=(jvm, samples, is_done), daemon=True)
            sampler.start()
            _call(workload, rows, folder)
            is_done.set()
            sampler.join()
            calls.append(samples)
        del spark.stop
    Path(folder, "calls.json").write_text(json.dumps(calls))


def _call(workload: Workload, rows: Any, folder: str) -> None:
    import sparkdl

    if workload.options is not None:
        sparkdl.fit(rows, **workload.options)
        return
    from sparkdl.__main__ import main

    assert not main(["predict", f"{workload.rows}.model", workload.rows, f"{folder}/predictions"])


def _sample_driver(jvm: int, samples: list[tuple[float, float]], is_done: threading.Event) -> None:
    def read() -> tuple[float, float]:
        return time.time(), read_jvm_s(jvm) + time.process_time() - time.thread_time()

    samples.append(read())
    while not is_done.wait(SAMPLE_S):
        samples.append(read())
    samples.append(read())


def _list_parts(folder: Path, samples: list[list[float]], slots: int) -> Iterator[tuple[str, float]]:
    """Yield the name and the seconds of each part of a call's critical path."""
    times, driver_s = np.transpose(samples)
    records = defaultdict(list)
    for path in folder.glob("*.tasks"):
        for record in map(json.loads, path.read_text().splitlines()):
            records[record["task"]].append(record)
    stages = defaultdict(list)
    for event in map(json.loads, next(folder.glob("app-*")).read_text().splitlines()):
        if "Task Metrics" in event and event["Task Info"]["Launch Time"] <= 1e3 * times[-1]:
            stages[event["Stage ID"]].append(event)
    started_daemons = set()
    hidden_s = 0.0
    for stage, tasks in sorted(stages.items()):
        tasks.sort(key=lambda task: task["Task Info"]["Launch Time"])
        loads = np.zeros(slots)
        python = [record for task in tasks for record in records[task["Task Info"]["Task ID"]]]
        start_s = max((each["daemon_s"] for each in python if each["daemon"] not in started_daemons), default=0.0)
        started_daemons |= {each["daemon"] for each in python}
        if tasks[0]["Task Info"]["Launch Time"] < 1e3 * times[0]:
            continue
        for task in tasks:
            metrics = task["Task Metrics"]
            jvm_s = (metrics["Executor CPU Time"] + metrics["Executor Deserialize CPU Time"]) / 1e9
            own = records[task["Task Info"]["Task ID"]]
            loads[loads.argmin()] += jvm_s + sum(each["cpu_s"] - _sum_steps_s(each["steps_s"]) for each in own)
        if rank := next((each for each in python if each["steps_s"]), None):
            period = tasks[0]["Task Info"]["Launch Time"], max(task["Task Info"]["Finish Time"] for task in tasks)
            first, last = np.interp(np.divide(period, 1e3), times, driver_s)
            hidden_s += min(last - first, loads.max() + rank["steps"] * statistics.median(rank["steps_s"]))
        yield f"stage {stage}: {len(tasks)} tasks, {len(python)} in Python", start_s + loads.max()
    yield "driver", driver_s[-1] - driver_s[0] - hidden_s


def _sum_steps_s(steps_s: list[float]) -> float:
    """Sum the steps. The first counts as a usual one, since it also loads the kernels."""
    return sum(steps_s[1:]) + statistics.median(steps_s) if steps_s else 0.0


def measure(workload: Workload, slots: int, tree: Path = ROOT, shows_stages: bool = False) -> list[float]:
    """Return the seconds around the steps of each call, with the package in the folder `tree`."""
    import pyspark

    compileall.compile_dir(tree / "sparkdl", quiet=1)  # as an installation does
    settings = {
        "PYTHONPATH": os.pathsep.join([str(tree), str(ROOT)]),
        "PYSPARK_PYTHON": sys.executable,
        "SPARK_HOME": pyspark.__path__[0],
        "SPARK_SCALA_VERSION": "2.13",
        "SPARK_LOCAL_IP": "127.0.0.1",
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
    }
    with tempfile.TemporaryDirectory() as name:
        code = f"from bench.scaling.critical_path import *; run_driver({workload!r}, {slots}, {name!r})"
        run = subprocess.run([sys.executable, "-c", code], cwd=name, env=os.environ | settings, capture_output=True)
        assert not run.returncode, run.stderr.decode()[-5000:]
        calls = json.loads(Path(name, "calls.json").read_text())
        parts = [dict(_list_parts(Path(name), samples, slots)) for samples in calls]
    for own in parts if shows_stages else ():
        print(*(f"{seconds:6.2f}  {part}" for part, seconds in own.items()), "", sep="\n")
    return [sum(own.values()) for own in parts]


def prepare_workload(name: str, folder: Path, slots: int) -> tuple[Workload, float]:
    """Write the input of a named workload. Return the workload, and the seconds of a model that only scores."""
    import pandas as pd
    from threadpoolctl import threadpool_limits

    import sparkdl
    from bench.data.folder import require_data

    path = str(folder / f"{name}.parquet")
    if name == "table":
        flights = pd.read_parquet(require_data("large/flights.parquet")).drop(columns="_test")
        flights.sample(1_000_000, random_state=0).to_parquet(path, index=False, row_group_size=1 << 17)
        return Workload(path, {"label": "y"}), 0.0
    reviews = pd.read_parquet(require_data("language/reviews.parquet"), columns=["text", "label"])
    reviews = reviews.sample(10_000 if name == "minilm" else 3_000, replace=True, random_state=0, ignore_index=True)
    reviews["text"] += " " + reviews.index.astype(str)  # so that repeated rows differ
    reviews.to_parquet(path, index=False)
    if name == "minilm":
        return Workload(path, {"net": MINILM, "label": "label"}, real_steps=3, calls=2), 0.0
    model = sparkdl.from_pretrained(MINILM, "text")
    model.save(f"{path}.model")
    with threadpool_limits(1):
        model.predict(reviews[:8])
        started = time.process_time()
        model.predict(reviews[::slots])
    return Workload(path, None), time.process_time() - started


def extract_package(commit: str, folder: Path) -> Path:
    """Write a commit's package to `folder`, with the kernels that the work tree has compiled."""
    archive = subprocess.run(["git", "archive", commit, "sparkdl"], cwd=ROOT, check=True, capture_output=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")
    for kernels in ROOT.glob("sparkdl/compiled/__pycache__/kernels-*"):
        shutil.copytree(kernels, folder / kernels.relative_to(ROOT))
    return folder


def main() -> None:
    """Print the time around the steps of each workload, beside that of the base commit."""
    parser = arguments(__doc__.splitlines()[0])
    parser.add_argument("workloads", nargs="*", default=["minilm", "table", "predict"])
    parser.add_argument("--base", default=LAST_RELEASE, metavar="COMMIT")
    parser.add_argument("--slots", type=int, default=8)
    parser.add_argument("--runs", type=int, default=2, help="the fastest counts, since the first may compile kernels")
    parser.add_argument("--stages", action="store_true", help="also print the time of each stage")
    args = parser.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as name:
        trees = [extract_package(args.base, Path(name)), ROOT]
        for title in args.workloads:
            workload, model_s = prepare_workload(title, Path(name), args.slots)
            runs = [[measure(workload, args.slots, tree, args.stages) for tree in trees] for _ in range(args.runs)]
            for call, (base_s, own_s) in enumerate(np.min(runs, axis=0).T - model_s, 1):
                rows.append(Row.less_is_better(f"{title}, call {call}", own_s, base_s, "s"))
    report(rows, args.json)


if __name__ == "__main__":
    main()
