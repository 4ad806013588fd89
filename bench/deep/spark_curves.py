"""Test accuracy against time on CIFAR-10, for sparkdl and for PyTorch on two workers of the same Spark session.

python -m bench.deep.spark_curves [--modes eager compile] [--rows N] [--epochs N] [--json FILE] [--plot FILE]

Both sides train the short run of time_to_accuracy.py in float32, with one thread per worker and the same network,
optimizer, schedule, batch size and augmentation. sparkdl takes a DataFrame and uses ring allreduce. PyTorch runs under
TorchDistributor, with DistributedDataParallel over Gloo and channels-last tensors, and each rank decodes its own half
of the file. Both sides retain freed memory. sparkdl divides Muon's matrices among the workers, and each rank of PyTorch
updates all of them.

The time starts at the call, and includes decoding the images. Each side first trains on a few rows, which fills its
cache of compiled kernels. sparkdl then reuses Spark's Python workers, while TorchDistributor starts new processes, so
the script also compares the epochs after the first. The weights of each epoch are scored after the fit. Needs torch.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pandas as pd
from pyspark.ml.torch.distributor import TorchDistributor
from pyspark.sql import SparkSession

from bench.data.folder import require_data
from bench.deep._fast_cnn_rival import decode_rows, score_state, train_epochs
from bench.deep.time_to_accuracy import SHORT, configure
from bench.support.epochs import EpochRecorder
from bench.support.report import Row, arguments, report
from sparkdl.fitting.from_config import fit_from_config

ROOT = Path(__file__).resolve().parents[2]
WORKERS = 2
WARM_UP_ROWS = 512
RIVALS = {"eager": "PyTorch, eager", "compile": "PyTorch, torch.compile"}

Curve = list[tuple[float, float]]  # the seconds and the test accuracy of each epoch


def measure_sparkdl(spark: SparkSession, config: Any, path: str, test: pd.DataFrame) -> Curve:
    """Train on a Parquet file. The last point is the returned model, at the end of the call."""
    recorder = EpochRecorder()
    started = time.perf_counter()
    model = fit_from_config(config, spark.read.parquet(path), callbacks=[recorder])
    epochs = [*recorder.epochs[:-1], (time.perf_counter(), model.params)]
    return [(end - started, replace(model, params=params).evaluate(test)["accuracy"]) for end, params in epochs]


def run_torch_rank(config: Any, path: str, mode: str) -> list[tuple[float, Any]]:
    """Train one rank, and return the wall-clock time and the state dict of each epoch."""
    import torch.distributed as dist

    dist.init_process_group("gloo")
    rows = pd.read_parquet(path)
    shard = rows[dist.get_rank() :: WORKERS].head(len(rows) // WORKERS)
    states = train_epochs(config, *decode_rows(shard), workers=WORKERS, compiles=mode == "compile")
    epochs = [(time.time(), state) for state in states]
    dist.destroy_process_group()
    return epochs


def measure_torch(mode: str, config: Any, path: str, test: pd.DataFrame) -> Curve:
    """Train on a Parquet file. The time to stop the ranks and to return the weights is not counted."""
    started = time.time()
    epochs: Any = TorchDistributor(WORKERS, local_mode=False, use_gpu=False).run(run_torch_rank, config, path, mode)
    x, y = decode_rows(test)
    return [(end - started, score_state(config, state, x, y)) for end, state in epochs]


def plot(curves: dict[str, Curve], path: Path) -> None:
    """Draw the test accuracy against time."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3), layout="constrained")
    axes = figure.subplots()
    for (name, curve), marker in zip(curves.items(), "os^", strict=False):
        seconds = [end for end, _ in curve]
        percents = [100 * accuracy for _, accuracy in curve]
        label = f"{name}: {percents[-1]:.1f} % in {seconds[-1]:.0f} s"
        axes.plot(seconds, percents, marker=marker, markersize=4, label=label)
    axes.set_title("A CNN on CIFAR-10, on two Spark workers", loc="left")
    axes.set(xlabel="Seconds since the call", ylabel="Test accuracy by epoch, %", xlim=(0, None))
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="lower right")
    figure.savefig(path, dpi=110)


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--modes", nargs="+", choices=RIVALS, default=list(RIVALS), help="of PyTorch")
    parser.add_argument("--rows", type=int, default=60_000, help="images to use, including the test images")
    parser.add_argument("--epochs", type=int, default=8)
    parser.add_argument("--plot", type=Path, metavar="FILE", help="also draw the curves")
    args = parser.parse_args()
    rows = pd.read_parquet(require_data("deep/cifar.parquet")).head(args.rows)
    train = rows[~rows["_test"]]
    test = rows[rows["_test"]]
    settings = [*SHORT, f"training.workers={WORKERS}"]
    subprocess.run([sys.executable, "-m", "sparkdl.compiled", "--quiet"], check=True)
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1", PYTHONPATH=str(ROOT))
    builder = SparkSession.builder.master(f"local[{WORKERS}]").config("spark.log.level", "ERROR")
    builder = builder.config("spark.ui.enabled", "false").config("spark.ui.showConsoleProgress", "false")
    curves = {}
    with tempfile.TemporaryDirectory() as folder, builder.getOrCreate() as spark:
        train.to_parquet(f"{folder}/all.parquet", index=False)
        train.head(WARM_UP_ROWS).to_parquet(f"{folder}/few.parquet", index=False)
        sides = {"sparkdl": partial(measure_sparkdl, spark)}
        sides |= {RIVALS[mode]: partial(measure_torch, mode) for mode in args.modes}
        for name, measure in sides.items():
            measure(configure([*settings, "training.epochs=1"]), f"{folder}/few.parquet", test.head(WARM_UP_ROWS))
            config = configure([*settings, f"training.epochs={args.epochs}"])
            curves[name] = measure(config, f"{folder}/all.parquet", test)
            print(name, [(round(end, 1), round(accuracy, 4)) for end, accuracy in curves[name]], flush=True)
    seconds, accuracy = curves["sparkdl"][-1]
    results = []
    for name in (RIVALS[mode] for mode in args.modes):
        rival_s, rival_accuracy = curves[name][-1]
        results.append(Row.less_is_better(name, seconds, rival_s, "s"))
        if args.epochs > 1:
            later_s = seconds - curves["sparkdl"][0][0]
            results.append(Row.less_is_better(name, later_s, rival_s - curves[name][0][0], "s after the first epoch"))
        results.append(Row.more_is_better(name, accuracy, rival_accuracy, "accuracy"))
    report(results, args.json)
    if args.plot:
        plot(curves, args.plot)


if __name__ == "__main__":
    main()
