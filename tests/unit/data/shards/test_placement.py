"""Assignment of data partitions to ranks."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl.data import Placement
from sparkdl.data.shards.hashing import assign_shards

HASHES = np.random.default_rng(0).integers(0, 2**64, 1000, np.uint64)


def test_idle_ranks_do_not_change_partitions() -> None:
    parts = assign_shards(HASHES, 3)
    for placement in (Placement.from_rank_count(3), Placement.from_rank_count(5, idle=2), Placement((2, None, 0, 1))):
        assert (np.array(placement.parts, float)[placement.assign_rows_to_ranks(HASHES)] == parts).all()


@pytest.mark.parametrize("parts", [(), (None,), (0, 2), (0, 0), (1,)])
def test_every_part_needs_one_reader(parts: tuple[int | None, ...]) -> None:
    with pytest.raises(ValueError, match="has one rank that reads it"):
        Placement(parts)
