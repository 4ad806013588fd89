"""Atomic writes, so that an interrupted run leaves nothing that looks complete."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def stage(target: Path) -> Iterator[Path]:
    """Yield a path for a file or a folder, and rename it to `target` if the block succeeds."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".partial-", dir=target.parent) as folder:
        staged = Path(folder, target.name)
        yield staged
        staged.replace(target)
