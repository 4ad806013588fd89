"""EmbeddingBag on bags of different lengths."""

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.inputs import SparseVectorBatch
from sparkdl.ops import embedding_bag
from sparkdl.ops.fast import embedding_bag as compiled

BAGS = SparseVectorBatch(np.array([0, 3, 3, 4]), np.array([4, 0, 4, 2]), np.array([0.5, -2.0, 1.0, 3.0]))
DENSE = np.array([[-2.0, 0, 0, 0, 1.5], [0, 0, 0, 0, 0], [0, 0, 3, 0, 0]])
TABLE, DY = np.split(np.random.default_rng(0).normal(size=(8, 2)), [5])


@pytest.mark.parametrize("kernels", [embedding_bag, compiled])
def test_kernels_equal_products_with_the_dense_matrix(kernels):
    grad = np.ones_like(TABLE)
    kernels.sum_bags_grad(grad, *BAGS, DY)
    np.testing.assert_allclose(kernels.sum_bags(TABLE, *BAGS), DENSE @ TABLE)
    np.testing.assert_allclose(grad, 1 + DENSE.T @ DY)


def test_dropout_keeps_the_mean_and_masks_the_gradient_alike():
    layer, x = nn.EmbeddingBag(5, 2, dropout=0.25), np.repeat(BAGS.serialize_vectors()[:1], 4000)[:, None]
    ctx, g = nn.Ctx(train=True, rng=np.random.default_rng(0)), {"E": np.zeros_like(TABLE)}
    y, cache = layer.forward({"E": TABLE}, x, ctx)
    layer.backward({"E": TABLE}, cache, np.ones_like(y), g, ctx)
    assert len(np.unique(y, axis=0)) == 2**3
    np.testing.assert_allclose(y.mean(axis=0), DENSE[0] @ TABLE, rtol=0.03)
    assert (g["E"] * TABLE).sum() == pytest.approx(y.sum())


def test_index_outside_the_table_is_rejected():
    with pytest.raises(ValueError, match=r"in 0\.\.3; got 4"):
        nn.EmbeddingBag(4, 2).forward({"E": TABLE[:4]}, BAGS.serialize_vectors()[:, None], nn.Ctx())


@pytest.mark.parametrize("shape", [(3, 1), (2, 2)])
def test_gradient_of_another_shape_does_not_reach_the_kernel(shape):
    g = {"E": np.zeros_like(TABLE)}
    with pytest.raises(ValueError, match=r"gradient of shape \(3, 2\)"):
        nn.EmbeddingBag(5, 2).backward({"E": TABLE}, BAGS, np.ones(shape), g, nn.Ctx(train=True))
