"""`sparkdl submit` in cluster deploy mode, on real YARN and HDFS with Kerberos.

An application costs up to a minute, so each makes several checks, and they run side by side.
"""

from __future__ import annotations

import datetime
import json
import os
import re
import shlex
import shutil
import sys
import time
import zipfile
from collections.abc import Iterator
from pathlib import Path

import deltalake
import numpy as np
import pandas as pd
import pyspark
import pytest

import sparkdl
from tests.support.hadoop import HadoopCluster
from tests.support.pretrained import GOLDEN
from tests.support.spark_processes import PLAIN_JVM, ROOT
from tests.support.standalone import TIMEOUT_S, Process
from tests.support.waits import wait_until

PAGE = (ROOT / "docs/clusters.md").read_text().replace("\\\n", "")
PACK, TRAIN = re.search(r"\n## YARN\n.*?```bash\n(.*?)```", PAGE, re.DOTALL)[1].splitlines()
APPLICATION = r"application_\d+_\d+"
# For nodes that have sparkdl installed.
SUBMIT = f"""sparkdl submit --master yarn --deploy-mode cluster --num-executors 1 --no-package
    --conf spark.pyspark.python={sys.executable}
    --conf spark.yarn.appMasterEnv.PYTHONPATH={ROOT} --conf spark.executorEnv.PYTHONPATH={ROOT}"""
RETRAINING = """
data = { features = ["carrier", "hour"], label = "late", handle_invalid = "skip" }
lake = { path = "hdfs:///data/flights", format = "delta", partition = "day" }
checks = { min_rows = 100 }
training = { epochs = 1 }
registry = { path = "hdfs:///registry", name = "flights" }
"""
ENCODING = """
training = { epochs = 1, backend = "threads" }
checkpoint = { folder = "/checkpoints/encoded" }
output = { model = "/models/encoded" }
[data]
train = "hdfs:///data/texts.csv"
features = ["a", "b"]
columns.a = { kind = "text", encoder = "encoder" }
columns.b = { kind = "text", encoder = "hdfs:///data/encoder" }
"""
# The driver finds this column only if its arguments survive YARN's substitutions and the container's shell.
LABEL = "{{USER}} <CPS> <LOG_DIR> $HOME `true` \\ 'a' \"b\" %41 \u00e9"
SET_LABEL = shlex.quote(f"--set=data.label={json.dumps(LABEL, ensure_ascii=False)}")
BACKGROUND = {
    "threads": f"{SUBMIT} --conf spark.yarn.appMasterEnv.HOME=/proc/none train encode.toml {SET_LABEL}",
    "retrain": f"{SUBMIT} retrain retrain.toml --from 2013-01-04 --to 2013-01-05",
    "no libraries": f"{SUBMIT} --conf spark.pyspark.python=./bare/python doctor",
}


def write_site_defaults(folder: Path) -> None:
    """Configure a site that ships files of its own and hides the INFO messages in which YARN's report arrives."""
    folder.mkdir()
    (folder / "site.txt").touch()
    (folder / "site_module.py").touch()
    with zipfile.ZipFile(folder / "old.zip", "w") as archive:
        archive.writestr("bin/python", "")
    bare = folder.with_name("bare")
    bare.mkdir()
    (bare / "python").write_text(f'#!/bin/sh\nexec {sys.executable} -S "$@"\n')
    (bare / "python").chmod(0o755)
    shutil.make_archive(str(folder / "env"), "gztar", bare)
    settings = {
        "driver.extraJavaOptions": PLAIN_JVM,
        "executor.extraJavaOptions": PLAIN_JVM,
        "submit.pyFiles": folder / "site_module.py",
        "ui.enabled": "false",
        "yarn.dist.archives": f"{folder}/env.tar.gz#bare,{folder}/old.zip#environment",
        "yarn.dist.files": folder / "site.txt",
        "yarn.jars": f"local:{Path(pyspark.__file__).parent}/jars/*",
        "yarn.scheduler.heartbeat.interval-ms": 500,
    }
    (folder / "spark-defaults.conf").write_text("".join(f"spark.{key} {value}\n" for key, value in settings.items()))
    shutil.copy(ROOT / "conf/log4j2.properties", folder)


def write_data(folder: Path) -> None:
    """Write the income data, texts, an encoder, and a Delta table of five days. The last is nearly empty."""
    shutil.copytree(ROOT / "data/income", folder / "income")
    texts = ["good day", "bad night"] * 20
    pd.DataFrame({"a": texts, "b": texts, LABEL: [1, 0] * 20}).to_csv(folder / "texts.csv", index=False)
    shutil.copytree(GOLDEN / "bert", folder / "encoder")
    days = [datetime.date(2013, 1, day) for day in range(1, 6)]
    parts = [pd.read_parquet(ROOT / f"data/flights/day={day}").assign(day=day) for day in days]
    rows = pd.concat([*parts[:4], parts[4].head(50)], ignore_index=True)
    deltalake.write_deltalake(folder / "flights", rows, partition_by=["day"])


@pytest.fixture(scope="module")
def cluster(tools: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[HadoopCluster]:
    with HadoopCluster(tools, tmp_path_factory.mktemp("hadoop")) as hadoop:
        yield hadoop


@pytest.fixture(scope="module")
def started(cluster: HadoopCluster) -> dict[str, Process]:
    """Start the cluster, the documented packing and the commands that need no supervision."""
    folder = cluster.host.folder
    write_site_defaults(folder / "spark")
    packing = cluster.start_process("nsenter", f"--net={os.environ['SPARKDL_OUTER_NETWORK']}", *shlex.split(PACK))
    cluster.start()
    write_data(folder / "data")
    cluster.run_hdfs("-put", folder / "data", "/")
    (folder / "config.toml").write_text(re.search(r"```toml\n(.*?)```", PAGE, re.DOTALL)[1])
    shutil.copytree(GOLDEN / "bert", folder / "encoder")
    (folder / "encode.toml").write_text(ENCODING)
    (folder / "retrain.toml").write_text(RETRAINING)
    return {"pack": packing} | {name: cluster.start_process(*shlex.split(line)) for name, line in BACKGROUND.items()}


def wait_for_output(cluster: HadoopCluster, submission: Process, attempt: int, pattern: str) -> Path:
    """Wait until the driver of an attempt has printed `pattern`, and return its log folder."""
    application = submission.wait_for(APPLICATION)
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        is_running = submission.popen.poll() is None and time.monotonic() < deadline
        for driver in cluster.list_drivers(application)[attempt - 1 : attempt]:
            if (driver / "stdout").exists() and re.search(pattern, (driver / "stdout").read_text(), re.DOTALL):
                return driver
        assert is_running, submission.log.read_text()[-4000:]
        time.sleep(0.1)


def finish(cluster: HadoopCluster, submission: Process, *, code: int, attempts: int) -> str:
    """Check what the submitter and YARN say about an application, and return the submitter's output."""
    output = submission.finish(code)
    application = submission.wait_for(APPLICATION)
    drivers = cluster.list_drivers(application)
    assert len(drivers) == attempts, output
    assert cluster.read_final_status(application) == ("FAILED" if code else "SUCCEEDED")
    assert "\tat org.apache" not in output
    assert not re.search("Failed to add file|could not be passed", (drivers[-1] / "stdout").read_text())
    return output


@pytest.mark.timeout(1800)  # includes the cluster's start and the packing, while two other files share the cores
def test_documented_commands_survive_a_killed_executor_and_a_killed_driver(
    cluster: HadoopCluster, started: dict[str, Process], tmp_path: Path
) -> None:
    started["pack"].finish()
    submission = cluster.start_process(*shlex.split(TRAIN))
    driver = wait_for_output(cluster, submission, 1, r"epoch +\d+/")
    files = cluster.host.folder.glob(f"disk*/usercache/*/appcache/*/{driver.name}/*")
    assert {"site.txt", "bare", "environment", "sparkdl.zip"} <= {path.name for path in files}
    cluster.kill_container(max(driver.parent.iterdir()))
    wait_for_output(cluster, submission, 1, r"restart 1 of.*epoch +\d+/")
    cluster.kill_container(driver)

    output = finish(cluster, submission, code=0, attempts=2)
    assert int(re.search(r"resuming in epoch (\d+)", output)[1]) > 1
    assert "\nmodel: hdfs:///models/income\n" in output
    cluster.run_hdfs("-get", "/models/income", tmp_path)
    model = sparkdl.load(str(tmp_path / "income"))
    test = ROOT / "data/income/test.csv"
    predictions = np.array(model.classes)[model.predict(str(test)).argmax(axis=1)]
    assert (predictions == pd.read_csv(test)["income"]).mean() > 0.77  # the majority class scores about 0.76


def test_backfill_from_delta_is_stopped_by_a_check_and_not_repeated(
    cluster: HadoopCluster, started: dict[str, Process]
) -> None:
    output = finish(cluster, started["retrain"], code=3, attempts=1)
    assert "promoted" in output
    assert re.search(r"^error: .*min_rows", output, re.MULTILINE | re.DOTALL)


def test_threads_train_with_shipped_and_stored_encoders_and_no_executor(
    cluster: HadoopCluster, started: dict[str, Process]
) -> None:
    finish(cluster, started["threads"], code=0, attempts=1)
    assert "weights.safetensors" in cluster.run_hdfs("-ls", "/models/encoded", "/checkpoints/encoded")
    (driver,) = cluster.list_drivers(started["threads"].wait_for(APPLICATION))
    assert list(driver.parent.iterdir()) == [driver]


def test_failure_before_spark_starts_is_reported_and_not_repeated(
    cluster: HadoopCluster, started: dict[str, Process]
) -> None:
    output = finish(cluster, started["no libraries"], code=1, attempts=1)
    assert re.search(r"^error: .*No module named.*--environment", output, re.MULTILINE)


def test_no_staged_files_remain(cluster: HadoopCluster, started: dict[str, Process]) -> None:
    for process in started.values():
        process.popen.wait()
    wait_until(lambda: not cluster.run_hdfs("-ls", ".sparkStaging"))
