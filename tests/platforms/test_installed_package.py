"""The installed package, without the checkout, on a standalone cluster of isolated hosts with dynamic allocation."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
import pytest

from sparkdl.dashboard.page import extract_embedded_report_data
from tests.support.installation import OFFLINE, PIP, clean_environment, copy_sources, create_environment, run
from tests.support.spark_processes import JVM, ROOT
from tests.support.standalone import StandaloneCluster, isolated_hosts

pytestmark = pytest.mark.long

SPARK_DEFAULTS = f"""
spark.dynamicAllocation.enabled true
spark.dynamicAllocation.shuffleTracking.enabled true
spark.dynamicAllocation.maxExecutors 2
spark.executor.cores 1
spark.executor.memory 512m
spark.executor.extraJavaOptions {JVM}
spark.ui.enabled false
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Shared storage with the census data and a git repository of the working tree."""
    folder = tmp_path_factory.mktemp("shared")
    shutil.copytree(ROOT / "data/income", folder, dirs_exist_ok=True)
    source = copy_sources(folder / "source")
    for command in ("init -q", "add .", "-c user.name=test -c user.email=test@example.com commit -qm Snapshot"):
        run("git", *command.split(), cwd=source)
    return folder


@pytest.fixture(scope="module")
def from_wheel(shared: Path) -> Path:
    run(*PIP, "wheel", *OFFLINE, shared / "source", cwd=shared)
    return create_environment(shared / "wheel-env", next(shared.glob("*.whl"))) / "sparkdl"


@pytest.fixture(scope="module")
def cluster(shared: Path, from_wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[StandaloneCluster]:
    if os.geteuid() or not shutil.which("ip"):
        pytest.skip("network namespaces require root and iproute2")
    env = clean_environment() | {"SPARK_CONF_DIR": str(shared), "PYSPARK_PYTHON": str(from_wheel.with_name("python"))}
    env["SPARKDL_COMPILED"] = "1"  # jobs as small as these would use NumPy
    with (
        isolated_hosts(tmp_path_factory.mktemp("hosts"), ["head", "node1", "node2"], env) as (head, *nodes),
        StandaloneCluster(head, nodes) as running,
    ):
        (shared / "spark-defaults.conf").write_text(f"spark.master {running.url}{SPARK_DEFAULTS}")
        yield running


def train_command(shared: Path, model: Path, epochs: int) -> list[object]:
    options = ["--set", "strategy.name=allreduce", "--set", f"training.epochs={epochs}"]
    return ["train", "--data", shared / "train.csv", "--label", "income", "--output", model, *options]


def assert_compiled_on_both_nodes(model: Path) -> None:
    (record,) = extract_embedded_report_data((model / "report.html").read_text())["fits"]
    assert record["about"]["settings"]["strategy.name"] == "allreduce"
    assert sorted(place.partition(",")[0] for place in record["workers"]["places"]) == ["node1", "node2"]
    assert [(status["path"], status["loaded"] > 0) for status in record["kernels"]] == [("compiled", True)] * 2


def test_wheel_trains_survives_a_lost_executor_and_predicts(
    cluster: StandaloneCluster, shared: Path, from_wheel: Path
) -> None:
    model, predictions = shared / "model", shared / "predictions.csv"
    training = cluster.start(cluster.master, from_wheel, *train_command(shared, model, epochs=12))
    training.wait_for(r"epoch +1/")
    os.kill(cluster.executors()[0], signal.SIGKILL)
    before, _, after = training.finish().partition("epoch  1/")
    assert "restart" not in before
    assert "restart 1 of 3" in after
    assert "Traceback" not in before + after
    assert_compiled_on_both_nodes(model)

    cluster.start(cluster.master, from_wheel, "predict", model, shared / "test.csv", predictions).finish()
    scored = pd.read_csv(predictions)
    assert len(scored) == 2000
    assert (scored["prediction"] == scored["income"]).mean() > 0.82  # the majority class scores about 0.76


def test_git_install_submits_itself_with_a_packed_environment(cluster: StandaloneCluster, shared: Path) -> None:
    """The executors can see neither the installation nor the environment, except through `sparkdl submit`."""
    private, model = cluster.master.folder, shared / "submitted-model"
    sparkdl = create_environment(private / "git-env", f"git+{(shared / 'source').as_uri()}") / "sparkdl"
    bare = create_environment(private / "bare-env").parent
    run(sys.executable, "-m", "venv_pack", "-q", "-p", bare, "-o", "env.tar.gz", cwd=private)
    command = train_command(shared, model, epochs=1)
    cluster.start(cluster.master, sparkdl, "submit", "--environment", "env.tar.gz", *command).finish()
    assert_compiled_on_both_nodes(model)

    output = cluster.start(
        cluster.master, sparkdl, "submit", "--environment", "env.tar.gz", "doctor", "--json"
    ).finish()
    checks = {result["check"]: result["value"] for result in json.loads(output[output.index("{\n") :])["findings"]}
    assert "environment/bin/python" in checks["Python"]
    assert checks["dynamic allocation"] == "on"
    assert "between hosts" in checks["connections"]
