"""Packing, chunking and recomputation in the text encoder."""

from dataclasses import replace

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.nn.layers import packed_transformer
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings

NET = nn.TextEncoder(vocabulary=9, positions=8, width=4, depth=2, heads=2, hidden=6, lora_rank=2, normalize=True)
X = np.array([[3, 1, 4, 1, 5], [0, 0, 0, 0, 0], [9, 2, 0, 0, 0], [6, 5, 3, 5, 0], [8, 9, 0, 0, 0]])


def run(net, x, shift=0.0):
    """Return the outputs, and the gradient of their sum, for fixed random parameters plus `shift`."""
    model = nn.Model(net, nn.MSE(), x.shape[1:])
    params = np.random.default_rng(0).standard_normal(model.layout.size) / 2 + shift
    ctx, grad = nn.Ctx(train=True, rng=np.random.default_rng(1)), np.empty_like(params)
    y, cache = model.forward(params, x, ctx)
    model.backward(params, cache, np.ones_like(y), grad, ctx, first=True)
    return y, grad


@pytest.mark.parametrize("pooling", ["mean", "cls", "max"])
def test_a_padded_batch_equals_its_unpadded_rows(pooling):
    net = replace(NET, pooling=pooling)
    (y, grad), rows = run(net, X), [run(net, row[None, row > 0]) for row in X]
    np.testing.assert_allclose(y, [each[0] for each, _ in rows], atol=1e-12)
    np.testing.assert_allclose(grad, sum(each for _, each in rows), atol=1e-10)
    assert not y[1].any()


def test_recomputed_chunks_repeat_their_dropout_masks(monkeypatch):
    monkeypatch.setattr(packed_transformer, "CHUNK_TOKENS", 4)
    net = replace(NET, dropout=0.3)
    _, kept = run(net, X)
    step = 1e-6 * np.random.default_rng(2).standard_normal(kept.size)
    assert (run(net, X, step)[0] - run(net, X, -step)[0]).sum() / 2 == pytest.approx(kept @ step, rel=1e-6)
    monkeypatch.setattr(packed_transformer, "ACTIVATION_BYTES", 0)
    np.testing.assert_array_equal(run(net, X)[1], kept)


def test_token_embeddings_of_bert_base_are_updated_sparsely():
    net = nn.Sequential([nn.TextEncoder(vocabulary=30522, width=768, depth=12, heads=12, hidden=3072), nn.Dense(2)])
    (table,) = SparseEmbeddings.find_in_model(nn.Model(net, nn.MSE(), (512,)), 32).tables
    assert table.names == ("text_encoder_0/tokens/E",)
