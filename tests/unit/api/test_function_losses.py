"""NumPy functions as the `loss` of `fit`, and labels of nested arrays."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.errors import DataError

ROWS = pa.table({"x": np.linspace(-1, 1, 30), "y": [0] * 10 + [1] * 20})


def fit(net, loss, rows=ROWS):
    spec = sparkdl.DataSpec("x", "y", standardize_target=False)
    return sparkdl.fit(rows, net, spec, loss=loss, training={"epochs": 2}, workers=1)


def cross_entropy(z, y):
    return np.mean(np.log(np.exp(z).sum(axis=1)) - z[np.arange(len(y)), y])


@pytest.mark.parametrize(
    ("function", "equal"), [(cross_entropy, "softmax_cross_entropy"), (lambda z, y: np.mean((z - y) ** 2), "mse")]
)
@pytest.mark.quick_sample
def test_a_function_trains_like_the_equal_loss(function, equal):
    actual, expected = (fit({"name": "mlp", "hidden": [4]}, loss) for loss in (function, equal))
    assert actual.classes == expected.classes
    np.testing.assert_allclose(actual.predict(ROWS), expected.predict(ROWS), atol=1e-5)
    assert actual.verdict.baseline == pytest.approx(expected.verdict.baseline)


def test_outputs_that_are_not_predictions_get_no_metrics():
    model = fit(nn.Dense(2), lambda z, y: z[:, 1] + (z[:, 0] - y) ** 2 * np.exp(-z[:, 1]))
    assert (model.classes, model.metrics) == ((), ())


def test_the_outputs_of_a_graph_arrive_as_a_tuple():
    net = nn.Graph([nn.Node("a", "input", nn.Dense(1)), nn.Node("b", "input", nn.Dense(3))], ["a", "b"])
    model = fit(net, lambda z, y: (z[0][:, 0] - y) ** 2 + (z[1] ** 2).sum(axis=1))
    assert model.model.loss.output_shapes == ((1,), (3,))


def test_nested_labels_keep_their_shape():
    net = [nn.Dense(6), nn.Reshape((2, 3))]
    labels = np.ones((30, 2, 3)).tolist()
    assert fit(net, "mse", ROWS.set_column(1, "y", pa.array(labels))).data.target_shape == (2, 3)
    with pytest.raises(DataError, match="column 'y': wrong length"):
        fit(net, "mse", ROWS.set_column(1, "y", pa.array([*labels[1:], [[1.0]]])))
