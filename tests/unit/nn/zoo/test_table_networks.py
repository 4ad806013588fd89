"""Tabular zoo models: feature interactions, list padding and input validation."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import pytest

from sparkdl import optim
from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array
from sparkdl.nn import Ctx, Input, Layer, Model, SoftmaxCrossEntropy
from sparkdl.nn.zoo import (
    dcn_v2,
    deepfm,
    dlrm,
    ft_transformer,
    list_gru,
    list_lstm,
    list_transformer,
    lstm_classifier,
    wide_deep,
)

Task = Callable[[np.random.Generator], tuple[Array, Array]]
ROWS, ITEMS = 128, 5
TABLE = Inputs([Input("size", (1,)), Input("shape", (1,), size=6), Input("colour", (1,), size=6)])


def pairs(rng: np.random.Generator) -> tuple[Array, Array]:
    """Generate rows whose label depends only on the interaction of shape and color."""
    shape, colour = rng.integers(0, 6, (2, ROWS))
    return np.column_stack([rng.standard_normal(ROWS), shape, colour]), (shape + colour) % 2


def lists(length: int) -> Inputs:
    """Describe inputs with a price, a basket of items and a daily series."""
    return Inputs([Input("price", (1,)), Input("basket", (length,), size=ITEMS), Input("days", (length, 2))])


def baskets(rng: np.random.Generator, length: int = 6) -> tuple[Array, Array]:
    """Whether the first item of a basket is 3 or 4; baskets end early, and days begin late."""
    basket = rng.integers(1, ITEMS, (ROWS, length)) * (np.arange(length) < rng.integers(1, length + 1, (ROWS, 1)))
    there = np.arange(length) >= rng.integers(0, length + 1, (ROWS, 1))
    days = np.stack([rng.standard_normal(there.shape) * there, there], axis=2).reshape(ROWS, -1)
    return np.concatenate([rng.standard_normal((ROWS, 1)), basket, days], axis=1), (basket[:, 0] > 2).astype(np.int64)


def accuracy_after(net: Layer, in_shape: Inputs, task: Task, steps: int) -> float:
    """Train for at most `steps` steps, until all held-out rows are right. Return the accuracy on them."""
    rng = np.random.default_rng(0)
    model, rule = Model(net, SoftmaxCrossEntropy(), in_shape), optim.Adam()
    vec = model.init(rng)
    state = rule.init(vec)
    held_x, held_y = task(np.random.default_rng(1))

    def measure_accuracy() -> float:
        return float((model.predict(vec, held_x).argmax(axis=1) == held_y).mean())

    for step in range(1, steps + 1):
        x, y = task(rng)
        grad = np.zeros_like(vec)
        sums, _ = model.accumulate_gradients(vec, grad, x, y, None, Ctx(train=True, rng=rng))
        rule.step(vec, grad / np.float32(sums.weight), state, 0.01, model.layout.segments)
        if step % 10 == 0 and measure_accuracy() == 1:
            break
    return measure_accuracy()


PAIRED = {
    "wide_deep": partial(wide_deep, hidden=(32,)),
    "deepfm": partial(deepfm, hidden=()),  # the factorization machine alone learns pairs
    "dcn_v2": partial(dcn_v2, crosses=1, hidden=()),  # so does one cross layer
    "dcn_v2-rank": partial(dcn_v2, rank=8, hidden=(16,), dropout=0.1),
    "dlrm": partial(dlrm, bottom=(), top=(32,)),
    "ft_transformer": partial(ft_transformer, dim=16, heads=2, blocks=1, dropout=0.0),
}
STEPWISE = {
    "gru": partial(list_gru, units=16, hidden=()),
    "lstm": partial(list_lstm, units=16, hidden=()),
    "transformer": partial(list_transformer, width=16, heads=2, blocks=1, hidden=(16,)),
}


@pytest.mark.parametrize("build", PAIRED.values(), ids=PAIRED)
@pytest.mark.quick_sample
def test_networks_learn_feature_interactions(build: Callable[..., Layer]) -> None:
    assert accuracy_after(build(TABLE, 2), TABLE, pairs, 150) > 0.95


@pytest.mark.parametrize("build", STEPWISE.values(), ids=STEPWISE)
@pytest.mark.quick_sample
def test_lists_are_read_in_their_order(build: Callable[..., Layer]) -> None:
    assert accuracy_after(build(lists(6), 2), lists(6), baskets, 80) > 0.9


@pytest.mark.parametrize("build", STEPWISE.values(), ids=STEPWISE)
def test_extra_list_padding_does_not_change_output(build: Callable[..., Layer]) -> None:
    x, _ = baskets(np.random.default_rng(1))
    basket, days = x[:, 1:7], x[:, 7:]
    wide = np.concatenate([x[:, :1], basket, np.zeros((ROWS, 3)), days, np.zeros((ROWS, 6))], axis=1)
    short, long = (Model(build(lists(n), 2), SoftmaxCrossEntropy(), lists(n)) for n in (6, 9))
    vec = short.init(np.random.default_rng(2))
    np.testing.assert_allclose(short.predict(vec, x), long.predict(vec, wide), rtol=1e-4, atol=1e-6)


def test_plain_numbers_are_columns_too() -> None:
    for build in (wide_deep, deepfm, dcn_v2, ft_transformer):
        assert build((4,), 3).out_shape((4,)) == (3,)


@pytest.mark.parametrize(
    ("build", "in_shape", "remedy"),
    [
        (wide_deep, (28, 28, 1), "needs tabular columns"),
        (dlrm, (4,), "Use dcn_v2"),
        (list_gru, TABLE, lstm_classifier.__name__),
        (list_lstm, (4,), "data.columns"),
    ],
)
def test_unsupported_inputs_are_rejected(build: Callable[..., Layer], in_shape: Inputs, remedy: str) -> None:
    with pytest.raises(ValueError, match=remedy):
        build(in_shape, 2)
