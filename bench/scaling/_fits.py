"""Real fits for workers.py: the CPU time of a small fit on many slots, and the accuracy of large batches."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.parquet as pq

import sparkdl
from bench.data.folder import require_data
from bench.scaling import _click_rows
from sparkdl.data import Category

ROOT = Path(__file__).resolve().parents[2]
CLICK_IDS = 100_000
CLICK_TEST_ROWS = 200_000


class Problem(NamedTuple):
    """Training data, test data, the columns, the network and the test metric."""

    train: Any
    test: Any
    spec: sparkdl.DataSpec
    net: str
    metric: str


def measure_income_cpu_s(slots: int) -> float:
    """Return the CPU time of the whole machine for one network of conf/income.toml on local[slots]."""
    command = [sys.executable, "-m", "sparkdl", "train", ROOT / "conf/income.toml", "--master", f"local[{slots}]"]
    command += ["--set", "model.bags=1"]
    with tempfile.TemporaryDirectory() as folder:
        before = psutil.cpu_times()  # Spark's Python workers are not reaped by this process
        subprocess.run([*command, "--set", f"output.model={folder}/model"], check=True, capture_output=True)
        after = psutil.cpu_times()
    return float(after.user + after.system - before.user - before.system)


def load_retail() -> Problem:
    """Predict log(Quantity) of an order line. A random tenth of the lines is the test set."""
    lines = ds.dataset(require_data("retail"), format="parquet", partitioning=None).to_table()
    lines = lines.filter(pc.greater(lines["Quantity"], 0))
    lines = lines.append_column("y", pc.ln(lines["Quantity"].cast(pa.float64())))
    is_test = np.random.default_rng(0).random(len(lines)) < 0.1
    features = ["StockCode", "CustomerID", "Country", "UnitPrice", "InvoiceDate"]
    spec = sparkdl.DataSpec(features, "y", columns={"CustomerID": Category()}, task="regression")
    return Problem(lines.filter(~is_test), lines.filter(is_test), spec, "tabular", "rmse")


def load_large_table(name: str) -> Problem:
    """Predict `y` from the other columns of large/NAME.parquet, without its test rows."""
    rows = pq.read_table(require_data(f"large/{name}.parquet"), filters=~pc.field("_test")).drop_columns("_test")
    features = [column for column in rows.column_names if column != "y"]
    return Problem(rows, None, sparkdl.DataSpec(features, "y"), "tabular", "")


def load_clicks(folder: Path, rows: int) -> Problem:
    """Generate click rows in `folder` unless they are there."""
    files = folder / f"clicks{rows}"
    if not files.exists():
        _click_rows.write(files, rows, CLICK_IDS, 0)
    categories = {f"c{i}": Category() for i in range(_click_rows.CATEGORIES)}
    spec = sparkdl.DataSpec([*(f"n{i}" for i in range(_click_rows.NUMBERS)), *categories], "click", columns=categories)
    test = _click_rows.Truth(CLICK_IDS, 0).group(np.random.default_rng(1), CLICK_TEST_ROWS)
    return Problem(str(files), test, spec, "tabular", "auc")


def measure_accuracy(problem: Problem, **training: Any) -> dict[str, float]:
    """Train on one worker with these training options. Return the batch size, updates, CPU time and metric."""
    started: dict[str, float] = {}
    model = sparkdl.fit(
        problem.train,
        problem.net,
        problem.spec,
        training=training,
        metrics=[problem.metric],
        workers=1,
        on_start=lambda task: started.update(cpu_s=time.process_time(), batch=task.training.batch_size),
    )
    cpu_s = time.process_time() - started["cpu_s"]
    score = model.evaluate(problem.test)[problem.metric]
    return {"batch": started["batch"], "updates": model.updates, "CPU s": cpu_s, problem.metric: score}
