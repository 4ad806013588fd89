"""The installed package, without the checkout, on a standalone cluster of isolated hosts with dynamic allocation."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
import pytest

from sparkdl.dashboard.page import extract_embedded_report_data
from tests.support.spark_processes import JVM, ROOT, environment
from tests.support.standalone import StandaloneCluster, isolated_hosts

pytestmark = pytest.mark.long

PIP = (sys.executable, "-m", "pip", "--quiet")
OFFLINE = ("--no-deps", "--no-index", "--no-build-isolation", "--no-cache-dir")
SPARK_DEFAULTS = f"""
spark.dynamicAllocation.enabled true
spark.dynamicAllocation.shuffleTracking.enabled true
spark.dynamicAllocation.maxExecutors 2
spark.executor.cores 1
spark.executor.memory 512m
spark.executor.extraJavaOptions {JVM}
spark.ui.enabled false
"""


def clean_environment() -> dict[str, str]:
    """Return variables that refer to neither the checkout's code nor a kernel cache."""
    kept = {k: v for k, v in environment().items() if k.startswith(("SPARK_", "JAVA_HOME"))}
    return kept | {"PATH": f"{Path(shutil.which('java') or '/bin/java').parent}:/usr/sbin:/usr/bin:/sbin:/bin"}


def run(*command: object, cwd: Path) -> str:
    env = clean_environment() | {"HOME": str(cwd)}
    done = subprocess.run([*map(str, command)], cwd=cwd, env=env, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


def create_environment(folder: Path, requirement: object = None) -> Path:
    """Create a virtual environment that borrows this one's dependencies, and return its bin folder.

    Python does not process .pth files in the borrowed folder, so an editable install of the checkout stays invisible.
    """
    venv.create(folder, symlinks=True)
    borrow = f"import sys; sys.path.append({sysconfig.get_path('purelib')!r})"  # venv-pack rejects a plain path entry
    next(folder.glob("lib/*/site-packages")).joinpath("dependencies.pth").write_text(borrow)
    python = folder / "bin" / "python"
    if requirement is not None:
        run(python, *PIP[1:], "install", "--ignore-installed", *OFFLINE, requirement, cwd=folder)
    origin = run(python, "-c", "from importlib.util import find_spec; print(find_spec('sparkdl'))", cwd=folder)
    assert (str(folder) in origin) if requirement else origin == "None\n"
    return python.parent


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Shared storage with the census data and a git repository of the working tree."""
    folder = tmp_path_factory.mktemp("shared")
    shutil.copytree(ROOT / "data/income", folder, dirs_exist_ok=True)
    source = folder / "source"
    shutil.copytree(ROOT / "sparkdl", source / "sparkdl", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, source)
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
