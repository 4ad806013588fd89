"""Lazily zeroed gradient buffers give the same results as buffers that start at zero."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.nn import Ctx, Layout, ParamSpec
from sparkdl.nn.gradients import (
    Gradients,
    add_gradient,
    add_product_to_gradient,
    get_accumulator,
    zero_untouched_gradients,
)
from tests.catalogue import LAYERS, LayerCase
from tests.support.case_groups import within


@within("case", LAYERS)
def test_uninitialized_memory_does_not_affect_gradients(case: LayerCase) -> None:
    rng = np.random.default_rng(5)
    layout = Layout(case.layer.declare_params(case.in_shape))
    params = layout.init(rng, np.float64)
    params[layout.num_trainable :] = 0.5 + rng.random(layout.size - layout.num_trainable)
    x = case.make_x(rng, (4, *case.in_shape))
    dy = rng.standard_normal((4, *case.layer.out_shape(case.in_shape)))
    results = []
    for start in (0.0, np.nan):
        vec = np.full(layout.size, start)
        g = Gradients(layout.view_by_layer(vec)) if np.isnan(start) else layout.view_by_layer(vec)
        _, cache = case.layer.forward(layout.view_by_layer(params), x, Ctx(train=True, rng=np.random.default_rng(3)))
        case.layer.backward(layout.view_by_layer(params), cache, dy, g, Ctx(train=True))
        zero_untouched_gradients(g)
        results.append(vec)
    np.testing.assert_array_equal(*results)


def test_accumulator_overwrites_first_then_adds() -> None:
    rng = np.random.default_rng(6)
    a, b = rng.standard_normal((3, 5)), rng.standard_normal((5, 2))
    layout = Layout({name: ParamSpec((1, 3, 2), nn.Zeros()) for name in ("twice", "product", "first", "never")})
    vec = np.full(layout.size, np.nan)
    g = Gradients(layout.view_by_layer(vec))
    for _ in range(2):
        add_gradient(get_accumulator(g, "twice"), (a @ b)[None])
        add_product_to_gradient(get_accumulator(g, "product"), a, b)
    add_gradient(get_accumulator(g, "first"), (a @ b)[None])
    zero_untouched_gradients(g)
    got = layout.view_by_name(vec)
    np.testing.assert_allclose(got["twice"][0], 2 * a @ b)
    np.testing.assert_allclose(got["product"][0], 2 * a @ b)
    np.testing.assert_allclose(got["first"][0], a @ b)
    assert not got["never"].any()


@pytest.mark.parametrize("rows", [0, 3])
def test_first_batch_of_an_update_needs_no_zeros(rows: int) -> None:
    model = nn.Model(nn.Sequential([nn.Dense(4), nn.BatchNorm(), nn.Dense(2)]), nn.SoftmaxCrossEntropy(), (3,))
    params = model.init(np.random.default_rng(0), np.float64)
    x, y = np.random.default_rng(1).standard_normal((rows, 3)), np.arange(rows) % 2

    def gradient(start: float, first: bool) -> Array:
        grad = np.full(model.layout.size, start)
        model.accumulate_gradients(params, grad, x, y, None, Ctx(train=True), first=first)
        return grad

    np.testing.assert_array_equal(gradient(np.nan, True), gradient(0.0, False))
