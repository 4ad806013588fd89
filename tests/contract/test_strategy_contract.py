"""Every synchronous strategy gives the weights of a serial reference loop, for any worker count."""

from __future__ import annotations

import pickle
from collections import Counter
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import DataSpec, TrainedModel, Training, fit, nn
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.data import ShardReader
from sparkdl.data.shards.batch_plan import BatchPlan
from sparkdl.data.shards.local import write_local_shards
from sparkdl.optim import SGD
from sparkdl.strategies.registry import STRATEGIES as REGISTRY
from tests.catalogue import FREE, FULL_BATCH, RELAXED, STRATEGIES, StrategyCase
from tests.support.draws import draw_cases
from tests.support.reference import Array, blobs, mlp, sgd_by_hand, tolerance

pytestmark = pytest.mark.usefixtures("one_core")

CASES = [pytest.param(c, id=c.id) for c in STRATEGIES]
SPEC = DataSpec(features=("features",), label="label")
LABELS = LabelMap((0, 1, 2))
LR, MOMENTUM, EPOCHS, BATCH = 0.1, 0.9, 3, 16


def train(case: StrategyCase, table: pa.Table, workers: int, dtype: str = "float64", **settings: Any) -> TrainedModel:
    spec = settings.pop("spec", SPEC)
    training = Training(**{"epochs": EPOCHS, "batch_size": BATCH, "seed": 3, "dtype": dtype} | settings)
    return fit(
        table,
        mlp(),
        spec,
        classes=LABELS.classes,
        optimizer=SGD(LR, MOMENTUM),
        training=training,
        strategy=case.strategy,
        workers=case.workers(workers),
    )


def minibatches(table: pa.Table, model: TrainedModel, folder: Path, epochs: int = EPOCHS) -> list[tuple[Array, ...]]:
    """Read each global minibatch from a single shard that holds all rows."""
    with write_local_shards(iter(table.to_batches()), model.data.spec, 1, folder, labels=LABELS) as shards:
        reader = ShardReader(shards.handles[0], shards.info)
        plan = BatchPlan(table.num_rows, BATCH, 3)
        collected = []
        for epoch in range(epochs):
            for index in plan.select_batch_rows(0, table.num_rows, epoch):
                x, y, w = reader.read_training_batch(index)
                collected.append((x.astype(float), y, np.ones(len(y)) if w is None else w))
        reader.close()
    return collected


def first_weights(dtype: str) -> Array:
    return nn.Model(mlp(), nn.SoftmaxCrossEntropy(), (6,)).init(np.random.default_rng((3, 0)), np.dtype(dtype))


UNEVEN_ROWS = blobs(34)  # two full batches, and one that leaves some workers without a row


@pytest.fixture(scope="module")
def alone() -> TrainedModel:
    return train(STRATEGIES[0], UNEVEN_ROWS, 1, "float32", epochs=2)


@pytest.fixture(scope="module")
def by_hand(alone: TrainedModel, tmp_path_factory: pytest.TempPathFactory) -> Array:
    batches = minibatches(UNEVEN_ROWS, alone, tmp_path_factory.mktemp("shard"), epochs=2)
    return sgd_by_hand(first_weights("float64"), batches, LR, MOMENTUM)


def list_worker_counts() -> list[Any]:
    """Give each case 2 or 3 workers, and a single one. A quick run draws one case of each class for the latter."""
    classes = {type(case.strategy) for case in STRATEGIES}
    drawn = {case.id for cls in classes for case in draw_cases([c for c in STRATEGIES if type(c.strategy) is cls], 1)}
    params = []
    for case, workers in zip(STRATEGIES, cycle([3, 2])):
        params.append(pytest.param(case, workers, id=f"{case.id}-{workers}"))
        params.append(pytest.param(case, 1, id=f"{case.id}-1", marks=() if case.id in drawn else pytest.mark.long))
    return params


# The long tests below run every strategy in float64 with 2, 3 and 5 workers.
@pytest.mark.parametrize(("case", "workers"), list_worker_counts())
def test_any_number_of_workers_equals_a_plain_loop(
    case: StrategyCase, workers: int, alone: TrainedModel, by_hand: Array
) -> None:
    params = train(case, UNEVEN_ROWS, workers, "float32", epochs=2).params
    assert params.dtype == np.float32
    np.testing.assert_allclose(params, by_hand, rtol=0, atol=50 * tolerance("float32"))
    np.testing.assert_allclose(params, alone.params, rtol=0, atol=tolerance("float32"))


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_training_works_with_an_empty_shard(case: StrategyCase, tmp_path: Path) -> None:
    table = blobs(7)
    model = train(case, table, 5)
    assert 0 in model.data.train_counts
    assert sum(model.data.train_counts) == 7
    expected = sgd_by_hand(first_weights("float64"), minibatches(table, model, tmp_path), LR, MOMENTUM)
    np.testing.assert_allclose(model.params, expected, rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_sample_weights_count_as_repeated_rows(case: StrategyCase, tmp_path: Path) -> None:
    table = blobs(60, weights=True)
    spec = DataSpec(features=("features",), label="label", weight="weight")
    model = train(case, table, 3, spec=spec, epochs=1)
    expected = sgd_by_hand(first_weights("float64"), minibatches(table, model, tmp_path, 1), LR, MOMENTUM)
    np.testing.assert_allclose(model.params, expected, rtol=0, atol=1e-11)


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_accumulation_equals_one_big_batch(case: StrategyCase, tmp_path: Path) -> None:
    table = blobs(52)  # a full group of three batches, and a group of one short batch
    model = train(case, table, 2, accumulate=3, epochs=2)
    small = minibatches(table, model, tmp_path, epochs=2)
    per_epoch = len(small) // 2
    groups = [small[e * per_epoch :][i : min(i + 3, per_epoch)] for e in range(2) for i in range(0, per_epoch, 3)]
    big = [tuple(np.concatenate(part) for part in zip(*group, strict=True)) for group in groups]
    expected = sgd_by_hand(first_weights("float64"), big, LR, MOMENTUM)
    np.testing.assert_allclose(model.params, expected, rtol=0, atol=1e-11)


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_two_runs_are_bitwise_identical(case: StrategyCase) -> None:
    table = blobs(40)
    first, second = (train(case, table, 3, "float32", epochs=2) for _ in range(2))
    assert np.array_equal(first.params, second.params)
    assert first.history["loss"] == second.history["loss"]


@pytest.mark.long
def test_every_row_counts_once_an_epoch(tmp_path: Path) -> None:
    """The tests above compare every strategy with a loop over these minibatches."""
    table = blobs(50)
    model = train(STRATEGIES[0], table, 3, epochs=1)
    rows = Counter(x.tobytes() for batch in minibatches(table, model, tmp_path, 1) for x in batch[0])
    assert rows == Counter(np.asarray(x, float).tobytes() for x in table["features"].to_pylist())


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_statistics_of_batch_norm_are_the_means_over_shards(case: StrategyCase, tmp_path: Path) -> None:
    """One full batch: running mean = momentum 0 + (1 - momentum) mean of all rows, whatever the shards."""
    table = blobs(64)
    net = nn.Sequential((nn.BatchNorm(momentum=0.9), nn.Dense(4), nn.Dense(3)))
    training, workers = Training(epochs=1, batch_size=64, dtype="float64"), case.workers(3)
    model = fit(table, net, SPEC, optimizer=SGD(0.1), training=training, strategy=case.strategy, workers=workers)
    x = np.array(table["features"].to_pylist())
    view = model.model.layout.view_by_name(model.params)
    np.testing.assert_allclose(view["batch_norm_0/mean"], 0.1 * x.mean(axis=0), atol=1e-12)


@pytest.mark.parametrize("case", CASES)
def test_pickles_and_compares(case: StrategyCase) -> None:
    assert pickle.loads(pickle.dumps(case.strategy)) == case.strategy


def test_every_strategy_is_in_the_catalogue() -> None:
    assert {type(c.strategy) for c in (*STRATEGIES, *RELAXED, *FREE, *FULL_BATCH)} == set(REGISTRY.values())
