"""Tabular layers, compared with their formulas."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl._base.inputs import Input, Inputs
from sparkdl.nn import Ctx, Layout, MemberMean, Members, SoftmaxCrossEntropy, TableEmbedding

RNG = np.random.default_rng(2)
PARTS = (Input("age", (2,), bins=3), Input("job", (1,), size=4), Input("basket", (3,), size=5), Input("hour", (2,)))


def test_columns_become_vectors() -> None:
    layer = TableEmbedding(PARTS, 2)
    layout = Layout(layer.declare_params(tuple(Inputs(PARTS))))
    vec = RNG.standard_normal(layout.size)
    views = layout.view_by_name(vec)
    w, v, l = (views[f"numbers/{name}"][0] for name in "wvl")  # noqa: E741  # as in the formula
    job, basket = views["job/E"], views["basket/E"]
    x = np.array([[1.25, 0.5, 3, 4, 2, 0, 0.1, 0.2], [-1, 0, 0, 0, 0, 0, 0.3, 0.4], [3, 2, 1, 1, 0, 1, 0, 0]])
    expected = [
        [*v + w[0] + 0.25 * w[1] + 0.5 * l, *job[3], *basket[4] + basket[2], 0.1, 0.2],
        [*v + w[3], *job[0], 0, 0, 0.3, 0.4],
        [*v + w[0] + w[1] + w[2] + 2 * l, *job[1], *2 * basket[1], 0, 0],
    ]
    y, _ = layer.forward(layout.view_by_layer(vec), x, Ctx())
    np.testing.assert_allclose(y, expected, rtol=1e-12)


@pytest.mark.parametrize("order", [(0, 1, 2), (0, 2, 1)], ids=["apart", "adjoining"])
def test_periodic_embeddings_and_their_gradients(order):
    columns = [
        (PARTS[0], [[1.25, 0.5], [-1, 0]]),
        (PARTS[1], [[3], [0]]),
        (Input("lat", (2,), bins=2), [[2, 1], [0, -2]]),
    ]
    parts, values = zip(*(columns[i] for i in order), strict=True)
    x = np.hstack(values)
    layer = TableEmbedding(parts, 2, frequency_scale=1.0)
    layout = Layout(layer.declare_params(tuple(Inputs(parts))))
    vec, direction = RNG.standard_normal((2, layout.size))
    f, p, a = (layout.view_by_name(vec)[f"numbers/{name}"][1] for name in "fpa")

    def forward(params, layer=layer):
        return layer.forward(layout.view_by_layer(params), x, Ctx())[0]

    waves = forward(vec) - forward(vec, TableEmbedding(parts, 2))
    np.testing.assert_allclose(waves.reshape(2, 3, 2)[:, order.index(2)], a * np.cos(2 * np.pi * f * [[1], [-2]] + p))
    assert not waves.reshape(2, 3, 2)[:, order.index(1)].any()
    dy = RNG.standard_normal(waves.shape)
    grad = np.zeros(layout.size)
    layer.backward(layout.view_by_layer(vec), x, dy, layout.view_by_layer(grad), Ctx())
    change = (forward(vec + 1e-6 * direction) - forward(vec - 1e-6 * direction)) / 2e-6
    assert grad @ direction == pytest.approx((dy * change).sum(), rel=1e-6)


def test_unseen_and_missing_embeddings_start_at_zero() -> None:
    layout = Layout(TableEmbedding(PARTS).declare_params(tuple(Inputs(PARTS))))
    table = layout.view_by_name(layout.init(RNG, np.float64))["job/E"]
    assert not table[:2].any()
    assert table[2:].all()


def test_index_beyond_float32_finds_its_row() -> None:
    parts, row = [Input("id", (1,), size=2**24 + 3, dim=1)], 2**24 + 1  # float32 would round it
    table = np.zeros((2**24 + 3, 1), np.float32)
    table[row] = 7
    y, _ = TableEmbedding(parts).forward({"id": {"E": table}}, np.array([[float(row)]]), Ctx())
    assert y.tolist() == [[7.0]]


def test_wrong_sample_shape_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"samples of shape \(8,\) for the columns age, job, basket, hour; got \(7,\)"):
        TableEmbedding(PARTS).out_shape((7,))
    with pytest.raises(ValueError, match="at least one input"):
        TableEmbedding(())
    with pytest.raises(ValueError, match="Add a Flatten layer"):
        Members(2).out_shape((3, 4))


def test_members_train_separately_and_average_predictions() -> None:
    z, y, w = RNG.standard_normal((5, 3, 4)), RNG.integers(0, 4, 5), RNG.random(5)
    one = SoftmaxCrossEntropy()
    loss, weight, dz = MemberMean(one)(z, y, w)
    each = [one(z[:, k], y, w) for k in range(3)]
    assert loss == pytest.approx(np.mean([e[0] for e in each]))
    assert weight == pytest.approx(w.sum())
    np.testing.assert_allclose(dz, np.stack([e[2] for e in each], axis=1) / 3, rtol=1e-12)
    np.testing.assert_allclose(
        MemberMean(one).to_predictions(z), np.mean([one.to_predictions(z[:, k]) for k in range(3)], axis=0)
    )
    balanced = MemberMean(SoftmaxCrossEntropy(class_weights="balanced")).with_resolved_class_weights((0, 1), (1, 3))
    assert balanced == MemberMean(SoftmaxCrossEntropy(class_weights=(2.0, 2 / 3)))
