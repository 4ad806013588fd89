"""Measure how the time and driver memory of the installed `sparkdl train` command grow with the number of rows.

python bench/scale.py [--rows 1000000 10000000] [--ids 100000] [--data DIR] [--json FILE]

The script builds a wheel, installs it into a temporary folder and runs its command there, on local[2], for one epoch of
the tabular preset on the rows of `click_rows.py`. Time covers the whole process, from starting Spark to saving the
model. The vocabularies keep every id, so the model has nearly the same size at every row count. Memory is each
process's peak resident size. In local mode, one JVM is both Spark's driver and its executor. Needs psutil and Linux.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
from click_rows import CATEGORIES, NUMBERS, write
from report import arguments

ROOT = Path(__file__).resolve().parents[1]
POLL_S = 0.25


def install_wheel(folder: Path) -> Path:
    """Build a wheel from a copy of the checkout, install it without dependencies and return the target folder."""
    source, target = folder / "source", folder / "installed"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*", "__pycache__", "build", "datasets", "out"))
    pip = [sys.executable, "-m", "pip", "--quiet"]
    subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", folder, source], check=True)
    subprocess.run([*pip, "install", "--no-deps", "--target", target, *folder.glob("*.whl")], check=True)
    return target


def format_config(data: Path) -> str:
    """Return the TOML configuration for one epoch on a folder of click rows."""
    categories = [f"c{i}" for i in range(CATEGORIES)]
    settings = {
        "data.train": str(data),
        "data.features": [*(f"n{i}" for i in range(NUMBERS)), *categories],
        "data.label": "click",
        "data.valid_fraction": 0.05,
        "data.min_category_count": 1,
        **{f"data.columns.{name}.kind": "category" for name in categories},
        "model.name": "tabular",
        "training.epochs": 1,
        "training.metrics": ["auc"],
        "output.model": "model",
    }
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())


def watch_peak_memory(driver: psutil.Popen) -> dict[str, float]:
    """Wait for the command to exit, and return the peak MiB of the driver, the JVM and the largest worker."""
    peaks = dict.fromkeys(("driver MiB", "JVM MiB", "worker MiB"), 0.0)
    while driver.poll() is None:
        with suppress(psutil.Error, OSError, IndexError):  # a process has just exited
            for process in (driver, *driver.children(recursive=True)):
                role = "driver" if process is driver else "JVM" if process.name() == "java" else "worker"
                if role != "worker" or "pyspark.daemon" in process.cmdline():
                    kib = int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0])
                    peaks[f"{role} MiB"] = max(peaks[f"{role} MiB"], kib / 1024)
        time.sleep(POLL_S)
    return peaks


def measure_command(installed: Path, data: Path) -> dict[str, float]:
    """Run `sparkdl train` in an empty folder, and return its time, peak memory, model size and validation AUC."""
    command = [installed / "bin/sparkdl", "train", "clicks.toml", "--master", "local[2]"]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "clicks.toml").write_text(format_config(data))
        started = time.perf_counter()
        driver = psutil.Popen(command, cwd=folder, env=os.environ | {"PYTHONPATH": str(installed)}, stdout=sys.stderr)
        peaks = watch_peak_memory(driver)
        seconds = time.perf_counter() - started
        if driver.poll():
            raise SystemExit(f"sparkdl train exited with code {driver.poll()}")
        metrics = json.loads(Path(folder, "model/metrics.json").read_text())
        weights = sum(path.stat().st_size for path in Path(folder, "model").rglob("*.safetensors"))
    times = {"total s": seconds, "epoch s": metrics["train.seconds"]}
    return {**times, **peaks, "weights MiB": weights / 2**20, "validation AUC": metrics["valid.auc"]}


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--rows", type=int, nargs="+", default=[1_000_000, 10_000_000])
    parser.add_argument("--ids", type=int, default=100_000, help="distinct ids over all columns")
    parser.add_argument("--data", type=Path, help="folder that keeps the generated rows between runs")
    args = parser.parse_args()
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        installed = install_wheel(Path(folder))
        for rows in args.rows:
            data = Path(args.data or folder, f"{rows}-rows-{args.ids}-ids").resolve()
            if not data.exists():
                write(data, rows, args.ids, seed=0)
            results[rows] = measure_command(installed, data)
    print(f"{'rows':16}" + "".join(f"{rows:14,}" for rows in results))
    for name in results[args.rows[0]]:
        print(f"{name:16}" + "".join(f"{result[name]:14,.4g}" for result in results.values()))
    if args.json is not None:
        args.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
