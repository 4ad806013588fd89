"""Add bytecode to pyspark.zip. Spark's Python workers import PySpark from there, and otherwise compile it each time."""

from __future__ import annotations

import py_compile
import shutil
import tempfile
import zipfile
from importlib.util import find_spec
from pathlib import Path

__all__ = ["add_bytecode"]


def add_bytecode(archive: Path) -> None:
    """Store a .pyc file beside each module of a zip archive. Another Python version ignores these files."""
    with zipfile.ZipFile(archive) as modules:
        names = modules.namelist()
    if any(name.endswith(".pyc") for name in names):
        return
    mode = py_compile.PycInvalidationMode.UNCHECKED_HASH  # modification times in a zip file are imprecise
    with tempfile.TemporaryDirectory(dir=archive.parent) as scratch:
        copy = shutil.copy(archive, scratch)
        with zipfile.ZipFile(copy, "a") as modules:
            for name in (name for name in names if name.endswith(".py") and "/tests/" not in name):
                source = modules.extract(name, scratch)
                if py_compile.compile(source, f"{source}c", f"{archive}/{name}", quiet=2, invalidation_mode=mode):
                    modules.write(f"{source}c", f"{name}c")
        Path(copy).replace(archive)


if __name__ == "__main__":
    package = find_spec("pyspark")
    assert package is not None
    add_bytecode(Path(str(package.origin)).parent / "python" / "lib" / "pyspark.zip")
