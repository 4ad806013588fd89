"""The version check at import, conversions from Arrow, and optional imports."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from dataclasses import fields
from datetime import UTC, datetime
from pathlib import Path

import pyarrow as pa
import pytest
from packaging.requirements import Requirement
from packaging.version import Version
from pyspark.sql import SparkSession

from scripts.test_extras import TOO_LARGE, pin_lower_bound, read_requirements
from sparkdl import Interactions, TimeSeries, nn
from sparkdl._base import versions
from sparkdl._base.codec.annotations import list_config_keys
from tests.support.spark_processes import ROOT
from tests.versions.features import CHECKS


def run_python(code: str, **environment: str) -> str:
    """Run code in a new process and return its standard error."""
    env = os.environ | {"PYTHONPATH": str(ROOT)} | environment
    return subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, timeout=300).stderr


@pytest.mark.parametrize(("version", "supported"), [("4.0", False), ("4.1", True), ("4.9", True), ("5.0", False)])
@pytest.mark.quick_sample
def test_spark_version_is_checked_without_importing_spark(tmp_path: Path, version: str, supported: bool) -> None:
    (tmp_path / "pyspark").mkdir()
    (tmp_path / "pyspark" / "__init__.py").write_text("raise RuntimeError('PySpark was imported')")
    (tmp_path / "pyspark" / "version.py").write_text(f'__version__: str = "{version}.1"\n')
    stderr = run_python("import sparkdl", PYTHONPATH=f"{tmp_path}{os.pathsep}{ROOT}")
    if supported:
        assert stderr == ""
    else:
        assert re.search(rf"requires PySpark >=4\.1,<5\.0, but .* has PySpark {version}\.", stderr)


def test_spark_is_optional(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "find_spec", lambda name: None)
    versions.check_supported_versions()
    assert versions.spark_version() is None


def test_old_python_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "version_info", (3, 9, 4, "final", 0))
    with pytest.raises(ImportError, match=r"requires Python 3\.14 or newer, but .*python.* is Python 3\.9\."):
        versions.check_supported_versions()


def test_windows_is_rejected_before_any_posix_module_is_imported() -> None:
    hide = "import os, sys; del os.uname; sys.modules.update(fcntl=None, resource=None); sys.platform = 'win32'"
    assert "Install it in WSL 2" in run_python(f"{hide}; import sparkdl")


@pytest.mark.long
def test_pyspark_does_not_warn_about_pandas_in_the_calls_of_a_fit() -> None:
    """A new session imports the first module, and `mapInArrow` calls `pandas_udf`."""
    calls = "import pyspark.testing.utils, pyspark.sql.connect.session; pyspark.sql.functions.pandas_udf('int')"
    assert run_python(f"import sparkdl; {calls}") == ""


def test_oldest_environment_pins_the_declared_lower_bounds() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = [*project["optional-dependencies"].values(), project["dependencies"]]
    requirements = [Requirement(text) for group in groups for text in group]
    bounds = {r.name: Version(s.version) for r in requirements for s in r.specifier if s.operator == ">="}
    pins = re.findall(r"^(\S+)==([\d.]*\d)", (ROOT / "scripts/oldest-constraints.txt").read_text(), re.M)
    assert {name: Version(pin) for name, pin in pins} == {name: bounds.get(name) for name, _ in pins} != {}


def test_every_extra_has_lower_bounds_and_a_feature_check() -> None:
    requirements = read_requirements()
    assert set(requirements) == set(CHECKS), "each extra needs a check in tests/versions/features.py"
    for text in (text for group in requirements.values() for text in group):
        (bound,) = (s.version for s in Requirement(text).specifier if s.operator == ">=")
        assert f"=={bound}" in map(str, Requirement(pin_lower_bound(text)).specifier)


@pytest.mark.parametrize("extra", TOO_LARGE)
def test_lower_bound_of_a_large_extra_is_the_version_of_the_long_tests(extra: str) -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    installed = dict(re.findall(r"([\w-]+)==([\d.]+)", (ROOT / ".ci/heavy_packages").read_text()))
    for requirement in map(Requirement, extras[extra]):
        assert [Version(s.version) for s in requirement.specifier] == [Version(installed[requirement.name])]


@pytest.mark.parametrize(
    ("missing", "backend", "environment"),
    [
        ("py4j", "connect", {"SPARK_SKIP_CONNECT_COMPAT_TESTS": "1"}),  # makes PySpark act as the Connect-only client
        ("grpc", "classic", {}),
    ],
)
@pytest.mark.long
def test_backend_imports_without_the_other_backends_library(
    missing: str, backend: str, environment: dict[str, str]
) -> None:
    code = f"from sparkdl import fit, load, plan; import sparkdl.cli.job, sparkdl.backends.spark.{backend}.backend"
    assert run_python(f"import sys; sys.modules[{missing!r}] = None; {code}", **environment) == ""


@pytest.mark.long
def test_scoring_workers_do_not_import_pandas() -> None:
    """The import would cost every new Python worker a second."""
    assert run_python("import sys; sys.modules['pandas'] = None; import sparkdl.lake.promotion.scores") == ""


@pytest.mark.versions
@pytest.mark.parametrize("cls", [nn.Quantile, Interactions, TimeSeries])
def test_keyword_only_fields_are_configuration_keys(cls: type) -> None:
    assert list(list_config_keys(cls)) == [field.name for field in fields(cls)]


@pytest.mark.versions
@pytest.mark.long
def test_every_module_imports() -> None:
    paths = [path.relative_to(ROOT).with_suffix("") for path in sorted((ROOT / "sparkdl").rglob("[a-z]*.py"))]
    code = f"""
for name in {[".".join(path.parts) for path in paths]}:
    try:
        __import__(name)
    except ImportError as error:
        extras = ("mlflow", "optuna", "tensorboard", "torch", "prometheus", "starlette", "uvicorn")
        if not any(extra in str(error).lower() for extra in extras):
            raise
"""
    assert not (stderr := run_python(code)), stderr


@pytest.mark.versions
@pytest.mark.long
def test_arrow_table_round_trips_through_spark(spark: SparkSession) -> None:
    moment = datetime(2024, 2, 29, 3)
    table = pa.table(
        {
            "id": [2**62 + 1, None],
            "naive": [moment, None],
            "zoned": [moment.replace(tzinfo=UTC), None],
            "text": pa.array(["a", None]).dictionary_encode(),
            "vector": pa.array([[1.0], [2.0]], pa.list_(pa.float32(), 1)),
        }
    )
    for rows in (table, table.slice(0, 0)):
        assert versions.create_dataframe(spark, rows).toArrow().to_pydict() == rows.to_pydict()
