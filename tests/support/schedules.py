"""A small flights lake and an environment for the examples in docs/schedule."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from tests.support.spark_processes import ROOT, environment

SCHEDULES = ROOT / "docs" / "schedule"
FIRST_NIGHT = "2013-01-08"
SECOND_NIGHT = "2013-01-09"


def prepare_flights(folder: Path) -> str:
    """Copy three days of flights, and return the arguments that keep a night's files in `folder`."""
    for day in ("2013-01-07", FIRST_NIGHT, SECOND_NIGHT):
        shutil.copytree(ROOT / f"data/flights/day={day}", folder / f"lake/day={day}")
    paths = {"lake": "lake", "registry": "registry", "monitor": "scored"}
    options = [f"{section}.path={folder / name}" for section, name in paths.items()]
    return " ".join(
        f"--set {option}" for option in (*options, "training.epochs=1", "model.name=tabular", "model.bags=1")
    )


def build_environment(**variables: str) -> dict[str, str]:
    """Return an environment whose `python` is the tests' interpreter."""
    return environment(PATH=os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])), **variables)
