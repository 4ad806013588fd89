"""Gathering per-rank state on rank 0 and indexing it by rank."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from sparkdl.distributed.context import gather_rank_state, split_rank_state
from tests.support.ranks import group, run

SIZE = 3


def gathered(own: Any) -> dict[str, Any]:
    """The state of a mode after rank r has given own(r)."""
    with group("inproc", SIZE) as transports:
        first, *others = run(transports, lambda t: gather_rank_state(t, own(t.rank)))
    assert others == [{}] * (SIZE - 1)
    return first


def test_equally_shaped_arrays_are_stacked() -> None:
    """As checkpoints of all versions have them."""
    state = gathered(lambda rank: {"b": np.full((2, 2), rank), "a": np.float32([rank]), "none": np.empty(0)})
    assert {name: (a.shape, str(a.dtype)) for name, a in state.items()} == {
        "own/a": ((3, 1), "float32"),
        "own/b": ((3, 2, 2), "int64"),
        "own/none": ((3, 0), "float64"),
    }
    own, rest = split_rank_state(state | {"shared": 1})
    assert rest == {"shared": 1}
    assert own["a"].tolist() == [[0], [1], [2]]
    assert [rows.flat[0] for rows in own["b"]] == [0, 1, 2]


def test_differently_shaped_arrays_keep_their_shapes() -> None:
    own, _ = split_rank_state(
        gathered(lambda rank: {"slice": np.full(rank + 1, float(rank)), "same": np.array([rank])})
    )
    assert len(own["slice"]) == len(own["same"]) == SIZE
    assert [own["slice"][rank].tolist() for rank in range(SIZE)] == [[0.0], [1.0, 1.0], [2.0, 2.0, 2.0]]


@pytest.mark.parametrize("holder", range(SIZE))
def test_array_of_a_single_rank_is_none_for_the_others(holder: int) -> None:
    own, _ = split_rank_state(gathered(lambda rank: {"table": np.arange(4)} if rank == holder else {}))
    assert [None if a is None else a.tolist() for a in own["table"]] == [
        [0, 1, 2, 3] if rank == holder else None for rank in range(SIZE)
    ]
