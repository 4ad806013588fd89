"""The requirements of a packed environment, from sparkdl's metadata and the cluster's Spark version."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path

import sparkdl
from sparkdl._base.text import format_suggestion
from sparkdl.cli.spark_install import find_spark_home
from sparkdl.errors import ConfigError

DISTRIBUTION = "sparkdl-train"
PACKAGE = Path(sparkdl.__file__).parent
# Their objects are pickled between the driver and the executors, or their versions are part of the kernel cache key.
MATCHED = ("numpy", "pandas", "pyarrow", "numba", "llvmlite")
UNPINNED = (DISTRIBUTION, "pip", "py4j", "pyspark", "setuptools")
UNPACKED_EXTRAS = ("bench", "connect", "dev", "docs", "test")  # for contributors and Spark Connect clients
EXTRA_MARKER = re.compile(r"""\s*(?:;|\band)\s*extra\s*==\s*["'](.+)["']$""")


def list_requirements(extras: Sequence[str]) -> list[str]:
    """Return the requirements of sparkdl and of `extras`, without PySpark.

    Raises:
        ConfigError: If an extra is unknown.
    """
    groups = _read_checkout_requirements() or _read_installed_requirements()
    known = [name for name in groups if name and name not in UNPACKED_EXTRAS]
    for name in extras:
        if name not in known:
            raise ConfigError(f"--extras: {name!r} cannot be packed. {format_suggestion(name, known, noun='extras')}")
    return [line for name in ("", *extras) for line in groups[name] if not re.match(r"pyspark\b", line)]


def _read_checkout_requirements() -> dict[str, list[str]] | None:
    """Read the pyproject.toml beside the package, which may be newer than the metadata of an editable install."""
    with suppress(OSError, ValueError, KeyError):
        project = tomllib.loads(PACKAGE.with_name("pyproject.toml").read_text("utf-8"))["project"]
        if project["name"] == DISTRIBUTION:
            return {"": project["dependencies"], **project["optional-dependencies"]}
    return None


def _read_installed_requirements() -> dict[str, list[str]]:
    if not PACKAGE.is_dir() or (installed := next(iter(metadata.distributions(name=DISTRIBUTION)), None)) is None:
        raise ConfigError(
            f"Packing requires an installed sparkdl or a clone, but {PACKAGE} is neither. Use pip install."
        )
    groups: dict[str, list[str]] = {name: [] for name in ("", *installed.metadata.get_all("Provides-Extra", ()))}
    for line in installed.requires or ():
        marker = EXTRA_MARKER.search(line)
        groups[marker[1] if marker else ""].append(EXTRA_MARKER.sub("", line))
    return groups


def pin_local_versions() -> dict[str, str]:
    """Return a constraint for each package that was installed here from an index, by its normalized name."""
    pins: dict[str, str] = {}
    for package in metadata.distributions():
        name = re.sub(r"[-_.]+", "-", package.name or "").lower()
        is_release = re.fullmatch(r"\d+(\.\d+)*(\.post\d+)?", package.version or "")
        if name and name not in UNPINNED and is_release and package.read_text("direct_url.json") is None:
            pins.setdefault(name, f"{name}=={package.version}")
    return pins


def choose_spark_version(requested: str | None) -> str:
    """Return the release, such as "4.3.0", that was requested or that `sparkdl submit` would use.

    Raises:
        ConfigError: If the version is malformed or cannot be found.
    """
    if requested is None:
        home = find_spark_home()
        jar = next(home.glob("jars/spark-core_*.jar"), None)
        if jar is None:
            raise ConfigError(f"Cannot tell the Spark version of {home}. Pass the cluster's, as in --spark 4.3.0.")
        requested = jar.stem.split("-", 2)[2]
    release = re.match(r"\d+\.\d+(\.\d+)?", requested)  # vendors append their own numbers
    if release is None:
        raise ConfigError(f"--spark takes a version such as 4.3.0 or 4.1; got {requested!r}.")
    return release[0]
