"""With virtual workers, results are bitwise identical for any number of real workers."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import Callback, CheckpointPlan, DataSpec, TrainedModel, Training, fit, nn
from sparkdl.comm.compress import Int8
from sparkdl.compiled import use_compiled_kernels
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.errors import ConfigError
from sparkdl.optim import Adam
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging, ModelParallel, Strategy, TreeAggregate
from sparkdl.train import TrainState
from sparkdl.train.deterministic.batched_pass import BatchedForwardBackward
from sparkdl.train.deterministic.tree_sum import TreeSum, find_locally_summable_subtrees
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce
from tests.support.reference import Array, blobs, mlp, tolerance

pytestmark = pytest.mark.usefixtures("one_core", "untimed_allreduce")

SPEC = DataSpec(features=("features",), label="label", valid_fraction=0.25)
VIRTUAL = 8
ROWS = blobs(100)  # some 75 to train on: 3 updates an epoch, the last one small
NET = nn.Sequential((nn.Dense(16), nn.BatchNorm(), nn.ReLU(), nn.Dropout(0.3), nn.Dense(3)))


def train(strategy: Strategy, workers: int, net: nn.Layer = NET, table: pa.Table = ROWS, **given: Any) -> TrainedModel:
    settings = {"epochs": 2, "batch_size": 32, "seed": 3, "virtual_workers": VIRTUAL} | given.pop("training", {})
    return fit(
        table,
        net,
        SPEC,
        optimizer=Adam(0.01),
        training=Training(**settings),
        strategy=strategy,
        workers=workers,
        **given,
    )


def assert_same_bits(model: TrainedModel, other: TrainedModel) -> None:
    assert model.params.tobytes() == other.params.tobytes()
    for name in ("loss", "accuracy", "val_loss", "val_accuracy"):
        assert model.history[name] == other.history[name]


@pytest.fixture(scope="module")
def alone() -> TrainedModel:
    return train(TreeAggregate(), 1)


@pytest.mark.parametrize(
    ("strategy", "workers"),
    [(TreeAggregate(), 2), (TreeAggregate(), 5), (AllReduce(), 1), (AllReduce(), 3), (AllReduce(), 11)],
    ids=["tree-2", "tree-5", "allreduce-1", "allreduce-3", "allreduce-11"],
)
@pytest.mark.quick_sample
def test_bitwise_identical_for_any_worker_count(strategy: Strategy, workers: int, alone: TrainedModel) -> None:
    """The worker count is capped at the number of virtual workers."""
    model = train(strategy, workers)
    assert_same_bits(model, alone)
    assert len(model.data.train_counts) == min(workers, VIRTUAL)


def test_bitwise_identical_for_any_core_count(alone: TrainedModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    assert_same_bits(train(AllReduce(), 2), alone)


@pytest.mark.parametrize(("virtual", "workers"), [(1, 2), (3, 2), (6, 5)])
@pytest.mark.quick_sample
def test_any_virtual_worker_count_is_reproducible(virtual: int, workers: int) -> None:
    """Also covers mixup and gradient accumulation."""
    training = {"virtual_workers": virtual, "mixup": 0.4, "accumulate": 2}
    assert_same_bits(train(AllReduce(), workers, training=training), train(TreeAggregate(), 1, training=training))


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_result_equals_a_fit_without_virtual_workers(dtype: str) -> None:
    """This holds if neither random draws nor batch statistics depend on the row assignment."""
    plain = train(TreeAggregate(), 1, mlp(), training={"dtype": dtype, "virtual_workers": None})
    model = train(AllReduce(), 3, mlp(), training={"dtype": dtype})
    np.testing.assert_allclose(model.params, plain.params, rtol=0, atol=100 * tolerance(dtype))
    np.testing.assert_allclose(model.history["val_loss"], plain.history["val_loss"], rtol=100 * tolerance(dtype))


IMAGE_NET = nn.Sequential(
    (
        nn.Reshape((4, 3, 2)),
        nn.Conv2D(32, 3),
        nn.ReLU(),
        nn.MaxPool2D(2),
        nn.Residual(nn.Sequential((nn.Conv2D(32, 3, bias=False), nn.BatchNorm()))),
        nn.Conv2D(40, 3),
        nn.Flatten(),
        nn.Dense(150),  # more than a block of its successor's weights
        nn.Tanh(),
        nn.Dropout(0.2),
        nn.Dense(3),
    )
)


@pytest.mark.long
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("freeze", [(), ("conv2d_1/*", "dense_7/W")], ids=["all", "frozen"])
def test_batched_layers_are_batch_invariant(dtype: str, freeze: tuple[str, ...]) -> None:
    """The last minibatch has no rows for some virtual workers."""
    assert BatchedForwardBackward.is_batching_faster(
        nn.Model(IMAGE_NET, nn.SoftmaxCrossEntropy(), (24,)), dtype
    ) is are_kernels_enabled(dtype)
    table, training = blobs(100, width=24), {"epochs": 2, "dtype": dtype}
    models = [train(AllReduce(), n, IMAGE_NET, table, training=training, freeze=freeze) for n in (1, 3, 8)]
    for model in models[1:]:
        assert_same_bits(model, models[0])


@pytest.mark.long
@pytest.mark.parametrize("on", [True, False], ids=["compiled", "numpy"])
@pytest.mark.parametrize(
    "net",
    [
        nn.Sequential((nn.Dense(16), nn.ReLU(), nn.Dense(3))),
        nn.Sequential((nn.Reshape((4, 3, 2)), nn.Conv2D(32, 3, algorithm="fft"), nn.Flatten(), nn.Dense(3))),
    ],
    ids=["dense", "fft"],
)
def test_uneven_row_counts_are_reproducible(on: bool, net: nn.Layer) -> None:
    """Rounding in BLAS and FFTs depends on the number of rows."""
    if on:
        pytest.importorskip("numba")
    with use_compiled_kernels(on):
        training = {"epochs": 2, "batch_size": 100}
        models = [train(AllReduce(), n, net, blobs(200, width=24), training=training) for n in (1, 3, 4)]
    for model in models[1:]:
        assert_same_bits(model, models[0])


def test_tuned_convolution_is_rejected() -> None:
    net = nn.Sequential(
        (nn.Reshape((4, 3, 2)), nn.Residual(nn.Conv2D(2, 3, algorithm="tuned")), nn.Flatten(), nn.Dense(3))
    )
    with pytest.raises(ConfigError, match="not deterministic"):
        train(TreeAggregate(), 1, net, blobs(50, width=24))


def test_fewer_rows_than_virtual_workers() -> None:
    models = [train(AllReduce(), workers, table=blobs(9)) for workers in (1, 4)]
    assert_same_bits(*models)


class Interrupted(Callback):
    """Ends a fit as Ctrl-C does, after some updates."""

    def step_end(self, run: TrainState, logs: Any) -> None:
        if run.step >= 4:
            run.stop("interrupted")


def test_resume_with_another_worker_count_is_bitwise_identical(alone: TrainedModel, tmp_path: Path) -> None:
    plan = CheckpointPlan(str(tmp_path), every_steps=2)
    stopped = train(AllReduce(), 5, checkpoints=plan, callbacks=[Interrupted()])
    assert len(stopped.history) < 2
    assert_same_bits(train(AllReduce(), 2, checkpoints=plan), alone)


@pytest.mark.parametrize(
    ("strategy", "message"),
    [
        (Gossip(), "Gossip does not support virtual_workers"),
        (ModelAveraging(), "ModelAveraging does not support virtual_workers"),
        (ModelParallel(), "ModelParallel does not support virtual_workers"),
        (AllReduce(shard_optimizer=True, bucket_mb=1), "virtual_workers with bucket_mb"),
        (AllReduce(sync_batch_norm=True), "virtual_workers with sync_batch_norm"),
        (AllReduce(compressor=Int8()), "virtual_workers with compressor"),
    ],
    ids=["gossip", "averaging", "parallel", "slices", "statistics", "compressed"],
)
def test_incompatible_options_are_rejected(strategy: Strategy, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        train(strategy, 2)


def in_halves(terms: list[Array]) -> Array:
    """Sum along a binary tree whose left subtree has the largest possible power-of-two size."""
    if len(terms) == 1:
        return terms[0]
    left = 1 << ((len(terms) - 1).bit_length() - 1)
    return in_halves(terms[:left]) + in_halves(terms[left:])


@pytest.mark.parametrize("count", [1, 2, 3, 7, 8, 13])
def test_tree_sum_is_independent_of_partition_and_order(count: int) -> None:
    rng = np.random.default_rng(count)
    terms = [rng.standard_normal(50).astype(np.float32) * 10.0 ** rng.integers(-3, 4) for _ in range(count)]
    expected = in_halves(terms)
    for holders in range(1, count + 1):
        cuts = sorted({0, count, *rng.integers(0, count + 1, holders - 1).tolist()})
        held = [range(a, b) for a, b in itertools.pairwise(cuts)]
        parts = [TreeSum(count, {(0, i): (terms[i].copy(),) for i in rng.permutation(own).tolist()}) for own in held]
        assert [sorted(part.found) for part in parts] == [find_locally_summable_subtrees(count, own) for own in held]
        total = TreeSum(count)
        for i in rng.permutation(len(parts)):
            total.merge(parts[i])
        assert total.total[0].tobytes() == expected.tobytes()
