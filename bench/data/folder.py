"""Locate prepared data. Imports neither NumPy nor sparkdl, whose threads and checkout some benchmarks select."""

from __future__ import annotations

import os
from pathlib import Path


def get_data_folder() -> Path:
    """Return the folder that SPARKDL_DATA names, or else `datasets` in the repository."""
    return Path(os.environ.get("SPARKDL_DATA") or Path(__file__).parents[2] / "datasets").resolve()


def require_data(name: str) -> Path:
    """Return the path of a data set such as "large/soccer.parquet", or exit with the command that prepares it."""
    return require_all(name)[0]


def require_all(*names: str) -> list[Path]:
    """Return the paths of several data sets, or exit with the command that prepares the missing ones."""
    folder = get_data_folder()
    if missing := [name for name in names if not (folder / name).exists()]:
        arguments = " ".join(name.partition(".")[0] for name in missing)
        raise SystemExit(
            f"This benchmark needs {', '.join(missing)}, which {folder} lacks. "
            f"Run `python -m bench.data {arguments}`, or `python -m bench.data` for the data of all benchmarks."
        )
    return [folder / name for name in names]
