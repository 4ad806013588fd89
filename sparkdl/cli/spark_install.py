"""Locate the Spark installation on this machine and read its default properties."""

from __future__ import annotations

import os
import re
import shutil
from importlib.util import find_spec
from pathlib import Path

from sparkdl.errors import ConfigError

__all__ = ["find_conf_folder", "find_spark_submit", "read_spark_defaults"]


def find_spark_submit() -> Path:
    """Find spark-submit in SPARK_HOME, then on the PATH, then in the pyspark package.

    The launcher that pip puts on the PATH is skipped, because it would hide the one configured for the cluster.

    Raises:
        ConfigError: If SPARK_HOME does not contain bin/spark-submit.
    """
    if home := os.environ.get("SPARK_HOME"):
        if not (script := Path(home, "bin", "spark-submit")).is_file():
            raise ConfigError(f"SPARK_HOME is set, but {script} does not exist. Correct or unset SPARK_HOME.")
        return script
    folders = [folder for folder in os.get_exec_path() if not os.path.exists(f"{folder}/find_spark_home.py")]
    on_path = shutil.which("spark-submit", path=os.pathsep.join(folders))
    if on_path:
        return Path(on_path)
    package = find_spec("pyspark")  # importing it would slow down commands that need no Spark
    return Path(getattr(package, "origin", "")).parent / "bin" / "spark-submit"


def find_conf_folder() -> Path:
    """Return Spark's configuration folder, which may not exist."""
    return Path(os.environ.get("SPARK_CONF_DIR") or find_spark_submit().resolve().parent.parent / "conf")


def read_spark_defaults(path: str | None = None) -> dict[str, str]:
    """Read the Spark properties in `path`, or in the installation's spark-defaults.conf if there is one.

    Raises:
        ConfigError: If `path` is given and cannot be read.
    """
    try:
        text = Path(path or find_conf_folder() / "spark-defaults.conf").read_text("utf-8", errors="replace")
    except OSError as e:
        if path is None:
            return {}
        raise ConfigError(f"Cannot read the Spark properties file {path}: {e.strerror}.") from e
    lines = re.sub(r"\\\n[ \t]*", "", text).splitlines()  # a trailing backslash continues the line
    matches = (re.fullmatch(r"(spark\.[^\s=:]+)\s*[=:]?\s*(.*)", line.strip()) for line in lines)
    return {match[1]: re.sub(r"\\(.)", r"\1", match[2]) for match in matches if match}
