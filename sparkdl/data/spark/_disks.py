"""The choice among an executor's local disks."""

from __future__ import annotations

import itertools
import os

from sparkdl._base.resources import list_local_dirs


def list_scratch_folders(folder: str) -> list[str]:
    """Return the path of `folder` on each of this executor's local disks."""
    disks = sorted(list_local_dirs())  # on YARN, Spark shuffles them for each executor
    return [os.path.join(disk, folder) for disk in disks]


def claim_scratch_folder(folder: str, shard: int) -> str:
    """Return the path of `folder` on the disk that should hold a shard.

    The shard's number chooses the first candidate, which spreads the executors of a node. An executor's own shards may
    have any numbers, so they take turns: no disk gets another one before all have equally many. A marker folder claims
    a turn atomically. Disks that cannot be written are skipped.
    """
    paths = list_scratch_folders(folder)
    first = shard % len(paths)
    candidates = paths[first:] + paths[:first]
    turns = itertools.count()
    while len(candidates) > 1:
        marker = f".turn-{next(turns)}"
        for path in candidates[:]:
            try:
                os.makedirs(os.path.join(path, marker))
            except FileExistsError:
                continue
            except OSError:
                candidates.remove(path)
            else:
                return path
    return candidates[0] if candidates else paths[first]
