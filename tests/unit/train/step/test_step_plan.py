"""A worker that replays its step plan gets the same bits as one that plans every step."""

from __future__ import annotations

import copy
import threading
import weakref
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl.backends.threads import LocalBackend
from sparkdl.nn import zoo
from sparkdl.nn.layout import FrozenParameters
from sparkdl.nn.step_plan import StepPlan
from sparkdl.train.step.threads import MinibatchThreadPool
from sparkdl.train.step.vector import StepVector
from tests.support.case_groups import within

COLUMNS = Inputs([Input("a", (2,), bins=4), Input("b", size=5), Input("c", (2,), size=5), Input("d", size=5)])


@dataclass(frozen=True)
class Gate(nn.Layer):
    def declare_params(self, in_shape):
        return {"w": nn.ParamSpec(in_shape, nn.Ones()), "unused": nn.ParamSpec((2,), nn.Ones())}

    def forward(self, p, x, ctx):
        return x * np.tanh(p["w"] * x)


def build_model(name):
    loss = nn.SoftmaxCrossEntropy()
    table = zoo.tabular(COLUMNS, 2, hidden=8)
    frozen = FrozenParameters({"table_embedding_0/b/E": np.ones((5, 16), np.float32)})
    return {
        "table": lambda: nn.Model(table, nn.MemberMean(loss), COLUMNS),
        "frozen": lambda: nn.Model(table, nn.MemberMean(loss), COLUMNS, frozen),
        "graph": lambda: nn.Model(zoo.deepfm(COLUMNS, 2, (8,)), loss, COLUMNS),
        "autodiff": lambda: nn.Model(nn.Sequential([nn.Dense(4), nn.BatchNorm(), Gate(), nn.Dense(2)]), loss, (6,)),
    }[name]()


@pytest.mark.parametrize("name", ["table", "frozen", "graph", "autodiff"])
def test_replayed_steps_equal_planned_ones(name):
    model = build_model(name)
    rng = np.random.default_rng(0)
    params = model.init(rng)
    pool = MinibatchThreadPool(1)
    replayed = np.full_like(params, np.nan)
    planned = replayed.copy()
    for step, (rows, first) in enumerate(
        [(5, True), (5, True), (3, False), (0, False), (1, True), (0, True), (4, False)]
    ):
        x = rng.integers(5, size=(rows, 6)).astype(float)
        y = rng.integers(2, size=rows)
        one, other = (nn.Ctx(train=True, rng=np.random.default_rng(step)) for _ in range(2))
        totals, _ = pool.accumulate_gradients(model, params, replayed, x, y, None, one, first=first)
        assert totals == model.accumulate_gradients(params.copy(), planned, x, y, None, other, first=first)[0]
        assert replayed.tobytes() == planned.tobytes()
        assert np.isfinite(replayed).all()
        params -= 0.01 * replayed
        if step == 3:  # a worker may also be handed other vectors
            params = params.copy()


def test_model_subclass_keeps_its_own_passes():
    class Doubling(nn.Model):
        def forward(self, params, x, ctx):
            return super().forward(params, 2 * x, ctx)

    model = Doubling(nn.Dense(1, bias=False), nn.MSE(), (1,))
    ones = np.ones((1, 1))
    _, z = MinibatchThreadPool(1).accumulate_gradients(model, np.ones(1), np.zeros(1), ones, ones, None, nn.Ctx())
    assert z.tolist() == [[2]]


def test_closed_pool_releases_the_parameters():
    model = build_model("autodiff")
    params = model.init(np.random.default_rng(0))
    pool = MinibatchThreadPool(1)
    pool.accumulate_gradients(model, params, np.zeros_like(params), np.ones((2, 6)), np.arange(2), None, nn.Ctx())
    reference = weakref.ref(params)
    del params
    pool.close()
    assert reference() is None


def test_copied_step_vector_has_views_of_its_own_values():
    vector = StepVector(np.zeros(7), 2, 3)
    vector.gradient_and_buffer_sums[:] = 1
    copied = copy.deepcopy(vector)
    copied.gradient_and_buffer_sums[:] = 2
    assert (vector.values[0], copied.values[0]) == (1, 2)


@pytest.mark.parametrize("threads", [1, 2])
def test_local_steps_share_threads_that_end_with_the_fit(threads):
    backend = LocalBackend(threads)
    shards = SimpleNamespace(handles=(0, 1))
    with backend.share("task"):
        steps = [backend.tree_aggregate(shards, lambda _: {threading.current_thread()}, set.union, 1) for _ in range(5)]
    used = set.union(*steps)
    assert len(used) <= threads
    assert not any(thread.is_alive() for thread in used - {threading.current_thread()})


@within("rate", [0.0, 0.4, 1.0])
@within("train", [False, True])
@within("activation", [nn.ReLU(), nn.GELU()])
def test_fused_activation_and_dropout_equal_separate_layers(activation, train, rate):
    results = []
    for middle in (activation, nn.Sequential([activation])):  # nesting prevents the fusion
        model = nn.Model(nn.Sequential([nn.Dense(37), middle, nn.Dropout(rate), nn.Dense(2)]), nn.MSE(), (3,))
        rng = np.random.default_rng(0)
        params = model.init(rng)
        grad = np.zeros_like(params)
        _, z = model.accumulate_gradients(params, grad, rng.random((9, 3)), np.ones((9, 2)), None, nn.Ctx(train, rng))
        results.append(np.append(z, grad))
    np.testing.assert_array_equal(*results)


class TanhDense(nn.Dense):
    """A subclass whose backward pass, unlike that of Dense, reads the layer's output."""

    def forward(self, p, x, ctx):
        y = np.tanh(super().forward(p, x, ctx)[0])
        return y, (x, y)

    def backward(self, p, cache, dy, g, ctx):
        x, y = cache
        return super().backward(p, x, dy * (1 - y * y), g, ctx)


@pytest.mark.parametrize("layers", [[TanhDense(3), nn.GELU()], [nn.Residual(TanhDense(3))]])
def test_output_of_a_subclass_is_not_overwritten(layers):
    model = nn.Model(nn.Sequential(layers), nn.MSE(), (3,))
    rng = np.random.default_rng(0)
    params, direction = rng.normal(size=(2, model.layout.size))
    batch = (rng.normal(size=(4, 3)), np.ones((4, 3)), None, nn.Ctx(train=True))
    grad = np.zeros_like(params)
    model.accumulate_gradients(params, grad, *batch)
    above, below = (model.accumulate_gradients(params + h * direction, grad.copy(), *batch)[0] for h in (1e-6, -1e-6))
    assert grad @ direction == pytest.approx((above.loss - below.loss) / 2e-6, rel=1e-5)


@dataclass(frozen=True)
class Rebuilt(nn.Layer):
    """Builds its sublayers anew for every pass."""

    chains: weakref.WeakSet

    def build(self):
        net = nn.Sequential([nn.Dense(2)])
        self.chains.add(net.fused_layers)
        return net

    def declare_params(self, in_shape):
        return self.build().declare_params(in_shape)

    def forward(self, p, x, ctx):
        return self.build().forward(p, x, ctx)

    def backward(self, p, cache, dy, g, ctx):
        return self.build().backward(p, cache, dy, g, ctx)


def test_plan_does_not_collect_temporary_layers():
    net = Rebuilt(weakref.WeakSet())
    model = nn.Model(net, nn.MSE(), (2,))
    params = model.init(np.random.default_rng(0))
    grad = np.zeros_like(params)
    pool = MinibatchThreadPool(1)
    for _ in range(5):
        pool.accumulate_gradients(model, params, grad, np.ones((1, 2)), np.ones((1, 2)), None, nn.Ctx(train=True))
    assert not net.chains


def test_table_embeddings_can_share_parameters_in_a_replayed_plan():
    columns = [Input("a", size=3), Input("b", size=3)]
    layer = nn.TableEmbedding(columns, 2)
    swapped = nn.TableEmbedding(columns[::-1], 2)
    model = nn.Model(layer, nn.MSE(), Inputs(columns))
    params = model.init(np.random.default_rng(0))
    grad = np.zeros_like(params)
    plan = StepPlan(model.layout, params, grad)
    assert plan.try_reuse(model.layout, params, grad)
    x = np.array([[1.0, 2.0]])
    y, _ = layer.forward(plan.p, x, nn.Ctx())
    np.testing.assert_array_equal(swapped.forward(plan.p, x[:, ::-1], nn.Ctx())[0], y[:, [2, 3, 0, 1]])


def test_table_rows_of_dtype_object_equal_float_rows():
    model = build_model("table")
    params = model.init(np.random.default_rng(0))
    x = np.arange(18.0).reshape(3, 6) % 4
    results = []
    for rows in (x.astype(object), x):
        grad = np.zeros_like(params)
        _, z = model.accumulate_gradients(params, grad, rows, np.array([0, 1, 0]), None, nn.Ctx())
        results.append(np.append(z, grad))
    np.testing.assert_allclose(*results, atol=1e-6)
