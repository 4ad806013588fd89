"""The recommender's network: its softmax, its negatives, causality and padding."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.nn.layers import next_item

X = np.array([[3, 1, 4, 9, 5, 2, 6], [2, 7, 2, 8, 0, 0, 0], [5, 0, 0, 0, 0, 0, 0], [0] * 7, [6, 3, 0, 0, 0, 0, 0]])


def build(**options):
    model = nn.Model(nn.NextItem(**{"items": 9, "width": 4, "dropout": 0.0} | options), nn.SampledSoftmax(), (7,))
    return model, np.random.default_rng(0).normal(0, 0.5, model.layout.size)


def train_pass(model, params, x, seed=0):
    grad = np.zeros_like(params)
    ctx = nn.Ctx(train=True, rng=np.random.default_rng(seed))
    return model.accumulate_gradients(params, grad, x, np.zeros(len(x)), None, ctx)[1], grad


def score_directly(model, params, context, target):
    """Return the target's cross-entropy and rank among all items, from an encoding of the context alone."""
    p = model.layout.view_by_layer(params)
    scores = p["items"]["E"] @ model.net.encode(p, np.array(context), np.array([len(context)]))[0]
    candidates = [target, *(i for i in range(1, 10) if i != target and (model.net.repeats or i not in context))]
    loss, _, _ = nn.SoftmaxCrossEntropy()(scores[candidates][None], np.array([0]), None)
    return loss, (scores[candidates] > scores[target]).sum()


@pytest.mark.parametrize("repeats", [False, True])
@pytest.mark.parametrize("ordered", [False, True])
def test_a_small_catalog_gets_the_exact_softmax_of_each_items_context(ordered, repeats, monkeypatch):
    monkeypatch.setattr(next_item, "BLOCK_ROWS", 2)
    model, params = build(ordered=ordered, repeats=repeats)
    trained, _ = train_pass(model, params, X)
    evaluated = model.predict_raw(params, X)
    for row, in_training, in_evaluation in zip(X, trained, evaluated, strict=True):
        items = row[row > 0].tolist()
        contexts = [items[:t] + ([] if ordered else items[t + 1 :]) for t in range(len(items))]
        scored = [score_directly(model, params, c, item) for c, item in zip(contexts, items, strict=True) if c]
        last_loss, last_rank = scored[-1] if scored else (0, 0)
        np.testing.assert_allclose(in_training, [sum(loss for loss, _ in scored), len(scored), last_rank])
        np.testing.assert_allclose(in_evaluation, [last_loss, bool(scored), last_rank])


@pytest.mark.parametrize("ordered", [False, True])
def test_padding_and_other_rows_change_neither_loss_nor_gradient(ordered):
    model, params = build(ordered=ordered)
    z, grad = train_pass(model, params, X)
    alone = [train_pass(model, params, X[[i]]) for i in (0, 1, 4)]
    np.testing.assert_allclose(z[[0, 1, 4]], np.concatenate([own for own, _ in alone]))
    np.testing.assert_allclose(grad, sum(own for _, own in alone), atol=1e-12)
    assert not model.layout.view_by_layer(grad)["items"]["E"][0].any()


@pytest.mark.parametrize("groups", [1, 3])
@pytest.mark.quick_sample
def test_negatives_are_kept_with_the_probability_that_corrects_them(groups):
    net = nn.NextItem(items=300, negatives=100)
    rng = np.random.default_rng(0)
    weights = np.zeros(301)
    for _ in range(1000):
        rows, probabilities, _ = net.sample_rows(rng, groups).choose_group(rng)
        weights[rows] += 1 / probabilities / 1000
    np.testing.assert_allclose(weights, 1, atol=0.3)
    np.testing.assert_allclose(weights[1:].reshape(6, -1).mean(axis=1), 1, atol=0.03)


@pytest.mark.long
def test_the_sampled_denominator_is_unbiased():
    model, params = build(items=40, negatives=20)
    exact = replace(model, net=replace(model.net, negatives=40))
    sampled = [np.exp(train_pass(model, params, X[4:], seed)[0][0, 0]) for seed in range(150)]
    assert np.mean(sampled) == pytest.approx(np.exp(train_pass(exact, params, X[4:])[0][0, 0]), rel=0.08)


def test_a_target_whose_probability_underflows_has_a_finite_loss():
    model, params = build()
    z, grad = train_pass(model, (20 * params).astype(np.float32), X)
    assert z[0, 0] > 200
    assert np.isfinite(z).all()
    assert np.isfinite(grad).all()


@pytest.mark.parametrize("row", [[1, 10], [1, -1], [1, 2.5], [0, 1], [1, np.nan]])
def test_rows_that_are_not_histories_are_rejected(row):
    model, params = build()
    with pytest.raises(ValueError, match="items from 1 to 9"):
        model.predict_raw(params, np.array([row + [0] * 5]))
