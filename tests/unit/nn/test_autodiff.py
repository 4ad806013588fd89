"""Automatic differentiation of custom layers and losses, against finite differences and hand-written gradients."""

from __future__ import annotations

import gc
import inspect
import operator
import weakref
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.nn.autodiff.elementwise import BINARY_SLOPES, UNARY_SLOPES
from sparkdl.nn.codec import decode_loss, encode
from tests.support.case_groups import within


@dataclass(frozen=True)
class Formula(nn.Layer):
    function: Callable

    def declare_params(self, in_shape):
        return {"W": nn.ParamSpec((4, 4), nn.RandomNormal(1.0))}

    def forward(self, p, x, ctx):
        return self.function(x, p["W"])


def assign_parts(x, W):
    y = np.zeros_like(x)
    y[:, 0] = x[:, 1] @ W
    y[:, 1:, :2] += W[0, :2]
    y[x > 1] = 0
    return y


def accumulate(x, W):
    h = 0
    for step in x.swapaxes(0, 1):
        h += np.tanh(step @ W)
    return h


FORMULAS = [  # x (N, 3, 4), W (4, 4)
    lambda x, W: (1 - x) * W[0] / (2 + abs(W[1])) - 3 * -x + 2**x + x**3 + x**0 + x % 0.7 + x // 0.7,
    lambda x, W: np.where(x > 0, x, W[0]) + np.clip(x, -0.5, W[1] ** 2) + x.clip(max=0.2) + np.nan_to_num(x),
    lambda x, W: x * np.sign(x) + np.floor(x) + x * (x > 0).astype(x.dtype) + x.astype(int),
    lambda x, W: x.sum(1) + x.mean(axis=-2) * W.sum() + np.add.reduce(W) + x.max(1) + np.min(x, axis=1),
    lambda x, W: x.var(axis=(1, 2), keepdims=True) + np.std(x, -1, ddof=1, keepdims=True) + np.trace(W),
    lambda x, W: x.prod(1) + np.cumsum(x, 1)[:, -1] + np.cumprod(x, axis=2)[:, 0] + np.average(x, 1, 1 + W[0, :3] ** 2),
    lambda x, W: sum(np.linalg.norm(x, order, axis=1) for order in (None, 1, 3, np.inf)) * np.linalg.norm(W),
    lambda x, W: x @ W + (x @ x.swapaxes(1, 2)) @ x + (x @ W[0])[..., None] + (W[0, :3] @ x)[:, None] + np.dot(x, W),
    lambda x, W: np.tensordot(x, W[:3], 2)[:, None] * np.outer(W[0], W[1]).ravel(),
    lambda x, W: np.einsum("ntd,de->nte", x, W) + np.einsum("...d,ed", x, W) + np.einsum("ntd,dd->ntd", x, W),
    lambda x, W: np.einsum("ntd,ntd,ef->nt", x, x[:, :1], W) + np.einsum("ntd,ntd->nt", x[:, :1], x),
    lambda x, W: np.concatenate([x, x * W[0], np.ones((len(x), 3, 1))], axis=-1),
    lambda x, W: np.stack(np.split(x, 2, axis=2), 1) * np.array_split(W, [1, 3], 1)[1][0],
    lambda x, W: np.concatenate(np.split(x * W[0], [3, 1], 2), 2),
    lambda x, W: (lambda a, b: (a + b) * W[0] + np.sin(a) * b + (a + a))(np.tanh(x), x @ W),
    lambda x, W: np.roll(x, (1, -3), (1, 2)) * np.roll(W, 3)[0],
    lambda x, W: np.hstack([x[:, 0], np.column_stack([x[:, 1, 0], x[:, 2]])]) * np.vstack([W[0], W]).sum(),
    lambda x, W: np.moveaxis(x, 1, -1) * x.transpose(0, 2, 1) + np.expand_dims(W.T[0], 1).reshape(1, -1, 1).squeeze(0),
    lambda x, W: x[:, [0, 0, 2]] * W[np.array([1, 1, -1])] + x[..., ::-1] + W[x.argmax(-1), 0][..., None],
    lambda x, W: np.roll(x, 1, 2) + np.flip(x, 1) * np.sort(x) + np.take(x, [3, 3, 0, 1], axis=2),
    lambda x, W: np.tile(x, 2) * x.repeat(2, axis=2) + np.broadcast_to(W[0, :1], (8,)),
    lambda x, W: np.pad(x, ((0, 0), (1, 0), (0, 2))) * np.pad(x, ((0, 0), (0, 1), (1, 1)), "reflect"),
    lambda x, W: np.diff(x @ (np.tril(W) + np.triu(W, 2) + np.diag(np.diag(W))), 2),
    lambda x, W: np.lib.stride_tricks.sliding_window_view(x, 2, axis=2) @ W[:2, 0],
    lambda x, W: np.ones((len(x), 2)),
    assign_parts,
    accumulate,
]


@pytest.mark.parametrize("function", FORMULAS, ids=lambda f: f"line-{inspect.getsourcelines(f)[1]}")
def test_formulas_have_correct_gradients(function):
    nn.check_layer(Formula(function), (3, 4))


def test_ufuncs_have_correct_gradients():
    for ufunc in UNARY_SLOPES:
        shift = 1.5 if ufunc is np.arccosh else 0.5
        nn.check_layer(Formula(lambda x, W, f=ufunc, shift=shift: f(shift + 0.3 * np.sin(x * W[0]))), (3, 4))
    for ufunc in BINARY_SLOPES:
        nn.check_layer(Formula(lambda x, W, f=ufunc: f(2 + np.sin(x), 2 + np.cos(W[0]))), (3, 4))


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda x, W: np.array([x, x]), "np.stack"),
        (lambda x, W: x * float(W[0, 0]), "stop_gradient"),
        (lambda x, W: x @ np.linalg.inv(W), "does not support inv"),
        (lambda x, W: np.add(np.zeros(x.shape), x, out=np.zeros(x.shape)), "a = a \\+ b"),
        (lambda x, W: (x + 1)[:, 0].__setitem__(0, 0), "view"),
        (lambda x, W: x.__setitem__(0, 0), "input"),
        (lambda x, W: operator.imul(W.T, 2), "must not modify its parameters"),
    ],
)
def test_a_gradient_is_never_lost_in_silence(function, message):
    with pytest.raises(TypeError, match=message):
        Formula(function).forward({"W": np.eye(4)}, np.ones((2, 3, 4)), nn.Ctx(train=True))


def test_a_modified_alias_is_found_by_the_check():
    def modify_alias(x, W):
        h = x @ W
        alias = h
        alias += 1
        return h

    with pytest.raises(ValueError, match="in place"):
        nn.check_layer(Formula(modify_alias), (3, 4))


@pytest.mark.parametrize("keep", [False, True])
def test_an_augmented_assignment_leaves_the_input_unchanged(keep):
    net = nn.Residual(Formula(lambda x, W: operator.iadd(x, W[0])))
    model = nn.Model(net, nn.MSE(), (4,))
    params = np.ones_like(model.init(np.random.default_rng(0)))
    z, _ = model.forward(params, np.ones((2, 4), np.float32), nn.Ctx(keep=keep))
    assert (z == 3).all()


BLOCK = nn.Sequential([nn.Dense(4), nn.BatchNorm(), nn.Dropout(0.5)])


@dataclass(frozen=True)
class Skip(nn.Layer):
    def declare_params(self, in_shape):
        return {f"body/{name}": spec for name, spec in BLOCK.declare_params(in_shape).items()}

    def forward(self, p, x, ctx):
        return nn.apply_layer(BLOCK, p["body"], x, ctx) + x, None


@pytest.mark.parametrize("frozen", [[], ["body/dense_0/W"], ["body/batch_norm_1"]])
def test_sublayers_give_the_gradients_and_buffers_of_a_container(frozen):
    x = np.random.default_rng(0).standard_normal((6, 4)).astype(np.float32)
    grads = []
    for net in (Skip(), nn.Residual(BLOCK)):
        model = nn.Model(net, nn.MSE(), (4,))
        params = model.init(np.random.default_rng(1))
        if frozen:
            model, params = nn.freeze(model, params, frozen)
        grads.append(np.full_like(params, np.nan))
        ctx = nn.Ctx(train=True, rng=np.random.default_rng(2))
        model.accumulate_gradients(params, grads[-1], x, x, None, ctx, first=True)
    np.testing.assert_allclose(grads[0], grads[1], rtol=1e-5, atol=1e-6, equal_nan=False)


def test_precision_and_buffers_are_kept_and_the_trace_is_freed():
    @dataclass(frozen=True)
    class Shift(nn.Layer):
        def declare_params(self, in_shape):
            return {"by": nn.ParamSpec(in_shape, nn.Constant(3.0), trainable=False)}

        def forward(self, p, x, ctx):
            return x * np.arange(2.0) + p["by"]

    model = nn.Model(Shift(), nn.MSE(), (2,))
    params = model.init(np.random.default_rng(0))
    z, cache = model.forward(params, np.ones((5, 2)), nn.Ctx(train=True))
    grad = np.zeros_like(params)
    dx = model.backward(params, cache, np.ones_like(z), grad, nn.Ctx(train=True))
    assert (z.dtype, dx.dtype, grad.tolist()) == (np.float32, np.float32, [15, 15])
    tape = weakref.ref(cache._tape)
    gc.disable()
    try:
        del cache
        assert tape() is None
    finally:
        gc.enable()


def test_a_sublayer_may_keep_its_input_gradient_and_write_to_its_output_gradient():
    zeros = np.zeros((2, 4))

    @dataclass(frozen=True)
    class Stop(nn.Layer):
        def forward(self, p, x, ctx):
            return x.copy(), None

        def backward(self, p, cache, dy, g, ctx):
            dy *= 0
            return zeros

    def add_branches(x, W):
        h = x @ W
        return 2 * h + nn.apply_layer(Stop(), {}, h, nn.Ctx())

    layer, p, g = Formula(add_branches), {"W": np.eye(4)}, {"W": np.zeros((4, 4))}
    dx = layer.backward(p, layer.forward(p, zeros + 1, nn.Ctx())[1], zeros + 1, g, nn.Ctx())
    assert (dx == 2).all()
    assert not zeros.any()


def test_a_subclass_may_add_a_backward_pass():
    @dataclass(frozen=True)
    class Square(nn.Layer):
        def forward(self, p, x, ctx):
            return x * x, x

    class ByHand(Square):
        def backward(self, p, cache, dy, g, ctx):
            return 2 * cache * dy

    nn.check_layer(Square(), (3,))
    nn.check_layer(ByHand(), (3,))


def test_an_overwritten_gradient_is_found():
    @dataclass(frozen=True)
    class Overwriting(nn.Layer):
        def declare_params(self, in_shape):
            return {"s": nn.ParamSpec(in_shape, nn.Ones())}

        def forward(self, p, x, ctx):
            return x * p["s"], x

        def backward(self, p, cache, dy, g, ctx):
            g["s"][...] = (dy * cache).sum(axis=0)
            return dy * p["s"]

    with pytest.raises(ValueError, match=r'g\["s"\] \+= value'):
        nn.check_layer(Overwriting(), (3,))


@within(
    "function",
    [
        lambda z, y: (z - y) ** 2,
        lambda z, y: (z[:, 0] - y) ** 2,
        lambda z, y: np.mean((z - y) ** 2),
        lambda z, y: np.mean((z.ravel() - y) ** 2),
    ],
)
@within("rows", [1, 2, 5])
def test_a_function_equals_the_built_in_loss_however_it_treats_the_last_axis(function, rows):
    z, y = np.random.default_rng(0).standard_normal((2, rows))
    for got, expected in zip(
        nn.FunctionLoss.from_function(function)(z[:, None], y, None), nn.MSE()(z[:, None], y, None), strict=True
    ):
        np.testing.assert_allclose(got, expected)
    nn.check_loss(function, (1,))


def test_a_number_must_be_the_mean_of_the_rows():
    z, y = np.random.default_rng(0).standard_normal((2, 5, 2))
    with pytest.raises(ValueError, match="must be the mean"):
        nn.FunctionLoss.from_function(lambda z, y: ((z - y) ** 2).sum())(z, y, None)
    with pytest.raises(ValueError, match="With sample weights"):
        nn.FunctionLoss.from_function(lambda z, y: ((z - y) ** 2).mean())(z, y, np.arange(5.0))


def test_a_loaded_function_loss_runs_no_code():
    loss = decode_loss(encode(nn.FunctionLoss.from_function(np.subtract)))
    assert np.isnan(loss(np.ones((2, 1)), np.ones(2), None)[0])


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda z, y, w: ((w * (z - y) ** 2).sum(), w.sum(), w * (z - y)), "Gradient check failed"),
        (lambda z, y, w: (((z - y) ** 2).mean(), w.sum(), 2 * (z - y) / z.size), "its parts"),
        (lambda z, y, w: (((z - y) ** 2).sum(), len(z), 2 * (z - y)), "sample weights of 2"),
        (lambda z, y, w: ((w * (z - y) ** 2).sum(), w.sum(), (z - y)[:, 0]), "shape"),
    ],
)
def test_check_loss_finds_faults(call, message):
    class Faulty(nn.Loss):
        def __call__(self, z, y, w):
            return call(z, y, np.ones((len(z), 1)) if w is None else w[:, None])

    with pytest.raises(ValueError, match=message):
        nn.check_loss(Faulty(), (2,))


def test_focal_loss_follows_its_formula():
    z = np.array([[2.0, 0.0, -1.0], [0.5, 0.5, 3.0], [80.0, 0.0, 0.0]])
    y = np.array([0, 1, 0])
    p = (np.exp(z) / np.exp(z).sum(axis=1, keepdims=True))[range(3), y]
    total, _, dz = nn.Focal(0.5)(z, y, None)
    assert total == pytest.approx(-(np.sqrt(1 - p) * np.log(p)).sum())
    assert np.isfinite(dz).all()
    weights = (1.0, 2.0, 3.0)
    expected = nn.SoftmaxCrossEntropy(class_weights=weights)(z, y, None)
    for got, wanted in zip(nn.Focal(0, weights)(z, y, None), expected, strict=True):
        np.testing.assert_allclose(got, wanted, atol=1e-12)
