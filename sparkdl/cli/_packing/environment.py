"""Build a virtual environment without Spark, with venv and pip, and write it as an archive."""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import subprocess
import tarfile
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

import sparkdl
from sparkdl._base.credentials import redact_text
from sparkdl.cli._packing.requirements import DISTRIBUTION, PACKAGE, pin_local_versions
from sparkdl.compiled.cache import ENVIRONMENT_FOLDER
from sparkdl.errors import ConfigError

log = logging.getLogger(__name__)

DESCRIBE = """import json, os, platform, sys
base = os.path.join(sys.base_prefix, "bin", "python%d.%d" % sys.version_info[:2])
path = sys.executable if sys.prefix == sys.base_prefix else base
print(json.dumps([path, *sys.version_info[:2], platform.system() + " " + platform.machine()]))"""
UNUSED = ("numba/tests", "numba/cuda/tests", "pandas/tests", "pyarrow/include", "pyarrow/src", "pyarrow/tests")
UNSATISFIABLE = ("ResolutionImpossible", "No matching distribution")
LEGACY_GLIBC = {"manylinux1": "manylinux_2_5", "manylinux2010": "manylinux_2_12", "manylinux2014": "manylinux_2_17"}
SHOWN_LINES = 25  # of a failed program's output
GZIP_LEVEL = 4  # higher levels take several times as long and save little


class Interpreter(NamedTuple):
    """A Python installation outside any virtual environment."""

    path: str
    version: tuple[int, int]
    platform: str


def inspect_interpreter(python: str) -> Interpreter:
    """Describe the installation behind the command `python`, raising ConfigError if it cannot be run."""
    output = _run(f"run --python {python}", python, "-I", "-c", DESCRIBE)
    try:
        path, major, minor, platform = json.loads(output.splitlines()[-1])
    except (ValueError, IndexError) as e:
        raise ConfigError(f"--python must be a Python interpreter, such as /usr/bin/python3; got {python}.") from e
    return Interpreter(path, (major, minor), platform)


class Environment:
    """A new virtual environment in `folder`. It links to its interpreter, and can be moved."""

    def __init__(self, folder: Path, interpreter: Interpreter) -> None:
        self._folder = folder
        self._packages = folder / "lib" / "python{}.{}".format(*interpreter.version) / "site-packages"
        _run(
            "create a virtual environment", interpreter.path, "-I", "-m", "venv", str(folder), TMPDIR=str(folder.parent)
        )

    def install(self, requirements: Sequence[str], pip_arguments: Sequence[str], spark: str) -> None:
        """Install the running sparkdl, its `requirements`, and what the user's `pip_arguments` name.

        pip is told that PySpark is installed. So a package that depends on it is checked against the cluster's version
        `spark`, and does not download it.
        """
        provided = {"pyspark": spark, DISTRIBUTION: sparkdl.__version__}
        for name, version in provided.items():
            self._record_as_installed(name, version)
        fixed = [f"{name}=={version}" for name, version in provided.items()]
        self._install_like_here([*requirements, *pip_arguments], fixed)
        self._run_python("remove Spark's packages", "-m", "pip", "uninstall", "--yes", "pip", "py4j", "pyspark")
        self._reject_editable_packages()
        shutil.rmtree(self._packages / "sparkdl", ignore_errors=True)  # a requirement's copy
        shutil.copytree(PACKAGE, self._packages / "sparkdl", ignore=shutil.ignore_patterns("*.pyc"))
        for name in UNUSED:
            shutil.rmtree(self._packages / name, ignore_errors=True)
        for script in (self._folder / "bin").iterdir():
            if script.is_file() and not script.is_symlink() and bytes(self._folder) in script.read_bytes():
                script.unlink()  # it would work only in this temporary folder

    def compile_bytecode(self) -> None:
        """Compile all modules, which a container cannot cache in its read-only copy, and check that they import."""
        for cache in list(self._packages.rglob("__pycache__")):
            for path in cache.glob("*.pyc"):
                path.unlink()
        # Unpacking may change modification times. Like pip, ignore files that are not valid Python.
        # Parallel workers would outlive an interrupted command.
        options = ("-qq", "--invalidation-mode=unchecked-hash", "-x", "/site-packages/.*/tests/")
        subprocess.run([self._folder / "bin/python", "-I", "-m", "compileall", *options, self._packages], check=False)
        self._run_python("import the packed libraries", "-c", "import numba, pandas, pyarrow.parquet, sparkdl")

    def add_kernels(self) -> None:
        """Add the float32 kernels for each instruction set level."""
        target = str(self._folder / ENVIRONMENT_FOLDER)
        step = "compile the kernels (--no-kernels skips this)"
        self._run_python(step, "-m", "sparkdl.compiled", "--portable", "--only", "float32", "--export", target)

    def list_versions(self) -> dict[str, str]:
        """Return the version of each installed distribution."""
        return {package.name.lower(): package.version for package in self._list_distributions()}

    def find_minimum_glibc(self) -> str | None:
        """Return the oldest glibc version that all installed wheels support, or None if no wheel names one."""
        needed = []
        for package in self._list_distributions():
            tags = re.sub(r"manylinux\d+", lambda tag: LEGACY_GLIBC[tag[0]], package.read_text("WHEEL") or "")
            needed.append(min(map(int, re.findall(r"manylinux_2_(\d+)", tags)), default=0))
        return f"2.{max(needed)}" if any(needed) else None

    def write_archive(self, path: Path) -> None:
        """Write a gzipped tar file whose root is the environment's root."""
        with tarfile.open(path, "w:gz", compresslevel=GZIP_LEVEL, format=tarfile.GNU_FORMAT) as archive:
            for entry in sorted(self._folder.iterdir()):
                archive.add(entry, entry.name, filter=_prepare_member)

    def _list_distributions(self) -> list[metadata.Distribution]:
        return [metadata.PathDistribution(path) for path in sorted(self._packages.glob("*.dist-info"))]

    def _record_as_installed(self, name: str, version: str) -> None:
        folder = self._packages / f"{name.replace('-', '_')}-{version}.dist-info"
        folder.mkdir()
        (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        (folder / "RECORD").write_text(f"{folder.name}/METADATA,,\n{folder.name}/RECORD,,\n")

    def _install_like_here(self, arguments: Sequence[str], constraints: Sequence[str]) -> None:
        """Install the versions that this machine has, giving up those that pip reports as conflicts."""
        pins = list(pin_local_versions().values())
        while True:
            try:
                return self._pip_install(arguments, [*constraints, *pins])
            except ConfigError as e:
                if not pins or not any(text in str(e) for text in UNSATISFIABLE):
                    raise
                words = str(e).split()
                kept = [pin for pin in pins if pin not in words]
                pins = kept if kept != pins else []

    def _pip_install(self, arguments: Sequence[str], constraints: Sequence[str]) -> None:
        path = self._folder.with_name("constraints.txt")
        path.write_text("\n".join(constraints))
        options = ("--no-compile", "--no-user", "--no-input", "--prefer-binary", "--constraint", str(path))
        self._run_python("install the packages", "-m", "pip", "install", *options, *arguments)

    def _reject_editable_packages(self) -> None:
        names = [path.stem for path in self._packages.glob("*.egg-link")]
        for package in self._list_distributions():
            origin = json.loads(package.read_text("direct_url.json") or "{}")
            if origin.get("dir_info", {}).get("editable"):
                names.append(package.name)
        if names:
            raise ConfigError(
                f"Editable packages stay outside the archive; got {', '.join(names)}. Remove -e from the requirements."
            )

    def _run_python(self, step: str, *arguments: str) -> None:
        # An interrupted pip leaves its temporary files, so they go where the caller cleans up.
        _run(step, str(self._folder / "bin/python"), "-I", *arguments, TMPDIR=str(self._folder.parent))


def _prepare_member(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out the package's own kernel cache, and make a file readable by whichever user runs the containers."""
    if "/sparkdl/compiled/__pycache__/kernels-" in member.name:
        return None
    member.mode = 0o755 if member.mode & 0o100 else 0o644
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def _run(step: str, *command: str, **variables: str) -> str:
    """Run a program and return its output. If it fails, raise a ConfigError that says "Cannot `step`"."""
    env = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONHOME")}
    env |= variables
    try:
        done = subprocess.run(
            command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", check=False
        )
    except OSError as e:
        raise ConfigError(f"Cannot {step}: {e.strerror}.") from e
    log.info("%s", redact_text(done.stdout))
    if done.returncode:
        raise ConfigError("\n".join([f"Cannot {step}:", *done.stdout.splitlines()[-SHOWN_LINES:]]))
    return done.stdout
