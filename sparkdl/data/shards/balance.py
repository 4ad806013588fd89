"""Division of minibatches by tokens, so that the workers of a transformer finish a step together.

A worker that reads only its own shard gets a varying number of rows of varying length, and a step waits for the
slowest. Token IDs are small beside the weights, so all workers get a copy of the training rows instead. Each draws the
whole minibatch from the `BatchPlan`, computes the same division, and reads its part. The minibatches do not change.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array
from sparkdl.data.shards.shard import RawRowArrays, shard_batch_to_arrays
from sparkdl.data.tabular.columns import TableColumn, build_record_dtype
from sparkdl.data.text.lengths import count_tokens


class SharedRows(NamedTuple):
    """All training rows, in the order of their hashes. The workers of an executor map one copy of these arrays.

    Attributes:
        stream: The bytes of an Arrow stream with one batch in the format of the shards.
        tokens: The token count (N,) of each row.
    """

    stream: Array
    tokens: Array

    @classmethod
    def from_batches(cls, batches: Sequence[pa.RecordBatch], columns: Sequence[TableColumn]) -> SharedRows:
        """Join the training rows of all shards."""
        rows = pa.Table.from_batches(batches).sort_by("h").combine_chunks().to_batches()[0]
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, rows.schema) as writer:
            writer.write_batch(rows)
        records = np.frombuffer(rows["x"].buffers()[1], build_record_dtype(columns), len(rows))
        return cls(np.frombuffer(sink.getvalue(), np.uint8), count_tokens(columns, records))

    def gather(self, index: Array) -> RawRowArrays:
        """Copy the rows with these indices (N,) in the whole dataset."""
        rows = pa.ipc.open_stream(pa.py_buffer(self.stream)).read_next_batch()
        return shard_batch_to_arrays(rows.take(index))


def divide_by_tokens(tokens: Array, workers: int) -> Array:
    """Return the worker (N,) of each row: the longest remaining row goes to the worker with the fewest tokens.

    The busiest worker gets at most 4/3 of the tokens that it has in the best division (Graham 1969).
    """
    owners = np.empty(len(tokens), np.int64)
    loads = [(0, worker) for worker in range(workers)]
    for row in np.argsort(-tokens, kind="stable").tolist():
        load, worker = loads[0]
        owners[row] = worker
        heapq.heapreplace(loads, (load + max(1, int(tokens[row])), worker))
    return owners
