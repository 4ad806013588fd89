"""Tests for the pushes that sparse embedding servers accept and reject."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from sparkdl._base.typing import Array
from sparkdl.comm import CommError
from sparkdl.comm.compress import Uncompressed
from sparkdl.nn import Dense, Embedding, Flatten, Model, Sequential, SoftmaxCrossEntropy
from sparkdl.nn.layout import ParameterSegment
from sparkdl.strategies.allreduce.sharded_embeddings import RoundRobinEmbeddingSharding
from sparkdl.strategies.research.parameter_server.client import TAG, Request, RequestKind
from sparkdl.strategies.research.parameter_server.tables import EmbeddingServer, EmbeddingServerShard
from sparkdl.strategies.research.parameter_server.weights import AsynchronousShard, Update, WorkerPush
from sparkdl.train.sparse.embedding_tables import SparseEmbeddingGroup, SparseEmbeddings
from tests.support.ranks import group

ROWS = 10


def adding(params: Array, slots: dict[str, Array], segments: Sequence[ParameterSegment]) -> Update:
    def update(mean: Array, factor: float, step: int) -> None:
        params[...] += factor * mean

    return update


def slice_of(rank: int) -> EmbeddingServerShard:
    """Build one of two server shards of a layer and an embedding (10, 2) whose entries equal their row index."""
    model = Model(Sequential([Embedding(ROWS, 2), Flatten(), Dense(3)]), SoftmaxCrossEntropy(), (1,))
    (name,) = (s.name for s in model.layout.segments if s.shape == (ROWS, 2))
    shards = RoundRobinEmbeddingSharding(
        model, SparseEmbeddings((SparseEmbeddingGroup((name,), (0,), ROWS),)), 2, divided=True
    )
    vec = np.ones(model.layout.size)
    model.layout.view_by_name(vec)[name][...] = np.arange(ROWS)[:, None]
    return EmbeddingServerShard(
        shards.create_empty_row_selection(rank),
        shards.build_state_partitioning().parts[rank].extract_from_full_vector(vec),
        {},
        adding,
    )


def test_only_rows_that_were_sent_change() -> None:
    """Row i of server 1 is embedding row 2 i + 1. Rows that two workers push receive both gradients."""
    part = slice_of(1)
    assert part.read_embedding_rows(np.arange(5)).tolist() == [1, 1, 3, 3, 5, 5, 7, 7, 9, 9]
    common = part.weights().size
    assert part.common == common
    contributions = [
        WorkerPush(w, 1, 0, np.append(np.full(common, 0.5), values), np.empty(0), 1.0, 1, numbers=np.array(numbers))
        for w, (numbers, values) in enumerate([([0, 2], [10.0, 10, 20, 20]), ([2, 3], [100.0, 100, 200, 200])])
    ]
    vec, numbers = part.sum_pushes(contributions)
    part.step(vec, np.empty(0), 1.0, 0, numbers)
    assert part.read_embedding_rows(np.arange(5)).tolist() == [11, 11, 3, 3, 125, 125, 207, 207, 9, 9]
    assert part.weights().tolist() == [2.0] * common


@pytest.mark.parametrize("numbers", [[2, 1], [1, 1], [-1, 2], [3, 5]], ids=str)
def test_foreign_rows_are_rejected(numbers: list[int]) -> None:
    with group("inproc", 2) as (client, server):
        asked = np.array(numbers)
        sent = [client.isend(1, TAG, each) for each in (Request(RequestKind.ROWS, nbytes=16).to_array(), asked)]
        with pytest.raises(CommError, match="out of range or unsorted"):
            EmbeddingServer(1, AsynchronousShard(slice_of(0), 1), Uncompressed()).serve(server)
        assert len(sent) == 2


def test_oversized_row_request_is_rejected() -> None:
    with group("inproc", 2) as (client, server):
        client.isend(1, TAG, Request(RequestKind.ROWS, nbytes=1 << 40).to_array())
        with pytest.raises(CommError, match="row index size of 1099511627776 bytes"):
            EmbeddingServer(1, AsynchronousShard(slice_of(0), 1), Uncompressed()).serve(server)
