"""The parts of the Spark Connect backend that need no server."""

from __future__ import annotations

import functools
import operator
import socket

import numpy as np
import pytest
from pyspark.sql import SparkSession

from sparkdl.backends.spark.connect import values as spark_connect_values
from sparkdl.backends.spark.connect.backend import _compute_shard_results, _is_local_host, _sum_tree_node, parse_size
from sparkdl.backends.spark.connect.values import (
    ConnectBroadcastValue,
    broadcast_via_connect,
    pickle_to_arrow_batches,
    unpickle_from_arrow_batches,
)
from sparkdl.data import ShardHandle
from sparkdl.data.spark.handles import NOWHERE, iter_handle_rows


@pytest.mark.parametrize("row_bytes", [7, 4 << 20])
def test_values_are_reassembled_from_unordered_rows(monkeypatch: pytest.MonkeyPatch, row_bytes: int) -> None:
    monkeypatch.setattr(spark_connect_values, "ROW_BYTES", row_bytes)
    values = {source: np.arange(source * 5.0) for source in (3, 0, 12)}
    rows = [row for source, value in values.items() for row in pickle_to_arrow_batches(1, source, value)]
    decoded = list(unpickle_from_arrow_batches(reversed(rows)))
    assert [source for source, _ in decoded] == [0, 3, 12]
    assert all(np.array_equal(value, values[source]) for source, value in decoded)
    assert (len(rows) > 3) == (row_bytes == 7)


@pytest.mark.parametrize("fan_in", [2, 3, 9])
def test_a_tree_adds_in_the_order_of_the_shards(fan_in: int) -> None:
    """Texts tell the order; each level is grouped by node, as Spark's partitions are."""
    rows = [
        row
        for part in range(9)
        for row in _compute_shard_results(
            lambda handle: f"{handle.part} ", fan_in, iter_handle_rows(NOWHERE._replace(part=part))
        )
    ]
    while len(rows) > fan_in:
        nodes = {row["node"][0].as_py() for row in rows}
        grouped = [[row for row in rows if row["node"][0].as_py() == node] for node in sorted(nodes, reverse=True)]
        rows = [row for group in grouped for row in _sum_tree_node(operator.add, fan_in, iter(group))]
    assert (
        functools.reduce(operator.add, (value for _, value in unpickle_from_arrow_batches(rows)))
        == "0 1 2 3 4 5 6 7 8 "
    )


def test_small_values_are_embedded_in_the_reference() -> None:
    session: SparkSession = None  # type: ignore[assignment]  # it would be asked to take a file
    for value in (np.arange(4), {"a": ShardHandle}):
        shared: ConnectBroadcastValue[object] = broadcast_via_connect(session, value, 1000)
        assert 0 < shared.inline_payload_size <= 1000
        assert str(shared.value) == str(value)
        shared.destroy()
        assert shared.inline_payload_size == 0
    with pytest.raises(AttributeError, match="NoneType"):
        broadcast_via_connect(session, np.arange(400), 1000)


def test_spark_sizes_are_parsed() -> None:
    assert [parse_size(size) for size in ("0", "512m", "1g", "2 KB", "3b")] == [0, 512 << 20, 1 << 30, 2048, 3]
    with pytest.raises(ValueError, match="got 'much'"):
        parse_size("much")


def test_only_addresses_of_this_machine_are_local(monkeypatch: pytest.MonkeyPatch) -> None:
    assert _is_local_host("localhost")
    assert not _is_local_host("192.0.2.1")  # reserved for documentation; the check only binds locally
    monkeypatch.setattr(socket, "getaddrinfo", functools.partial(socket.getaddrinfo, flags=socket.AI_NUMERICHOST))
    assert not _is_local_host("no-such-host.invalid")
