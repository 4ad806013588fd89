"""The compatibility table, and the `embedding_updates` option that it governs."""

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from docs.reference_pages import render_conflicts
from sparkdl import nn, optim
from sparkdl.errors import ConfigError
from sparkdl.strategies import AllReduce, ModelParallel, TreeAggregate
from sparkdl.strategies.compatibility import CONFLICTS, check_compatibility
from sparkdl.strategies.registry import STRATEGIES
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce

pytestmark = pytest.mark.usefixtures("one_core", "untimed_allreduce")

DENSE_ONLY = {
    "shard_optimizer": (AllReduce(shard_optimizer=True), {}),
    "virtual_workers": (AllReduce(), {"virtual_workers": 2}),
    "ModelParallel": (ModelParallel(), {}),
}


def train(strategy, rows=20_000, **training):
    ids = np.random.default_rng(0).integers(0, rows, (64, 2))
    return sparkdl.fit(
        pa.table({"ids": ids.tolist(), "label": ids[:, 0] % 2}),
        [nn.Embedding(rows, 8), nn.Flatten(), nn.Dense(2)],
        sparkdl.DataSpec(features=("ids",), label="label"),
        training=sparkdl.Training(epochs=2, batch_size=16, dtype="float64", **training),
        optimizer=optim.Adam(0.05),
        strategy=strategy,
        workers=2,
    ).params


def test_dense_updates_give_the_same_weights_with_every_synchronous_strategy(caplog):
    expected = train(TreeAggregate(), embedding_updates="dense")
    for name, (strategy, training) in DENSE_ONLY.items():
        params = train(strategy, embedding_updates="dense", **training)
        np.testing.assert_allclose(params, expected, atol=1e-10, err_msg=name)
    assert abs(train(TreeAggregate()) - expected).max() > 0.05  # lazy Adam is a different algorithm
    assert "embedding_updates" not in caplog.text


@pytest.mark.parametrize("name", DENSE_ONLY)
@pytest.mark.quick_sample
def test_fallback_to_dense_updates_warns_only_for_large_tables(name, caplog):
    strategy, training = DENSE_ONLY[name]
    train(strategy, rows=50, steps_per_epoch=1, **training)
    assert "embedding_updates" not in caplog.text
    train(strategy, steps_per_epoch=1, **training)
    assert caplog.text.count(f"{name} updates every row") == 1


@pytest.mark.parametrize("name", DENSE_ONLY)
def test_sparse_updates_are_rejected_where_unsupported(name):
    strategy, training = DENSE_ONLY[name]
    with pytest.raises(ConfigError, match=f'{name}.*embedding_updates="sparse"'):
        train(strategy, embedding_updates="sparse", **training)


def test_custom_strategy_rejects_virtual_workers():
    class Custom:
        pass

    check_compatibility(Custom())
    with pytest.raises(ConfigError, match="Custom does not support virtual_workers"):
        check_compatibility(Custom(), sparkdl.Training(virtual_workers=2))


def test_table_names_existing_strategies():
    assert {conflict.strategy for conflict in CONFLICTS} <= {None, *(cls.__name__ for cls in STRATEGIES.values())}


def test_reference_lists_every_conflict():
    rows = [line for line in render_conflicts() if line.startswith(("| all |", "| `"))]
    assert [row.split(" | ")[-1] for row in rows] == [f"{conflict.reason} |" for conflict in CONFLICTS]
