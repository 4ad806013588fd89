"""Passes flush subnormal numbers to zero, except in a user's formulas."""

import platform

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.compiled.subnormals import flush_subnormals, is_flushing
from sparkdl.distributed.reduce.overlap import ReductionThread

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="not applicable: only x86 flushes")

TINY = np.finfo(np.float32).tiny


def count_subnormal(x):
    return np.count_nonzero((x != 0) & (np.abs(x) < TINY))


class Shift(nn.Layer):
    def out_shape(self, in_shape):
        return in_shape

    def forward(self, p, x, ctx):
        return x + np.float32(1e-45), None

    def backward(self, p, cache, dy, g, ctx):
        return dy


@pytest.mark.parametrize("others", [[], [Shift()]], ids=["built-in", "custom"])
def test_vanishing_gradients_become_zero_without_being_subnormal(others):
    model = nn.Model(nn.Sequential([nn.GRU(8), *others]), nn.MSE(), (400, 2))
    params = model.init(np.random.default_rng(0))
    ctx = nn.Ctx(train=True)
    z, cache = model.forward(params, np.random.default_rng(0).standard_normal((4, 400, 2)), ctx)
    dx = model.backward(params, cache, np.ones_like(z), np.zeros_like(params), ctx)
    assert dx[:, -1].all()
    assert not dx[:, 0].any()
    assert count_subnormal(dx) == 0
    assert not is_flushing()


def test_only_a_users_formula_keeps_subnormal_numbers():
    def predict(*layers):
        model = nn.Model(nn.Sequential(layers), nn.MSE(), (1,))
        return model.predict_raw(np.zeros(0, np.float32), np.full((1, 1), 1e-30, np.float32)).item()

    shrink = nn.Affine(1e-10)
    assert predict(shrink) == 0
    assert predict(shrink, Shift()) > 0
    assert predict(shrink, nn.Log()) == pytest.approx(np.log(1e-40), rel=1e-3)


def test_the_thread_of_overlapped_reductions_does_not_inherit_the_mode():
    modes = []
    thread = ReductionThread(lambda vec: modes.append(is_flushing()), print)
    with flush_subnormals():
        thread.submit_reduction(np.zeros(1)).result()
    thread.close()
    assert modes == [False]


def test_the_callers_mode_returns_also_after_an_error():
    model = nn.Model(nn.Dense(1), nn.MSE(), (1,))
    params = model.init(np.random.default_rng(0))
    with pytest.raises(ValueError, match="convert"):
        model.predict_raw(params, np.array([["text"]]))
    assert not is_flushing()
    with flush_subnormals():
        model.predict_raw(params, np.ones((1, 1)))
        assert is_flushing()
    assert not is_flushing()
