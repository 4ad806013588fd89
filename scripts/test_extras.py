"""Install each extra of pyproject.toml alone, at its lower bounds, and run its check in tests/versions/features.py.

The environment `core` holds only the core dependencies, at their lower bounds. The environment of an extra sees it
through a .pth file, and holds what pip adds or upgrades for that extra. An environment is reused until its requirements
change; delete .venv-extras to get new releases of the indirect dependencies.

Usage: test_extras.py PYTHON [NAME...], where PYTHON is the oldest supported interpreter, and the names select
environments, as in `core faiss`. `ENVIRONMENTS=extras EXTRAS="faiss mlflow" make test-versions` runs only this step.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / ".venv-extras"
FEATURES = ROOT / "tests/versions/features.py"
CORE = "core"
DEVELOPMENT = ("test", "docs", "dev", "bench")
TOO_LARGE = ("torch",)  # several GB; its lower bound is the version in .ci/heavy_packages, which the long tests run
TIMEOUT_S = 900


def read_requirements() -> dict[str, list[str]]:
    """Return the requirements of the core and of each extra to check."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    checked = {name: extras[name] for name in extras if extras[name] and name not in (*DEVELOPMENT, *TOO_LARGE)}
    return {CORE: project["dependencies"], **checked}


def pin_lower_bound(requirement: str) -> str:
    """Turn "name>=1.2,<2" into "name==1.2,<2"."""
    if not re.match(r"[^;]*>=", requirement):
        raise ValueError(f"A requirement must have a lower bound; got {requirement!r}. Add one to pyproject.toml.")
    return requirement.replace(">=", "==", 1)


def run(name: str, *arguments: str | Path) -> None:
    """Run an environment's Python in an empty folder. Raise CalledProcessError, with the output, if it fails."""
    python = FOLDER / name / "bin/python"
    inherited = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "PYSPARK", "SPARK"))}
    environment = inherited | {
        "DIST_EXTRA_CONFIG": str(ROOT / "scripts/wheels.cfg"),
        "PATH": os.pathsep.join([str(python.parent), str(FOLDER / CORE / "bin"), os.environ["PATH"]]),
        "PYSPARK_PYTHON": str(python),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_SUBMIT_OPTS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
        "SPARKDL_COMPILED": "0",  # the "oldest" environment of test_versions.sh compiles with the oldest numba
    }
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(
            [python, *arguments],
            cwd=folder,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=True,
        )


def install(name: str, python: str, requirements: dict[str, list[str]]) -> None:
    """Create an environment, unless it exists with the same requirements."""
    wanted = [pin_lower_bound(requirement) for requirement in requirements[name]]
    borrowed = ROOT
    if name != CORE:
        wanted += requirements[CORE]  # not pinned, because an extra may need a later release
        borrowed = next((FOLDER / CORE).glob("lib/*/site-packages"))
    stamp = FOLDER / name / "installed"
    description = "\n".join([str(ROOT), python, *wanted])
    if stamp.exists() and stamp.read_text() == description:
        return
    options = [] if name == CORE else ["--without-pip"]
    subprocess.run([python, "-m", "venv", "--clear", *options, FOLDER / name], check=True)
    packages = next((FOLDER / name).glob("lib/*/site-packages"))
    (packages / "borrowed.pth").write_text(f"{borrowed}\n{ROOT}\n")
    pip = ("-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check", "--prefer-binary")
    if name == CORE:
        run(name, *pip, "--upgrade", "pip")
    run(name, *pip, *wanted)
    stamp.write_text(description)


def check(name: str, python: str, requirements: dict[str, list[str]]) -> bool:
    """Install an environment and run its check. Print the result, and return whether it passed."""
    start = time.monotonic()
    pins = " ".join(pin_lower_bound(requirement).partition(";")[0] for requirement in requirements[name])
    try:
        install(name, python, requirements)
        run(name, FEATURES, name)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as e:
        print(f"{e.output}\nFAILED {name}: {pins}", flush=True)
        return False
    print(f"passed {name} in {time.monotonic() - start:.0f} s: {pins}", flush=True)
    return True


def main(python: str, *names: str) -> int:
    """Check the named environments, or all of them, and return the exit code."""
    requirements = read_requirements()
    if unknown := set(names) - set(requirements):
        sys.exit(f"An environment must be one of {', '.join(requirements)}; got {', '.join(sorted(unknown))}.")
    try:
        install(CORE, python, requirements)
    except subprocess.CalledProcessError as e:
        sys.exit(f"{e.output}\nThe core dependencies cannot be installed at their lower bounds.")
    with ThreadPoolExecutor(2) as pool:
        passed = list(pool.map(lambda name: check(name, python, requirements), names or requirements))
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
