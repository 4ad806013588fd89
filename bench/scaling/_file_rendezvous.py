"""Let processes exchange their addresses through a shared folder."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path


def make_file_allgather(folder: Path, rank: int, size: int) -> Callable[[str], list[str]]:
    """Return an allgather in which every rank writes its text to a file and reads the others'."""
    turn = 0

    def allgather(text: str) -> list[str]:
        nonlocal turn
        turn += 1
        draft = folder / f"draft{rank}"
        draft.write_text(text)
        draft.rename(folder / f"{size}.{turn}.{rank}")
        paths = [folder / f"{size}.{turn}.{peer}" for peer in range(size)]
        deadline = time.monotonic() + 60
        while not all(path.exists() for path in paths):
            if time.monotonic() > deadline:
                raise TimeoutError(f"rank {rank}: not all ranks have come to the rendezvous")
            time.sleep(0.01)
        return [path.read_text() for path in paths]

    return allgather
