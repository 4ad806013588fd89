"""Tree aggregation against its formula."""

from contextlib import nullcontext

import numpy as np
import pytest

from sparkdl.core import tree_aggregate

X = np.random.default_rng(0).normal(size=(11, 3))
Y = X @ [1.0, -2.0, 0.5]


def compute_gradient(w, rows):
    """Return the summed gradient of half the squared error, followed by the row count."""
    return np.append(X[rows].T @ (X[rows] @ w - Y[rows]), len(rows))


def test_a_step_follows_the_mean_gradient_of_unequal_partitions():
    w = np.ones(3)
    expected = w - 0.1 * X.T @ (X @ w - Y) / len(X)
    partitions = np.split(np.arange(len(X)), [1, 4, 4])

    def update(total):
        w[...] -= 0.1 * total[:-1] / total[-1]
        return total[-1]

    assert tree_aggregate.step(w, nullcontext, compute_gradient, lambda f: sum(map(f, partitions)), update) == len(X)
    np.testing.assert_allclose(w, expected)


@pytest.mark.parametrize(
    ("depth", "expected"), [(1, "((((a+b)+c)+d)+e)"), (2, "(((a+b)+c)+(d+e))"), (3, "(((a+b)+(c+d))+e)")]
)
def test_each_node_adds_its_children_in_partition_order(spark, depth, expected):
    values = spark.sparkContext.parallelize("abcde", 5)
    assert tree_aggregate.tree_sum(values, "({}+{})".format, depth) == expected
