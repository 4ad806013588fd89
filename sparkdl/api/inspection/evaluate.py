"""One pass of a model over labelled data, wherever they lie: sums of each shard, added up in memory that is bounded."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.sources import spooled
from sparkdl.backends.base import Remote
from sparkdl.data import Handle, ShardReader
from sparkdl.strategies.tree_aggregate import tree_depth
from sparkdl.train import MetricSet, Part

__all__ = ["Batches", "Count", "figures", "over_rows"]

Batches = Iterator[tuple[Array, Array, Array | None]]  # x as the network takes them, y, weights
Count = Callable[[Scorer, int, Batches], Array]  # (model, number of the shard, its rows) -> float64 sums (size,)


def over_rows(scorer: Scorer, data: Any, count: Count, size: int, workers: int = 0) -> Array:
    """What `count` makes of the rows of each shard, summed (size,).

    data: a DataFrame, a pyarrow Table or a path. A shard's rows come in the order of their hashes, which is as good as
    a random one, however the data were sorted.
    """
    info = scorer.data
    with (
        spooled(data, info.evaluation_spec, labels=info.labels, preprocess=info.preprocess, workers=workers) as (
            backend,
            shards,
        ),
        backend.share((Scorer(scorer.model, scorer.params, shards.info), count)) as shared,
    ):
        depth = tree_depth(len(shards.handles), 8 * size, backend.max_result_bytes)
        part = backend.tree_aggregate(shards, functools.partial(_counted, shared), Part.plus, depth)
    return part.metrics


def figures(chosen: MetricSet, scorer: Scorer, part: int, batches: Batches) -> Array:
    """The sums of a set of metrics; a `Count`, once it knows the set."""
    acc = chosen.zeros()
    for x, y, w in batches:
        chosen.update(acc, scorer.model.outputs(scorer.params, x), y, w)
    return acc


def _counted(shared: Remote[tuple[Scorer, Count]], handle: Handle) -> Part:
    scorer, count = shared.value
    reader = ShardReader(handle, scorer.data)
    rows = reader.train_chunks(scorer.model.rows_at_once(scorer.params.dtype))
    sums = count(scorer, handle.part, rows)
    reader.close()
    return Part(np.zeros(0, scorer.params.dtype), sums)
