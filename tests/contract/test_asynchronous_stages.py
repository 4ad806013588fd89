"""Compare asynchronous pipelines with a single-process reference that applies stale gradients."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from test_averaging_contract import BATCH, EPOCHS, LR, minibatches, train
from test_model_parallel import Watched
from test_peer_contract import Does, Interrupted

from sparkdl import CheckpointPlan, TrainedModel, nn
from sparkdl.errors import ConfigError
from sparkdl.optim import SGD, Adam, Clip
from sparkdl.strategies import ModelParallel, TreeAggregate
from sparkdl.strategies.research.model_parallel.schedule import bubble_fraction
from tests.support.reference import Array, blobs, lasting_threads

pytestmark = pytest.mark.long

ROWS, STEPS, MOMENTUM = blobs(100), 7, 0.9  # updates per epoch
UNITS = (6, 9, 8, 7, 3)  # widths of the input and four dense layers
NET = nn.Sequential([layer for units in UNITS[1:-1] for layer in (nn.Dense(units), nn.Tanh())] + [nn.Dense(3)])
CUTS = {1: (), 2: ("dense_4",), 3: ("dense_2", "dense_4"), 4: ("dense_2", "dense_4", "dense_6")}
STAGES = {1: (0, 0, 0, 0), 2: (0, 0, 1, 1), 3: (0, 1, 2, 2), 4: (0, 1, 2, 3)}  # of each dense layer
Weights = list[tuple[Array, Array]]


@pytest.fixture(autouse=True)
def _no_threads_are_left() -> Iterator[None]:
    before = lasting_threads()
    yield
    assert lasting_threads() <= before


def gradient(theta: Weights, x: Array, y: Array) -> tuple[float, Weights]:
    """Compute the loss and mean gradient from explicit formulas."""
    inputs = [x]
    for W, b in theta[:-1]:
        inputs.append(np.tanh(inputs[-1] @ W + b))
    z = inputs[-1] @ theta[-1][0] + theta[-1][1]
    p = np.exp(z - z.max(1, keepdims=True))
    p /= p.sum(1, keepdims=True)
    loss = -float(np.log(p[np.arange(len(y)), y]).sum())
    p[np.arange(len(y)), y] -= 1
    dz, grads = p / len(y), Weights()
    for (W, _), a in zip(reversed(theta), reversed(inputs), strict=True):
        grads.insert(0, (a.T @ dz, dz.sum(0)))
        dz = dz @ W.T * (1 - a * a)
    return loss, grads


def late_updates(folder: Path, late: list[int], drained_every: int) -> tuple[Array, list[float]]:
    """Run momentum SGD with per-layer staleness `late`. Return the weights and per-epoch losses.

    w_(i+1) = w_i - lr v_i, where v_i = momentum v_(i-1) + gradient at w_(i-late). Staleness never reaches back past a
    pipeline drain, which happens after selected updates and after each epoch.
    """
    of_workers = zip(*minibatches(ROWS, folder), strict=True)
    batches = [tuple(map(np.concatenate, zip(*parts, strict=True))) for parts in of_workers]
    flat = nn.Model(NET, nn.SoftmaxCrossEntropy(), UNITS[:1]).init(np.random.default_rng((3, 0)), np.dtype("float64"))
    theta = Weights()
    for d, k in pairwise(UNITS):
        W, b, flat = np.split(flat, [d * k, d * k + k])
        theta.append((W.reshape(d, k), b))
    versions, velocity, losses = [theta], [(0.0, 0.0)] * len(theta), [0.0] * EPOCHS
    drained = 0
    for i, (x, y, _) in enumerate(batches):
        if i % STEPS == 0 or i % drained_every == 0:
            drained = i
        loss, grads = gradient([versions[max(drained, i - n)][layer] for layer, n in enumerate(late)], x, y)
        losses[i // STEPS] += loss / len(ROWS)
        velocity = [(MOMENTUM * u + g, MOMENTUM * v + h) for (u, v), (g, h) in zip(velocity, grads, strict=True)]
        versions.append([(W - LR * u, b - LR * v) for (W, b), (u, v) in zip(versions[-1], velocity, strict=True)])
    return np.concatenate([a.ravel() for pair in versions[-1] for a in pair]), losses


def trained(strategy: ModelParallel | TreeAggregate, workers: int, **settings: Any) -> TrainedModel:
    return train(ROWS, strategy, workers, **{"net": NET, "optimizer": SGD(LR, MOMENTUM)} | settings)


@pytest.mark.usefixtures("one_core")
@pytest.mark.parametrize(
    ("stages", "microbatches", "replicas", "every"),
    [(2, 1, 1, None), (2, 1, 2, 3), (3, 2, 2, None), (3, 5, 1, 3), (4, 1, 1, None), (4, 2, 2, None), (4, 1, 2, 3)],
)
def test_each_stage_uses_the_expected_stale_weights(
    stages: int, microbatches: int, replicas: int, every: int | None, tmp_path: Path
) -> None:
    """Stage s has staleness S - 1 - s without microbatching, and at most 1 with S - 1 or more microbatches."""
    strategy = ModelParallel(stages, 1, microbatches, cuts=CUTS[stages], asynchronous=True)
    plan = CheckpointPlan(str(tmp_path / "checkpoints"), every_steps=every)
    model = train(
        ROWS, strategy, replicas, net=NET, optimizer=SGD(LR, MOMENTUM), checkpoints=None if every is None else plan
    )
    late = [-(-(stages - 1 - stage) // microbatches) for stage in STAGES[stages]]
    params, losses = late_updates(tmp_path, late, every or STEPS)
    np.testing.assert_allclose(model.params, params, rtol=0, atol=1e-12)
    np.testing.assert_allclose(model.history["loss"], losses, rtol=1e-11)


def test_one_stage_equals_synchronous_training() -> None:
    alone = trained(TreeAggregate(), 1)
    for strategy in (ModelParallel(1, asynchronous=True), ModelParallel(1, 2, asynchronous=True)):
        np.testing.assert_allclose(trained(strategy, 2).params, alone.params, rtol=0, atol=1e-12)


@pytest.mark.parametrize("stages", [2, 4])
@pytest.mark.parametrize("microbatches", [1, 2, 4])
def test_the_pipeline_is_filled_once_an_epoch(stages: int, microbatches: int) -> None:
    """An epoch runs as one continuous 1F1B schedule, as in PipeDream."""
    made: dict[int, list[str]] = defaultdict(list)

    def noting(stage: int, kind: str) -> Does:
        def note(ctx: nn.Ctx) -> None:
            if ctx.train:
                made[stage].append(kind)

        return Does(**{f"{kind}_does": note})

    layers = [layer for s in range(stages) for layer in (nn.Dense(5), noting(s, "forward"), noting(s, "backward"))]
    cuts = tuple(f"dense_{3 * s}" for s in range(1, stages))
    strategy = ModelParallel(stages, 1, microbatches, cuts=cuts, asynchronous=True)
    net = nn.Sequential([*layers, nn.Dense(3)])
    train(ROWS.slice(0, 6 * BATCH), strategy, 1, net=net, training={"epochs": 1})
    count = 6 * microbatches
    for stage in range(stages):
        first = stages - 1 - stage
        assert made[stage] == ["forward"] * first + ["forward", "backward"] * (count - first) + ["backward"] * first
    assert bubble_fraction(stages, count) < bubble_fraction(stages, microbatches) / 2


@pytest.mark.parametrize("microbatches", [1, 4])
def test_all_stages_stop_after_the_same_step(microbatches: int) -> None:
    strategy = Watched(3, 1, microbatches, asynchronous=True, peers=([],))
    net = nn.Sequential((nn.Dense(5), Does(lambda ctx: time.sleep(0.001)), nn.Dense(4), nn.Dense(3)))
    training = {"epochs": 1, "batch_size": 4}
    model = train(blobs(12000), strategy, 2, net=net, callbacks=[Interrupted(5)], training=training)
    assert "interrupted" in str(model.stop_reason)
    assert len({peer.run.step for peer in strategy.peers[0]}) == 1
    assert 5 <= strategy.peers[0][0].run.step < 3000


@pytest.mark.usefixtures("one_core")
@pytest.mark.parametrize("every_steps", [1, 2, 5])
def test_resume_is_bitwise_identical(every_steps: int, tmp_path: Path) -> None:
    """A checkpoint drains the pipeline, so both runs must checkpoint after the same updates."""
    strategy = ModelParallel(3, 1, 1, asynchronous=True)
    whole, parts = (CheckpointPlan(str(tmp_path / name), every_steps=every_steps) for name in ("whole", "parts"))
    given: dict[str, Any] = {"optimizer": Adam(0.01), "training": {"epochs": 4}}
    expected = trained(strategy, 1, checkpoints=whole, **given)
    stopped = trained(strategy, 1, checkpoints=parts, callbacks=[Interrupted(9)], **given)
    assert len(stopped.history) < 4
    resumed = trained(strategy, 1, checkpoints=parts, **given)
    assert resumed.params.tobytes() == expected.params.tobytes()


def test_transient_failure_is_retried(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    count = [0]

    def fall(ctx: nn.Ctx) -> None:
        if ctx.train:
            count[0] += 1
            if count[0] == 12:
                raise OSError("disk")

    net = nn.Sequential((nn.Dense(8), nn.Dropout(0.2), nn.Dense(7), Does(fall), nn.Dense(3)))
    strategy = ModelParallel(3, 1, 1, asynchronous=True)
    model = trained(strategy, 1, net=net, checkpoints=CheckpointPlan(str(tmp_path)))
    assert "failed: OSError: disk; resuming from epoch 1, step" in caplog.text
    assert model.params.tobytes() == trained(strategy, 1, net=net).params.tobytes()


def test_recomputation_uses_the_stashed_weights() -> None:
    strategy = ModelParallel(4, 1, 1, recompute=True, cuts=CUTS[4], asynchronous=True)
    plain = ModelParallel(4, 1, 1, cuts=CUTS[4], asynchronous=True)
    assert trained(strategy, 1).params.tobytes() == trained(plain, 1).params.tobytes()


def test_memory_estimate_includes_stashed_weights() -> None:
    """Stage 0 of 4 holds weights, gradient, velocity, 3 stashed versions and 4 minibatches of activations."""
    net = nn.Sequential((nn.Dense(1000), nn.Dense(1), nn.Dense(1), nn.Dense(3)))
    needed = 8 * ((3 + 3) * 7 * 1000 + 4 * BATCH * 1000)
    strategy = ModelParallel(
        4, 1, 1, cuts=("dense_1", "dense_2", "dense_3"), memory_gb=1.001e-9 * needed, asynchronous=True
    )
    assert len(trained(strategy, 1, net=net).history) == EPOCHS
    with pytest.raises(ConfigError, match="a worker would need"):
        trained(replace(strategy, memory_gb=0.999e-9 * needed), 1, net=net)


def test_incompatible_options_are_rejected() -> None:
    with pytest.raises(ValueError, match=r"cannot combine asynchronous with chunks > 1"):
        ModelParallel(2, chunks=2, asynchronous=True)
    with pytest.raises(ValueError, match=r"asynchronous with schedule=.gpipe"):
        ModelParallel(2, schedule="gpipe", asynchronous=True)
    with pytest.raises(ConfigError, match=r"asynchronous with gradient clipping by norm"):
        trained(ModelParallel(2, asynchronous=True), 1, training={"clip": Clip(norm=1.0)})
    with pytest.raises(ConfigError, match=r'asynchronous with on_nonfinite="skip"'):
        trained(ModelParallel(2, asynchronous=True), 1, training={"on_nonfinite": "skip"})
    assert trained(ModelParallel(2, asynchronous=True), 1, training={"clip": Clip(value=0.01)}).params.size
