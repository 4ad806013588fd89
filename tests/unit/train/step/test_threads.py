"""Splitting a minibatch across threads gives the single-threaded result."""

from __future__ import annotations

import os
import subprocess
import sys
import warnings
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from threading import BrokenBarrierError
from typing import Any

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.nn import CommunicationHooks, Ctx, Model
from sparkdl.ops.matmul import can_share_products
from sparkdl.train.step import threads as threads_module
from sparkdl.train.step.threads import MinibatchThreadPool, get_worker_core_count
from tests.support.case_groups import within

RNG = np.random.default_rng(5)


@pytest.fixture(autouse=True)
def force_splitting(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the work thresholds, so that small test networks are split too."""
    if "default_thresholds" not in request.fixturenames:
        monkeypatch.setattr(threads_module, "LEAST_WORK", 0)
        monkeypatch.setattr(threads_module, "LEAST_REUSE", 0)


@pytest.fixture
def default_thresholds() -> None:
    """Keep the default work thresholds."""


def images(filters: int = 4) -> nn.Layer:
    block = nn.Sequential([nn.Conv2D(filters, 3, bias=False), nn.BatchNorm()])
    stem = [nn.Conv2D(filters, 3), nn.BatchNorm(), nn.ReLU()]
    return nn.Sequential([*stem, nn.Residual(block), nn.ReLU(), nn.GlobalAvgPool(), nn.Dense(3)])


NETS = {
    "dense": (nn.Sequential([nn.Dense(7), nn.Tanh(), nn.Dense(3)]), (5,)),
    "images": (images(), (6, 5, 2)),
    "sequence": (nn.Sequential([nn.LSTM(4), nn.Dense(3)]), (6, 3)),
    "checkpointed": (nn.Sequential([nn.Checkpointed(images()), nn.Dense(3)]), (6, 5, 2)),
}


@pytest.fixture(params=[2, 3])
def threads(request: pytest.FixtureRequest) -> Iterator[MinibatchThreadPool]:
    """Provide a thread pool of the requested size."""
    made = MinibatchThreadPool(request.param)
    yield made
    made.close()


@dataclass(frozen=True)
class Batch:
    model: Model
    params: Array
    x: Array
    y: Array
    w: Array

    @classmethod
    def of(cls, net: nn.Layer, in_shape: tuple[int, ...], rows: int = 29) -> Batch:
        model = Model(net, nn.SoftmaxCrossEntropy(), in_shape)
        x = RNG.standard_normal((rows, *in_shape))
        return cls(model, model.init(RNG, np.float64), x, RNG.integers(3, size=rows), RNG.random(rows))

    def run(
        self, threads: MinibatchThreadPool, ctx: Ctx, first: bool = True, start: float = 0.0
    ) -> tuple[Array, Any, Array]:
        grad = np.full(self.model.layout.size, start)
        sums, z = threads.accumulate_gradients(self.model, self.params, grad, self.x, self.y, self.w, ctx, first=first)
        return grad, sums, z


@pytest.mark.parametrize("kind", NETS)
@within("first", [True, False])
def test_gradients_match_single_thread(kind: str, first: bool, threads: MinibatchThreadPool) -> None:
    batch = Batch.of(*NETS[kind])
    results = [batch.run(t, Ctx(train=True), first, start=0.25) for t in (MinibatchThreadPool(1), threads)]
    (grad, sums, z), (shared, shared_sums, shared_z) = results
    np.testing.assert_allclose(shared_z, z, rtol=1e-9, atol=1e-10)
    np.testing.assert_allclose(shared, grad, rtol=1e-8, atol=1e-10)
    np.testing.assert_allclose(shared_sums, sums, rtol=1e-12)
    np.testing.assert_array_equal(batch.run(threads, Ctx(train=True), first, start=0.25)[0], shared)  # every time


def test_outputs_match_single_thread(threads: MinibatchThreadPool) -> None:
    batch = Batch.of(*NETS["images"])
    expected = batch.model.predict_raw(batch.params, batch.x)
    np.testing.assert_allclose(
        threads.compute_model_outputs(batch.model, batch.params, batch.x), expected, rtol=1e-12, atol=1e-14
    )
    assert threads.compute_model_outputs(batch.model, batch.params, batch.x[:3]).shape == (3, 3)


def test_tiny_batch_is_not_split(threads: MinibatchThreadPool) -> None:
    batch = Batch.of(*NETS["images"], rows=1)
    grad, sums, _ = batch.run(threads, Ctx(train=True))
    expected, expected_sums, _ = batch.run(MinibatchThreadPool(1), Ctx(train=True))
    np.testing.assert_array_equal(grad, expected)
    assert sums == expected_sums


@pytest.mark.usefixtures("default_thresholds")
@pytest.mark.parametrize("threads", [2], indirect=True)
def test_batch_is_split_only_with_enough_work(threads: MinibatchThreadPool) -> None:
    small, large = Batch.of(*NETS["images"]), Batch.of(images(64), (12, 12, 8), rows=64)
    wide = Batch.of(nn.Sequential([nn.Dense(2000), nn.Dense(2000), nn.Dense(3)]), (9,), rows=64)
    alone = [batch.run(MinibatchThreadPool(1), Ctx(train=True))[0] for batch in (small, wide, large)]
    shared = [batch.run(threads, Ctx(train=True))[0] for batch in (small, wide, large)]
    np.testing.assert_array_equal(shared[0], alone[0])
    if can_share_products():
        np.testing.assert_array_equal(shared[1], alone[1])
    else:  # the NumPy kernels cannot share a product, so the threads split the rows
        np.testing.assert_allclose(shared[1], alone[1], rtol=1e-8, atol=1e-10)
        assert (shared[1] != alone[1]).any()
    np.testing.assert_allclose(shared[2], alone[2], rtol=1e-8, atol=1e-10)
    assert (shared[2] != alone[2]).any()  # added in another order


@pytest.mark.usefixtures("default_thresholds")
@pytest.mark.parametrize("threads", [8], indirect=True)
@pytest.mark.parametrize(("rows", "parts"), [(8, [8]), (24, [8, 8, 8]), (64, [8] * 8)])
@pytest.mark.quick_sample
def test_a_batch_uses_as_many_threads_as_it_can_occupy(threads, rows, parts):
    seen = []

    class Spy(nn.Tanh):
        def forward(self, p, x, ctx):
            seen.append(len(x))
            return super().forward(p, x, ctx)

    batch = Batch.of(nn.Sequential([images(64), Spy()]), (12, 12, 8), rows=rows)
    shared = batch.run(threads, Ctx(train=True))[0]
    assert seen == parts
    np.testing.assert_allclose(shared, batch.run(MinibatchThreadPool(1), Ctx(train=True))[0], rtol=1e-8, atol=1e-10)


AROUND_VALIDATION = """
import numpy as np, pyarrow, sparkdl
from threadpoolctl import threadpool_info
from sparkdl import nn
from sparkdl.train.step.threads import MinibatchThreadPool
before = threadpool_info()
rng, pool = np.random.default_rng(0), MinibatchThreadPool(2)
model = nn.Model(nn.Sequential([nn.Dense(600), nn.Dense(300)]), nn.SoftmaxCrossEntropy(), (700,))
params, x = model.init(rng), rng.standard_normal((2000, 700), np.float32)
grads = np.zeros((2, params.size), np.float32)
for grad in grads:
    pool.accumulate_gradients(model, params, grad, x[:20], np.arange(20), None, nn.Ctx(train=True))
    pool.compute_model_outputs(model, params, x)
np.testing.assert_array_equal(*grads)
pool.close()
rows = pyarrow.table({"x": x[:50, 0], "y": np.arange(50) % 2})
sparkdl.fit(rows, "mlp", sparkdl.DataSpec(["x"], "y"), training={"epochs": 1}, workers=1)
assert all(library in threadpool_info() for library in before)
"""


@pytest.mark.long
def test_a_step_is_rounded_alike_before_and_after_a_split_validation():
    """A resumed fit has not validated yet. Afterwards, the user's BLAS has its threads again."""
    environment = {**os.environ, "OMP_NUM_THREADS": "2", "OPENBLAS_NUM_THREADS": "2"}
    subprocess.run([sys.executable, "-c", AROUND_VALIDATION], env=environment, check=True)


AROUND_SCORING = """
import multiprocessing, numpy as np, pyarrow, sparkdl
from threadpoolctl import threadpool_info
from sparkdl import nn
from sparkdl.train.step import gradient
before = threadpool_info()
rows = pyarrow.table({"x": np.linspace(0, 1, 3000), "y": np.linspace(0, 2, 3000)})
spec = sparkdl.DataSpec(["x"], "y", valid_fraction=0.9)
net = [nn.Dense(800), nn.Dense(800), nn.Dense(2)]
model = sparkdl.fit(rows, net, spec, loss=nn.Quantile((0.1, 0.9)), training={"epochs": 1}, workers=1)
assert not gradient._open
model.predict(rows)
assert all(library in threadpool_info() for library in before)
child = multiprocessing.get_context("fork").Process(target=model.predict, args=(rows,), daemon=True)
child.start()
child.join(60)
assert child.exitcode == 0
"""


@pytest.mark.long
def test_calibration_and_scoring_release_the_blas_and_a_forked_process_can_score():
    environment = {**os.environ, "OMP_NUM_THREADS": "2", "OPENBLAS_NUM_THREADS": "2"}
    subprocess.run([sys.executable, "-c", AROUND_SCORING], env=environment, check=True)


@pytest.mark.parametrize(("shares", "rows", "limits"), [(True, 8, True), (False, 8, False), (False, 16, True)])
def test_the_blas_keeps_its_threads_if_the_pool_cannot_share_a_step(shares, rows, limits, monkeypatch):
    monkeypatch.setattr(threads_module, "can_share_products", lambda: shares)
    with closing(MinibatchThreadPool(2)) as pool:
        pool.limit_blas(Model(nn.Dense(3), nn.SoftmaxCrossEntropy(), (4,)), rows)
        assert (pool._release_blas is not None) == limits


@pytest.mark.parametrize("kind", ["images", "sequence"])
def test_a_layer_is_reported_once_when_its_gradients_are_complete(kind: str, threads: MinibatchThreadPool) -> None:
    batch = Batch.of(*NETS[kind])
    events: dict[int, list[tuple[str, Array]]] = {}

    def listener(grad: Array, key: int) -> Any:
        def ready(path: str) -> None:
            events.setdefault(key, []).append((path, grad.copy()))

        return ready

    layout = batch.model.layout
    for key, t in enumerate((MinibatchThreadPool(1), threads)):
        grad = np.zeros(layout.size)
        ctx = Ctx(train=True, exchange=CommunicationHooks(ready=listener(grad, key)))
        t.accumulate_gradients(batch.model, batch.params, grad, batch.x, batch.y, batch.w, ctx, first=True)
        events[key].append(("", grad))  # in the end everything is there
    assert [path for path, _ in events[0]] == [path for path, _ in events[1]]
    for (path, grad), (_, shared) in zip(events[0], events[1], strict=True):
        for s in layout.segments if not path else layout.trainable_segments:
            if not path or s.name.startswith(f"{path}/"):
                np.testing.assert_allclose(shared[s.start : s.stop], grad[s.start : s.stop], rtol=1e-8, atol=1e-10)


def test_allreduce_is_called_once_per_sum(threads: MinibatchThreadPool) -> None:
    """With another worker that holds the same rows, sums double and means stay."""
    batch = Batch.of(*NETS["images"])
    calls = []

    def doubled(sums: Array) -> None:
        calls.append(len(sums))
        sums *= 2

    alone = batch.run(threads, Ctx(train=True))
    grad, _, z = batch.run(threads, Ctx(train=True, exchange=CommunicationHooks(allreduce=doubled)))
    np.testing.assert_allclose(z, alone[2], rtol=1e-9, atol=1e-10)
    n = batch.model.layout.num_trainable
    np.testing.assert_allclose(grad[:n], alone[0][:n], rtol=1e-8, atol=1e-10)
    assert calls == [9, 9, 8, 8]  # moments and a count forward, two sums back, for each of two normalisations


@dataclass(frozen=True)
class FailsOnLargeInput(nn.Layer):
    """Identity layer that raises in the forward pass if x > 8, and in the backward pass if x < -8."""

    def out_shape(self, in_shape: tuple[int, ...]) -> tuple[int, ...]:
        return in_shape

    def forward(self, p: Any, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        if (x > 8).any():
            raise ValueError("forward")
        return x, x

    def backward(self, p: Any, cache: Array, dy: Array, g: Any, ctx: Ctx) -> Array:
        if (cache < -8).any():
            raise ValueError("backward")
        return dy


@pytest.mark.parametrize(("value", "where"), [(9.0, "forward"), (-9.0, "backward")])
@pytest.mark.parametrize("row", [0, 28])
def test_error_in_one_thread_stops_all(row: int, value: float, where: str, threads: MinibatchThreadPool) -> None:
    after = [nn.Dense(4), nn.BatchNorm(), nn.Dense(3)]
    batch = Batch.of(nn.Sequential([nn.Dense(5), FailsOnLargeInput(), *after]), (5,))
    batch.model.layout.view_by_name(batch.params)["dense_0/W"][...] = np.eye(5)
    batch.x[...] = np.clip(batch.x, -5, 5)
    batch.x[row, 2] = value
    for _ in range(2):
        with pytest.raises(ValueError, match=where):
            batch.run(threads, Ctx(train=True))
    batch.x[row, 2] = 0.0
    expected = batch.run(MinibatchThreadPool(1), Ctx(train=True))[0]
    np.testing.assert_allclose(batch.run(threads, Ctx(train=True))[0], expected, rtol=1e-8, atol=1e-10)


def test_interrupt_during_startup_does_not_deadlock(monkeypatch: pytest.MonkeyPatch) -> None:
    batch, three = Batch.of(*NETS["images"]), MinibatchThreadPool(3)
    assert three._pool is not None
    submit, begun = three._pool.submit, []

    def interrupted(*args: Any) -> Any:
        if begun:
            raise KeyboardInterrupt
        begun.append(submit(*args))
        return begun[0]

    monkeypatch.setattr(three._pool, "submit", interrupted)
    with pytest.raises(KeyboardInterrupt):
        batch.run(three, Ctx(train=True))
    assert isinstance(begun[0].exception(timeout=10), BrokenBarrierError)
    three.close()


def test_errstate_is_inherited_by_threads(threads: MinibatchThreadPool) -> None:
    batch = Batch.of(*NETS["dense"])
    batch.x[:] = np.inf  # inf - inf in every thread
    with warnings.catch_warnings(), np.errstate(all="ignore"):
        warnings.simplefilter("error")
        assert np.isnan(batch.run(threads, Ctx(train=True))[1].loss)


def test_dropout_masks_are_reproducible_and_differ_by_thread(threads: MinibatchThreadPool) -> None:
    batch = Batch.of(nn.Sequential([nn.Dropout(0.5), nn.Dense(3)]), (50,))
    batch.x[:] = 1
    runs = [batch.run(threads, Ctx(train=True, rng=np.random.default_rng(seed)))[2] for seed in (1, 1, 2)]
    np.testing.assert_array_equal(runs[0], runs[1])
    assert not np.array_equal(runs[0], runs[2])
    assert len(np.unique(runs[0][:, 0])) == len(batch.x)  # no two rows lose the same inputs


@pytest.mark.parametrize(("text", "count"), [(None, 1), ("1", 1), ("3", 3), ("", 1), ("0", 1), ("4,2", 4), ("many", 1)])
def test_core_count_follows_omp_num_threads(text: str | None, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if text is None:
        monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    else:
        monkeypatch.setenv("OMP_NUM_THREADS", text)
    assert get_worker_core_count() == count
