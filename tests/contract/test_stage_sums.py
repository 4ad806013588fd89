"""Gradient reduction between model-parallel replicas, with compression and backward-pass overlap."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from test_compressed_training import BATCH, EPOCHS, FEEDBACK, LR, OUTPUTS, ROWS, Memories, Product, means, table
from test_compressed_training import SPEC as SUMMED
from test_model_parallel import DEEP, assert_equal, train
from test_peer_contract import Interrupted

from sparkdl import CheckpointPlan, TrainedModel, Training, fit, nn
from sparkdl.comm.compress import DGC, BFloat16, Compressor, Float16, OneBit, PowerSGD, RandomK, Threshold, TopK
from sparkdl.distributed.reduce.overlap import ReductionThread
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.nn.initializers import Zeros
from sparkdl.optim import SGD
from sparkdl.strategies import AllReduce, ModelParallel, Strategy, TreeAggregate
from tests.contract.rotation import in_rotation
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce
from tests.support.callbacks import Does
from tests.support.ranks import SOON_S
from tests.support.reference import Array, blobs, lasting_threads

pytestmark = pytest.mark.usefixtures("one_core", "untimed_allreduce")

SMALL = 3e-4  # MiB of a bucket, so that each layer has its own
GRIDS = [(8, 1, 1), (2, 1, 1), (1, 2, 2), (3, 2, 1), (2, 1, 3), (2, 2, 2)]  # replicas, stages, tensor shards
NORMALISED = nn.Sequential([*DEEP.layers[:4], nn.BatchNorm(), *DEEP.layers[4:]])


@pytest.fixture(autouse=True)
def _no_threads_are_left() -> Iterator[None]:
    before = lasting_threads()
    yield
    assert lasting_threads() <= before


@pytest.fixture(scope="module")
def alone() -> TrainedModel:
    return train(TreeAggregate(), 1)


@functools.cache
def train_unclipped(strategy: Strategy, workers: int, rows: int) -> TrainedModel:
    return train(strategy, workers, table=blobs(rows), training={"clip": Training().clip})


@pytest.mark.long
@pytest.mark.parametrize(("replicas", "stages", "slices"), GRIDS)
def test_bucketing_does_not_change_the_result(replicas: int, stages: int, slices: int, alone: TrainedModel) -> None:
    workers = replicas * stages * slices
    assert_equal(train(ModelParallel(stages, slices, bucket_mb=SMALL), workers), alone)
    found = [
        train(ModelParallel(stages, slices, 3, bucket_mb=mib), workers, NORMALISED, optimizer=SGD(0.1, 0.9)).params
        for mib in (0, SMALL, 1.5 * SMALL)
    ]
    assert len({params.tobytes() for params in found}) == 1


@in_rotation(
    strategy=[
        pytest.param(ModelParallel(2, chunks=2, bucket_mb=SMALL), id="chunks"),
        pytest.param(ModelParallel(2, schedule="gpipe", recompute=True, bucket_mb=SMALL), id="recompute"),
        pytest.param(ModelParallel(1, 2, asynchronous=True, bucket_mb=SMALL), id="asynchronous"),
    ],
    rows_and_workers=[(90, 4), (9, 8)],
)
@pytest.mark.quick_sample
def test_bucketing_works_with_other_options(strategy: ModelParallel, rows_and_workers: tuple[int, int]) -> None:
    """Small minibatches leave some replicas without rows."""
    rows, workers = rows_and_workers
    assert_equal(train_unclipped(strategy, workers, rows), train_unclipped(TreeAggregate(), 1, rows))


def test_bucketing_does_not_change_asynchronous_results() -> None:
    settings: dict[str, Any] = {"training": {"clip": Training().clip}}
    plain, overlapped = (
        train(ModelParallel(3, asynchronous=True, bucket_mb=mib), 6, **settings).params.tobytes() for mib in (0, SMALL)
    )
    assert plain == overlapped


@pytest.mark.parametrize(("stages", "slices"), [(1, 2), (2, 1)])
def test_reduction_overlaps_the_backward_pass(stages: int, slices: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """In the last backward pass, a stage's first layer blocks until a later layer's gradients are sent."""
    sent, calls, send = threading.Event(), list[bool](), ReductionThread.submit_reduction

    def noting(reductions: ReductionThread, vec: Array) -> Any:
        sent.set()
        return send(reductions, vec)

    def wait(ctx: nn.Ctx) -> None:
        if ctx.exchange.ready is not None:
            calls.append(sent.wait(SOON_S))

    monkeypatch.setattr(ReductionThread, "submit_reduction", noting)
    net = nn.Sequential((nn.Dense(8), Does(backward_does=wait), nn.Dense(9), nn.Dense(8), nn.Dense(3)))
    strategy = ModelParallel(stages, slices, bucket_mb=SMALL / 10, cuts=("dense_3",)[: stages - 1], split=("dense_4",))
    train(strategy, 4, net)
    assert calls
    assert all(calls)


@pytest.mark.parametrize("layer", [0, pytest.param(2, marks=pytest.mark.long), 4])
def test_exception_during_reduction_stops_all_ranks(layer: int) -> None:
    count = [0]

    def fall(ctx: nn.Ctx) -> None:
        count[0] += ctx.exchange.ready is not None
        if count[0] == 5:
            raise ValueError("the layer says no")

    layers: list[nn.Layer] = [nn.Dense(6), nn.Dense(4), nn.Tanh(), nn.Dense(5), nn.Dense(3)]
    layers.insert(layer + 1, Does(backward_does=fall))
    strategy = ModelParallel(2, 2, bucket_mb=SMALL / 10)
    with pytest.raises(TrainingError, match=r"rank \d \(host .*\) failed: ValueError: the layer says no"):
        train(strategy, 8, nn.Sequential(layers), training={"epochs": 5})


@pytest.mark.long
@in_rotation(grid=GRIDS, compressor=[TopK(1.0), RandomK(1.0)])
def test_lossless_compressor_does_not_change_the_result(
    grid: tuple[int, int, int], compressor: Compressor, alone: TrainedModel
) -> None:
    """Top-k messages are gathered, and random-k messages are summed."""
    replicas, stages, slices = grid
    strategy = ModelParallel(stages, slices, compressor=compressor)
    assert_equal(train(strategy, replicas * stages * slices), alone)


LOSSY = [Float16(), BFloat16(), OneBit(), TopK(0.1), DGC(0.1), PowerSGD(1)]


@pytest.mark.long
@pytest.mark.parametrize("compressor", LOSSY, ids=lambda c: type(c).__name__)
def test_one_stage_compresses_as_allreduce_does(compressor: Compressor) -> None:
    settings: dict[str, Any] = {"optimizer": SGD(0.1), "training": {"epochs": 2}}
    ours, theirs = (
        train(strategy, 3, **settings)
        for strategy in (ModelParallel(1, compressor=compressor), AllReduce(compressor=compressor))
    )
    np.testing.assert_allclose(ours.params, theirs.params, rtol=0, atol=1e-12)
    assert ours.history["sent_mb"] == theirs.history["sent_mb"]


@dataclass(frozen=True)
class Shift(nn.Layer):
    """y = x + b: gradients do not depend on weights. `error` is added to that of b."""

    error: Callable[[], float] = lambda: 0.0

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        return in_shape

    def declare_params(self, in_shape: nn.Shape) -> dict[str, nn.ParamSpec]:
        return {"b": nn.ParamSpec(in_shape, Zeros())}

    def forward(self, p: nn.Params, x: Array, ctx: nn.Ctx) -> tuple[Array, Any]:
        return x + p["b"], None

    def backward(self, p: nn.Params, cache: Any, dy: Array, g: nn.Grads, ctx: nn.Ctx) -> Array:
        g["b"] += dy.sum(axis=0) + self.error()
        return dy


SHIFTED = nn.Sequential((nn.Dense(OUTPUTS), Shift(), Shift()))


def summed(
    strategy: Strategy, workers: int, epochs: int = EPOCHS, net: nn.Layer = SHIFTED, **settings: Any
) -> TrainedModel:
    training = Training(epochs=epochs, batch_size=BATCH, seed=3, dtype="float64", on_nonfinite="skip")
    given: dict[str, Any] = {"loss": Product(), "optimizer": SGD(LR), "training": training, "workers": workers}
    return fit(table(ROWS, 3), net, SUMMED, strategy=strategy, **given, **settings)


def lost(model: TrainedModel, found: Memories, workers: int, folder: Path) -> Array:
    """Return the part of the summed mean gradients that is in neither the updates nor the residuals."""
    expected = means(table(ROWS, 3), BATCH, workers, folder, whole=True)
    first = model.model.init(np.random.default_rng((3, 0)), np.dtype("float64"))
    missing: Array = np.append(expected, [expected[-OUTPUTS:]] * 2) - (first - model.params) / LR - found.owed
    return missing


@pytest.mark.long
@in_rotation(compressor=FEEDBACK, grid=[(2, 1, 4), (1, 2, 4), (2, 2, 8)])
def test_updates_plus_residuals_equal_the_mean_gradients(
    grid: tuple[int, int, int], compressor: Compressor, tmp_path: Path
) -> None:
    stages, slices, workers = grid
    found = Memories()
    model = summed(ModelParallel(stages, slices, compressor=compressor), workers, callbacks=[found])
    assert abs(lost(model, found, workers // stages, tmp_path)).max() < 1e-12


TOP, BIT = TopK(0.1), OneBit()


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "then"),
    [
        ((ModelParallel(2, compressor=TOP), 4), (ModelParallel(3, compressor=TOP), 6)),
        ((ModelParallel(1, 2, compressor=TOP), 4), (ModelParallel(2, compressor=BIT), 8)),
        ((ModelParallel(2, 2, compressor=TOP), 8), (AllReduce(compressor=BIT), 3)),
        ((AllReduce(compressor=TOP), 4), (ModelParallel(1, 2, compressor=TOP), 4)),
        ((ModelParallel(2, compressor=TOP), 6), (ModelParallel(1, 3, compressor=TOP), 3)),
    ],
    ids=["stages", "slices to stages", "to allreduce", "from allreduce", "one replica"],
)
def test_residuals_survive_a_change_of_grid_or_strategy(
    first: tuple[Strategy, int], then: tuple[Strategy, int], tmp_path: Path
) -> None:
    folder = str(tmp_path / "checkpoints")
    summed(*first, epochs=1, checkpoints=CheckpointPlan(folder))
    found = Memories()
    model = summed(*then, checkpoints=CheckpointPlan(folder, resume=folder), callbacks=[found])
    assert abs(lost(model, found, 2, tmp_path / "data")).max() < 1e-12


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "workers"),
    [
        (ModelParallel(2, 1, 1, compressor=DGC(0.1)), 4),
        (ModelParallel(2, 2, 1, compressor=TopK(0.2)), 8),
        (ModelParallel(2, 2, 1, compressor=PowerSGD(1)), 8),
        (ModelParallel(1, 2, 1, compressor=Threshold(0.5, ratio=0.1)), 4),
        (ModelParallel(2, 1, 1, compressor=PowerSGD(1), asynchronous=True), 4),
    ],
    ids=["dgc", "top_k", "power_sgd", "threshold", "asynchronous"],
)
def test_restart_is_bitwise_identical(
    strategy: ModelParallel, workers: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Covers a restart after a mid-epoch error and a resume after a completed fit."""
    count = [1000]

    def fall(ctx: nn.Ctx) -> None:
        count[0] += ctx.train
        if count[0] == 14:
            raise OSError("disk")

    net = nn.Sequential((nn.Dense(8), nn.Tanh(), Does(fall), nn.Dense(7), nn.Dense(3)))
    given: dict[str, Any] = {"optimizer": SGD(0.1), "training": {"epochs": 3, "clip": Training().clip}}
    plans = [CheckpointPlan(str(tmp_path / name), every_steps=2) for name in ("whole", "fallen", "ended")]
    whole = train(strategy, workers, net, checkpoints=plans[0], **given)
    count[0] = 0
    fallen = train(strategy, workers, net, checkpoints=plans[1], **given)
    assert "failed: OSError: disk; resuming from epoch" in caplog.text
    assert fallen.params.tobytes() == whole.params.tobytes()
    train(strategy, workers, net, checkpoints=plans[2], callbacks=[Interrupted(5)], **given)
    assert train(strategy, workers, net, checkpoints=plans[2], **given).params.tobytes() == whole.params.tobytes()


@pytest.mark.parametrize(("stages", "slices"), [(2, 1), (1, 2), pytest.param(2, 2, marks=pytest.mark.long)])
def test_all_ranks_skip_the_same_step(stages: int, slices: int, tmp_path: Path) -> None:
    """One worker has a non-finite gradient with a finite loss. The others must not send their gradients."""
    errors, found = iter([0.0] * 3 + [np.nan]), Memories()
    net = nn.Sequential((nn.Dense(OUTPUTS), Shift(lambda: next(errors, 0.0)), Shift()))
    strategy = ModelParallel(stages, slices, 1, compressor=TOP, cuts=("shift_2",)[: stages - 1])
    missing = lost(summed(strategy, 2 * stages * slices, net=net, callbacks=[found]), found, 2 * slices, tmp_path)
    of_layers = missing[-3 * OUTPUTS :].reshape(3, OUTPUTS)
    assert abs(of_layers).max() > 1e-3
    np.testing.assert_allclose(of_layers, of_layers[[0, 0, 0]], atol=1e-12)


def test_incompatible_options_are_rejected(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ValueError, match=r"bucket_mb with compressor"):
        ModelParallel(2, bucket_mb=4, compressor=TOP)
    with pytest.raises(ConfigError, match=r"2 workers .* are one replica\. Use 4 workers"):
        train(ModelParallel(2, compressor=TOP), 2)
    train(ModelParallel(2, compressor=TopK(1.0)), 6, table=blobs(16))
    assert "strategy.compressor: TopK(ratio=1.0" in caplog.text


def test_memory_estimate_includes_compressor_state() -> None:
    """Each stage holds weights, gradients, velocity, two DGC vectors and one microbatch of activations."""
    net = nn.Sequential((nn.Dense(1000), nn.Dense(1), nn.Dense(3)))
    needed = 8 * ((3 + 2) * 7 * 1000 + 16 * 1000)
    strategy = ModelParallel(2, 1, 1, cuts=("dense_1",), compressor=DGC(0.1), memory_gb=1.001e-9 * needed)
    settings: dict[str, Any] = {"optimizer": SGD(0.1, 0.9)}
    train(strategy, 4, net, **settings)
    with pytest.raises(ConfigError, match="a worker would need"):
        train(replace(strategy, memory_gb=0.999e-9 * needed), 4, net, **settings)
