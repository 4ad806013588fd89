"""Run the notebooks and store them with their outputs; what the JVM writes to stderr is left out.

python scripts/run_notebooks.py [NOTEBOOK ...]
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Any

import nbformat
from nbclient import NotebookClient

__all__ = ["executed", "main"]

ROOT = Path(__file__).resolve().parents[1]


def executed(path: Path, folder: Path, env: dict[str, str], more: str = "") -> Any:
    """Execute a notebook in `folder` and return it with outputs. The code `more` runs before the last cell."""
    notebook: Any = nbformat.read(path, as_version=4)  # type: ignore[no-untyped-call]
    if more:
        notebook.cells.insert(-1, nbformat.v4.new_code_cell(more))  # type: ignore[no-untyped-call]
    place = {"metadata": {"path": str(folder)}}
    NotebookClient(notebook, timeout=600, record_timing=False, coalesce_streams=True, resources=place).execute(env=env)
    if more:
        del notebook.cells[-2]
    for cell in notebook.cells:
        if cell.cell_type == "code":
            cell.outputs = [output for output in cell.outputs if output.get("name") != "stderr"]
            # A fit empties the output of a warning that its card shows.
            cell.outputs = [output for output in cell.outputs if output.get("data") != {"text/plain": ""}]
            for output in cell.outputs:
                if "text" in output:  # the dashboard URL is valid only during the run
                    output.text = re.sub(r"^dashboard: .*\n", "", output.text, flags=re.MULTILINE)
                if page := output.get("data", {}).get("text/html"):
                    output.data["text/html"] = re.sub(r"<div[^>]*>dashboard: .*\n", "", page)
    return notebook


def main(names: list[str]) -> None:
    """Run the named notebooks, or all of them."""
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYSPARK_PYTHON": sys.executable}
    for path in map(Path, names or sorted(map(str, (ROOT / "notebooks").glob("*.ipynb")))):
        nbformat.write(executed(path, path.parent, env), path)  # type: ignore[no-untyped-call]


if __name__ == "__main__":
    main(sys.argv[1:])
