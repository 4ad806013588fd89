"""Exit codes, output and files of the scripts in jobs/, run through spark-submit.

spark-submit merges the stderr of a Python job into its own stdout. Jobs whose launch is not the subject run in the
shared session, which saves the start of a JVM.
"""

from __future__ import annotations

import json
import os
import re
import runpy
import signal
import subprocess
import sys
import time
import zipfile
from contextlib import suppress
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from pyspark.sql import SparkSession

from tests.support.spark_processes import ROOT, environment

pytestmark = pytest.mark.long

QUICK = ["training.epochs=3", "training.batch_size=128", "optimizer.lr=0.01"]
SUBMIT = [str(Path(sys.executable).parent / "spark-submit"), "--master", "local[2]", "--conf", "spark.ui.enabled=false"]


def run_in_this_process(job: str, *arguments: object) -> None:
    """Run a job, which finds the shared session, and check that it succeeds."""
    handler = signal.getsignal(signal.SIGINT)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit) as stopped:
        patch.setattr(sys, "argv", [f"{job}.py", *map(str, arguments)])
        runpy.run_path(str(ROOT / "jobs" / f"{job}.py"), run_name="__main__")
    signal.signal(signal.SIGINT, handler)
    assert stopped.value.code == 0


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run train.py and return the folder with its `model` and its console output, `out.txt`."""
    folder = tmp_path_factory.mktemp("trained")
    overrides = [*QUICK, f"output.model={folder}/model", f"output.history={folder}/history.csv"]
    sets = [part for override in overrides for part in ("--set", override)]
    command = [*SUBMIT, str(ROOT / "jobs/train.py"), str(ROOT / "conf/digits.toml"), *sets, "--profile"]
    done = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stderr
    (folder / "out.txt").write_text(done.stdout)
    return folder


def test_train_prints_metrics_and_writes_the_model(trained: Path) -> None:
    out = (trained / "out.txt").read_text()
    assert "multiply-adds" in out
    assert "forward" in out
    assert f"model: {trained}/model" in out
    assert out.count("  val_accuracy ") == 3
    metrics = json.loads((trained / "model/metrics.json").read_text())
    assert metrics["test.accuracy"] > 0.8
    assert f"test accuracy {metrics['test.accuracy']:.4f}" in out
    assert sorted(p.name for p in (trained / "model").iterdir()) == [
        "history.json",
        "metrics.json",
        "model.json",
        "report.html",
        "weights.safetensors",
    ]
    assert (trained / "history.csv").read_text().count("\n") == 4


def test_evaluate_reproduces_the_test_metrics(trained: Path) -> None:
    """Runs with plain Python, without activating the virtual environment."""
    command = [
        sys.executable,
        str(ROOT / "jobs/evaluate.py"),
        str(trained / "model"),
        str(ROOT / "data/digits/test.parquet"),
    ]
    env = {name: value for name, value in environment(PATH="/usr/bin:/bin").items() if name != "PYSPARK_PYTHON"}
    done = subprocess.run(command, cwd=trained, env=env, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stderr
    printed = dict(line.split() for line in done.stdout.splitlines() if line.count(" ") == 1)
    metrics = json.loads((trained / "model/metrics.json").read_text())
    assert float(printed["accuracy"]) == pytest.approx(metrics["test.accuracy"], abs=1e-5)


def test_predict_adds_two_columns(trained: Path, spark: SparkSession, tmp_path: Path) -> None:
    data, out = ROOT / "data/digits/test.parquet", tmp_path / "scored"
    run_in_this_process("predict", trained / "model", data, out)
    scored = pq.read_table(out)
    assert scored.column_names == ["pixels", "label", "prediction", "probability", "prediction_probability"]
    assert scored.num_rows == 359
    right = sum(p == y for p, y in zip(scored["prediction"].to_pylist(), scored["label"].to_pylist(), strict=True))
    metrics = json.loads((trained / "model/metrics.json").read_text())
    assert right / 359 == pytest.approx(metrics["test.accuracy"], abs=1e-9)


@pytest.mark.parametrize(
    ("launcher", "override", "code", "message"),
    [
        ([sys.executable], "training.epoch=3", 2, "unknown key training.epoch; did you mean training.epochs?"),
        (SUBMIT, 'data.features=["pixel"]', 3, "column 'pixel' is not in the data. Did you mean 'pixels'?"),
    ],
    ids=["configuration", "data"],
)
def test_user_errors_print_one_message_without_a_traceback(
    tmp_path: Path, launcher: list[str], override: str, code: int, message: str
) -> None:
    sets = ["--set", override, "--set", "output.model=model"]
    command = [*launcher, str(ROOT / "jobs/train.py"), str(ROOT / "conf/digits.toml"), *sets]
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=800)
    output = done.stdout + done.stderr
    assert done.returncode == code, output
    errors = [line for line in output.splitlines() if line.startswith("error: ")]
    assert len(errors) == 1
    assert message in errors[0]
    assert "\tat " not in output
    assert "Traceback" not in output


def interrupt(command: list[str], folder: Path, when: str) -> None:
    """Run a job, and press Ctrl-C once it has printed what matches `when`."""
    with (folder / "out.txt").open("w") as out:
        job = subprocess.Popen(
            command, cwd=folder, env=environment(), stdout=out, stderr=subprocess.STDOUT, start_new_session=True
        )
        try:
            deadline = time.monotonic() + 600
            while not re.search(when, (folder / "out.txt").read_text()):
                assert job.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.05)
            os.killpg(job.pid, signal.SIGINT)  # as a terminal does: to the JVM as well
            assert job.wait(300) == 130
        except BaseException:
            with suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)
            job.wait()
            raise


def wait_for_final_checkpoint(folder: Path) -> None:
    """Wait until the driver, which outlives the JVM, has released the folder."""
    deadline = time.monotonic() + 300
    while (folder / ".lock").exists():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_ctrl_c_stops_worker_processes_after_the_current_step(tmp_path: Path) -> None:
    """Every process receives the signal, but only the driver acts on it."""
    sets = ["training.epochs=100000", "checkpoint.every_epochs=100000", f"checkpoint.folder={tmp_path}/checkpoints"]
    sets += ['training.backend="processes"', "training.workers=2", f"output.model={tmp_path}/model"]
    arguments = [part for s in sets for part in ("--set", s)]
    job, conf = ROOT / "jobs/train.py", ROOT / "conf/digits-allreduce.toml"
    interrupt([sys.executable, str(job), str(conf), *arguments], tmp_path, r"epoch +([2-9]|\d\d+)[ /]")
    assert "Traceback" not in (tmp_path / "out.txt").read_text()
    (kept,) = (tmp_path / "checkpoints").glob("step-*")
    assert json.loads((kept / "state.json").read_text())["run"]["step"] > 0


def test_ctrl_c_during_allreduce_checkpoints_the_last_epoch_and_the_job_resumes(
    spark: SparkSession, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Ctrl-C also kills the JVM, so the driver checkpoints the last state it received."""
    sets = ["training.batch_size=128", "checkpoint.every_epochs=100000", f"checkpoint.folder={tmp_path}/checkpoints"]
    arguments = [part for s in [*sets, f"output.model={tmp_path}/model"] for part in ("--set", s)]
    conf = ROOT / "conf/digits-allreduce.toml"
    endless = [*SUBMIT, str(ROOT / "jobs/train.py"), str(conf), *arguments, "--set", "training.epochs=100000"]
    interrupt(endless, tmp_path, r"epoch +([2-9]|\d\d+)[ /]")
    wait_for_final_checkpoint(tmp_path / "checkpoints")
    (checkpoint,) = (tmp_path / "checkpoints").glob("step-*")
    state = json.loads((checkpoint / "state.json").read_text())
    assert state["stop_reason"] == "interrupted"
    assert state["run"]["epoch"] == len(state["history"]) >= 2
    assert not (tmp_path / "model").exists()

    epochs = state["run"]["epoch"] + 2
    with caplog.at_level("INFO", "sparkdl"):
        run_in_this_process("train", conf, *arguments, "--set", f"training.epochs={epochs}")
    assert "resuming from" in caplog.text
    history = json.loads((tmp_path / "model/history.json").read_text())
    assert [record["epoch"] for record in history] == list(range(1, epochs + 1))
    assert history[0]["seconds"] == state["history"][0]["seconds"]  # the first epoch was not trained again


def test_search_resumes_after_ctrl_c(tmp_path: Path) -> None:
    """Runs without Spark to save its startup time."""
    sets = ["training.epochs=1", "training.backend=threads", "tune.slots=1", "tune.space.model.hidden=[8]"]
    sets += ["model.bags=1"]
    sets += ['tune.sampler={ name = "random", trials = 9 }', f"tune.folder={tmp_path}/search", "model.hidden=8"]
    arguments = [part for s in [*sets, f"output.model={tmp_path}/model"] for part in ("--set", s)]
    command = [sys.executable, str(ROOT / "jobs/tune.py"), str(ROOT / "conf/income-tune.toml"), *arguments]
    interrupt(command, tmp_path, "trial 1 ")
    before = (tmp_path / "out.txt").read_text()
    assert f"stopped; run the same command to resume from {tmp_path}/search" in before
    assert not (tmp_path / "model").exists()
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout
    lines = [re.findall(r"^trial (\d+) ", text, flags=re.MULTILINE) for text in (before, done.stdout)]
    assert sorted(map(int, lines[0] + lines[1])) == list(range(9))
    assert f"model: {tmp_path}/model" in done.stdout


MAIN = """
import numpy as np
import pyarrow as pa
from dataclasses import dataclass
from pyspark.sql import SparkSession
import sparkdl
from sparkdl import nn

@dataclass(frozen=True)
class Double(nn.Layer):
    def out_shape(self, in_shape): return in_shape
    def forward(self, p, x, ctx): return 2 * x, None
    def backward(self, p, cache, dy, g, ctx): return 2 * dy

spark = SparkSession.builder.getOrCreate()
spark.sparkContext.setLogLevel("OFF")
x = np.random.default_rng(0).standard_normal((40, 3))
df = spark.createDataFrame(pa.table({"x": list(x), "y": (x[:, 0] > 0).astype(int)}))
net = nn.Sequential((Double(), nn.Dense(2)))
spec = sparkdl.DataSpec(features=("x",), label="y")
model = sparkdl.fit(df, net, spec, training=sparkdl.Training(epochs=2), strategy="allreduce")
print("workers", len(model.history[-1]["compute_s"]), "driver", spark.conf.get("spark.driver.host"))
print("rows", model.transform(df).count(), sparkdl.__file__)
"""


@pytest.fixture(scope="module")
def script_output(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Submit `MAIN` with sparkdl in an archive and the driver on an IPv6 address, and return what it prints."""
    folder = tmp_path_factory.mktemp("script")
    with zipfile.ZipFile(folder / "sparkdl.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for path in (ROOT / "sparkdl").rglob("*"):
            if "__pycache__" not in path.parts:
                archive.write(path, path.relative_to(ROOT))
    (folder / "script.py").write_text(MAIN)
    command = [*SUBMIT, "--py-files", str(folder / "sparkdl.zip"), "--conf", "spark.driver.host=[::1]", "script.py"]
    env = environment(SPARKDL_COMPILED="0")  # the archive has no kernel cache, and compiling is tested elsewhere
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_custom_layer_trains_with_the_package_shipped_as_a_zip(script_output: str) -> None:
    """The archive takes precedence over any installed sparkdl."""
    assert "rows 40" in script_output
    assert "sparkdl.zip" in script_output


def test_allreduce_works_with_an_ipv6_driver_host(script_output: str) -> None:
    assert re.search(r"workers 2 driver \[[0:]+1\]", script_output)
