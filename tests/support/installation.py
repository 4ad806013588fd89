"""Build and install the package as a user would, without the network."""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import venv
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from tests.support.spark_processes import ROOT, environment

PIP = (sys.executable, "-m", "pip", "--quiet")
OFFLINE = ("--no-deps", "--no-index", "--no-build-isolation", "--no-cache-dir")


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


def link_requirements(folder: Path, requirements: list[str]) -> Path:
    """Create a virtual environment that links only these installed packages and theirs. Return its bin folder."""
    venv.create(folder, symlinks=True)
    site = next(folder.glob("lib/*/site-packages"))
    pending = [(Requirement(text), "") for text in requirements]
    seen = set()
    while pending:
        required, extra = pending.pop()
        if str(required) in seen or (required.marker and not required.marker.evaluate({"extra": extra})):
            continue
        seen.add(str(required))
        # MLflow's client alone loads and scores a model.
        package = metadata.distribution("mlflow-skinny" if required.name == "mlflow" else required.name)
        pending += [(Requirement(text), each) for text in package.requires or () for each in ("", *required.extras)]
        for name in {file.parts[0] for file in package.files} - {"..", *(path.name for path in site.iterdir())}:
            (site / name).symlink_to(package.locate_file(name))
    return folder / "bin"


def copy_sources(folder: Path) -> Path:
    """Copy the files that a wheel is built from to `folder`, and return it."""
    shutil.copytree(ROOT / "sparkdl", folder / "sparkdl", ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "scripts").mkdir()
    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore", "scripts/sparkdl-job.py"):
        shutil.copy(ROOT / name, folder / name)
    return folder
