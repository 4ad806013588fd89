"""The documented path from a stream through a lake table to retraining, scoring and monitoring."""

from __future__ import annotations

import json
import os
import re
import runpy
import signal
import subprocess
import sys
import time
from contextlib import suppress

import numpy as np
import pytest

import sparkdl
from sparkdl.errors import DataError
from sparkdl.lake import monitor, retrain
from sparkdl.ml import NeuralNetworkRegressor
from sparkdl.tuning import search
from tests.support.spark_processes import ROOT, SMALL_QUERIES, environment

pytestmark = pytest.mark.long

ROWS = 50  # of each file
FILES = 4  # of each hour
PATIENCE_S = 400
EXAMPLE = str(ROOT / "examples/streaming.py")


def deliver(folder, hours):
    folder.mkdir(exist_ok=True)
    for number in range(hours.start * FILES, hours.stop * FILES):
        amounts, noise = np.random.default_rng(number).normal(size=(2, ROWS))
        time_text = f"2026-03-01T{number // FILES:02d}:{number % FILES:02d}:00"
        rows = (
            {"id": number * ROWS + i, "time": time_text, "amount": x, "shop": "abc"[i % 3], "returned": bool(x > e / 2)}
            for i, (x, e) in enumerate(zip(amounts, noise, strict=True))
        )
        (folder / f"{number:03d}.json").write_text("\n".join(map(json.dumps, rows)))
        os.utime(folder / f"{number:03d}.json", (time.time(), time.time() - 1000 + number))  # Spark reads in this order


def list_arguments(folder):
    return [EXAMPLE, str(folder / "incoming"), str(folder), "--once"]


def finish_stream(folder):
    """Run the example to its end, in the shared session."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", list_arguments(folder))
        runpy.run_path(EXAMPLE, run_name="__main__")


def kill_stream(folder, when):
    """Run the example in a process, and kill it and its JVM once the condition holds. Return the exit code."""
    command = [sys.executable, *list_arguments(folder)]
    settings = SMALL_QUERIES | {"spark.master": "local[1]", "spark.ui.enabled": "false"}
    options = " ".join(f"--conf {key}={value}" for key, value in settings.items())
    env = environment(PYSPARK_SUBMIT_ARGS=f"{options} pyspark-shell")
    deadline = time.monotonic() + PATIENCE_S
    with subprocess.Popen(command, env=env, cwd=folder, start_new_session=True) as process:
        try:
            while process.poll() is None and not when():
                assert time.monotonic() < deadline
                time.sleep(0.02)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    return process.returncode


def test_a_killed_stream_loses_and_repeats_no_row(spark, tmp_path):
    config = tmp_path / "returns.toml"
    section = (ROOT / "docs/retraining.md").read_text().partition("\n### Streams\n")[2]
    config.write_text(re.search(r"```toml\n(.*?)```", section, re.S)[1])
    deliver(tmp_path / "incoming", range(2))
    finish_stream(tmp_path)
    assert retrain(config, "2026-03-01 01:00:00", spark=spark).record["rows"] == 2 * FILES * ROWS

    deliver(tmp_path / "incoming", range(2, 5))
    assert kill_stream(tmp_path, lambda: any(tmp_path.glob("scored/*/batch=1"))) == -signal.SIGKILL
    # Whatever the moment of the kill, leave both queries with output that they have not committed.
    for query in ("ingest", "scoring"):
        last = max((path for path in (tmp_path / query / "commits").iterdir() if path.name.isdigit()), key=os.fspath)
        if not (tmp_path / query / "offsets" / str(int(last.name) + 1)).exists():
            last.unlink()
            last.with_name(f".{last.name}.crc").unlink(missing_ok=True)
    part = next(tmp_path.glob("lake/*/*.parquet"))
    part.with_name("part-00009-uncommitted.parquet").write_bytes(part.read_bytes())
    finish_stream(tmp_path)

    result = retrain(config, "2026-03-01 04:00:00", spark=spark)
    assert (result.decision, result.record["rows"]) == ("promoted", 3 * FILES * ROWS)
    for table in ("lake", "scored"):
        ids = sorted(row.id for row in spark.read.parquet(str(tmp_path / table)).select("id").collect())
        assert ids == list(range(5 * FILES * ROWS))
    observed = monitor(config, "2026-03-01 04:00:00", spark=spark)
    assert [(each.rows, each.labeled) for each in observed.observations] == [(FILES * ROWS, FILES * ROWS)] * 5
    assert not observed.alerts


@pytest.mark.parametrize(
    "train",
    [
        lambda stream, batch: sparkdl.fit(stream, "mlp", {"features": ["x"], "label": "y"}),
        lambda stream, batch: sparkdl.fit(batch, "mlp", {"features": ["x"], "label": "y"}, valid=stream),
        lambda stream, batch: sparkdl.fit(stream, "forecaster", sparkdl.TimeSeries("x", "time", "y", 2)),
        lambda stream, batch: search(stream, "mlp", {"features": ["x"], "label": "y"}, {"optimizer.lr": [0.1, 0.2]}),
        lambda stream, batch: NeuralNetworkRegressor(featuresCol="x", labelCol="y").fit(stream),
    ],
    ids=["fit", "valid", "forecaster", "search", "estimator"],
)
def test_training_on_a_stream_points_to_the_guide(spark, train):
    stream = spark.readStream.format("rate").load().selectExpr("timestamp AS time", "value AS x", "value % 2 AS y")
    with pytest.raises(DataError, match=r"docs/retraining\.md#streams"):
        train(stream, spark.range(20).selectExpr("id AS x", "id % 2 AS y"))
