"""`sparkdl pack`, without a package index. The platform tests train with a whole packed environment."""

from __future__ import annotations

import signal
import subprocess
import sys
import tarfile
from pathlib import Path

import numpy as np
import pyspark
import pytest

from sparkdl.__main__ import main
from sparkdl._base.versions import check_cluster_versions
from sparkdl.cli._packing import requirements
from sparkdl.cli._packing.environment import Environment, inspect_interpreter
from sparkdl.errors import ConfigError
from tests.support.spark_processes import environment
from tests.support.waits import wait_until


@pytest.fixture(autouse=True)
def _offline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.delenv("PIP_FIND_LINKS", raising=False)
    monkeypatch.delenv("PIP_CONSTRAINT", raising=False)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "--overwrite"),
        ("--output folder.tgz --overwrite", "is a folder"),
        ("--output env.zip", "env.zip"),
        ("--output hdfs:///env.tar.gz", "local path"),
        ("--overwrite --spark 4.0.1", "4.0.1"),
        ("--overwrite --spark latest", "'latest'"),
        ("--overwrite --python missing-python", "missing-python"),
        ("--overwrite --python true", "Python interpreter"),
        ("--overwrite --extras plot,clod", "cloud"),
        ("--overwrite --extras connect", "'connect'"),
        ("--overwrite -r missing.txt", "missing.txt"),
        pytest.param("--overwrite", "No matching distribution", marks=pytest.mark.long),
    ],
)
def test_a_failure_leaves_existing_files_alone(tmp_path: Path, capsys, arguments: str, message: str) -> None:
    Path("env.tar.gz").write_text("old")
    Path("folder.tgz").mkdir()
    assert main(["pack", *arguments.split()]) == 2
    assert message in capsys.readouterr().err
    assert Path("env.tar.gz").read_text() == "old"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["env.tar.gz", "folder.tgz"]


@pytest.mark.long
def test_sigterm_leaves_no_temporary_files(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "sparkdl", "pack"]
    with subprocess.Popen(command, env=environment(TMPDIR=str(tmp_path), PIP_NO_INDEX="1")) as process:
        wait_until(lambda: any(tmp_path.glob("sparkdl-pack-*/environment/bin/python")))
        process.send_signal(signal.SIGTERM)
    assert process.returncode == 130
    assert not list(tmp_path.iterdir())


def test_the_spark_version_is_that_of_spark_submit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SPARK_HOME", str(Path(pyspark.__file__).parent))
    assert requirements.choose_spark_version(None) == pyspark.__version__
    assert requirements.choose_spark_version("4.1.1.7.3.1.0-197") == "4.1.1"


def test_an_old_python_is_refused() -> None:
    check_cluster_versions("4.1", (3, 14))
    with pytest.raises(ConfigError, match=r"3\.13.*--python"):
        check_cluster_versions("4.3.0", (3, 13))


def test_installed_metadata_and_a_checkout_give_the_same_requirements(tmp_path: Path, monkeypatch) -> None:
    def list_names() -> set[str]:
        return {line.partition(">")[0].partition("<")[0] for line in requirements.list_requirements(["cloud"])}

    from_checkout = list_names()
    monkeypatch.setattr(requirements, "PACKAGE", tmp_path)
    assert list_names() == from_checkout
    assert {"numba", "obstore"} <= from_checkout
    assert from_checkout.isdisjoint({"pyspark", "matplotlib"})
    assert not any("extra" in line for line in requirements.list_requirements(["cloud"]))


@pytest.mark.long
def test_a_package_that_depends_on_spark_is_packed_without_it(tmp_path: Path) -> None:
    Path("project").mkdir()
    Path("project/my_layers.py").touch()
    Path("project/pyproject.toml").write_text(
        '[project]\nname = "my-layers"\nversion = "1"\ndependencies = ["pyspark>=4", "sparkdl-train"]\n'
        '[project.scripts]\nmy-layers = "my_layers:main"\n'
    )
    build = "from setuptools import build_meta; build_meta.build_wheel('..')"
    subprocess.run([sys.executable, "-c", build], cwd="project", check=True, capture_output=True)
    packed = Environment(tmp_path / "build", inspect_interpreter(sys.executable))
    packed.install([], [str(next(tmp_path.glob("*.whl")))], "4.1.1")
    packed.write_archive(tmp_path / "env.tar.gz")
    with tarfile.open("env.tar.gz") as archive:
        names = archive.getnames()
    assert not [name for name in names if "site-packages/pyspark" in name or "/kernels-v" in name]
    assert "bin/my-layers" not in names
    Path("moved").mkdir()
    subprocess.run(["tar", "-xzf", "env.tar.gz", "-C", "moved"], check=True)
    code = "import my_layers, sparkdl; print(my_layers.__file__, sparkdl.__file__)"
    origins = subprocess.check_output(["moved/bin/python", "-I", "-c", code], text=True).split()
    assert [Path(origin).is_relative_to(tmp_path / "moved") for origin in origins] == [True, True]


@pytest.mark.long
def test_local_versions_are_pinned_except_those_of_spark() -> None:
    pins = requirements.pin_local_versions()
    assert pins["numpy"] == f"numpy=={np.__version__}"
    assert pins.keys().isdisjoint({"pyspark", "py4j", "sparkdl-train"})
