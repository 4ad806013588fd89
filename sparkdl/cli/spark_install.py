"""Locate the Spark installation on this machine and read its default properties."""

from __future__ import annotations

import logging
import os
import re
import shlex
import shutil
from importlib.util import find_spec
from pathlib import Path
from string import Template

from sparkdl._base.logs import inform
from sparkdl.errors import ConfigError

log = logging.getLogger(__name__)

MAX_WRAPPERS = 4  # in a chain
MAX_WRAPPER_BYTES = 1 << 16
UNKNOWN = "$?"  # the value of a variable that only running the wrapper would tell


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
    origin = getattr(package, "origin", None)  # the folder that uninstalling may leave has none
    return Path(origin or "").parent / "bin" / "spark-submit"


def find_conf_folder() -> Path:
    """Return Spark's configuration folder, which may not exist."""
    if folder := os.environ.get("SPARK_CONF_DIR"):
        return Path(folder)
    home, variables = _follow_wrappers()
    return Path(variables.get("SPARK_CONF_DIR") or home / "conf")


def find_spark_home() -> Path:
    """Return the installation that spark-submit starts, also if spark-submit is a distribution's wrapper script."""
    return _follow_wrappers()[0]


def check_spark_submit() -> None:
    """Warn if spark-submit hides the site's defaults, which a submission must extend instead of replacing.

    Raises:
        ConfigError: If there is no spark-submit.
    """
    script = find_spark_submit()
    if not script.is_file():
        raise ConfigError("spark-submit is neither on the PATH nor in the pyspark package. Set SPARK_HOME.")
    folder = find_conf_folder()
    if not folder.is_dir() and ("$" in str(folder) or not (find_spark_home() / "jars").is_dir()):
        inform(
            log,
            "Cannot tell which Spark defaults %s uses, so the site's master is not seen and its lists of shipped files "
            "may be replaced. Set SPARK_HOME or SPARK_CONF_DIR.",
            script,
        )


def _follow_wrappers() -> tuple[Path, dict[str, str]]:
    """Return the installation at the end of the chain of wrappers, as far as it is known, and their variables.

    The scripts are read instead of run, because commands that need no Spark ask too.
    """
    script = find_spark_submit().resolve()
    variables = dict(os.environ)
    for _ in range(MAX_WRAPPERS):
        if (script.parent.parent / "jars").is_dir():
            break
        words = _read_shell_words(script, variables)
        paths = (Path(word) for word in words if re.fullmatch(r"/.*/spark-(submit|class)", word))
        targets = {path.resolve() for path in paths if os.path.isfile(path)} - {script}
        if len(targets) != 1:
            break
        (script,) = targets
    return script.parent.parent, variables


def _read_shell_words(script: Path, variables: dict[str, str]) -> list[str]:
    """Return the words of a shell script with variables expanded, and add its assignments to `variables` in place."""
    try:
        with script.open(encoding="utf-8") as file:
            text = re.sub(r"(?m)(^|\s)#.*|\\\n", " ", file.read(MAX_WRAPPER_BYTES))
        words = shlex.split(text.replace(";", " "))
    except OSError, ValueError:  # not a script
        return []
    assigned: dict[str, str] = {}
    expanded = []
    for word in words:
        with_defaults = re.sub(r"\$\{(\w+):?[-=]([^{}]*)\}", lambda match: variables.get(match[1]) or match[2], word)
        expanded.append(Template(with_defaults).safe_substitute(variables))
        name, equals, value = expanded[-1].partition("=")
        if equals and name.isidentifier():
            # Two different values mean that the script branches.
            variables[name] = value if assigned.setdefault(name, value) == value else UNKNOWN
    return expanded


def read_spark_env() -> dict[str, str]:
    """Return the environment of Spark's launcher, with the assignments of its wrappers and of spark-env.sh."""
    _, variables = _follow_wrappers()
    _read_shell_words(find_conf_folder() / "spark-env.sh", variables)
    return variables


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
