"""Removing a network's output layer."""

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.nn.transforms.features import find_linear_head, remove_head
from tests.catalogue import LAYERS

BODY = nn.Sequential([nn.Dense(5), nn.Tanh()])
TOWER = nn.Sequential([BODY, nn.Dense(2)])


@pytest.mark.parametrize(
    "net",
    [nn.Dense(2), TOWER, nn.Graph([nn.Node("a", "input", BODY), nn.Node("b", ["a", "input"], nn.Dense(2))], "b")],
)
def test_the_head_maps_the_features_to_the_outputs(net):
    model, rng = nn.Model(net, nn.MSE(), (3,)), np.random.default_rng(0)
    params, x = rng.standard_normal(model.layout.size), rng.standard_normal((4, 3))
    (extractor, rest), views, head = (
        remove_head(model, params),
        model.layout.view_by_name(params),
        find_linear_head(net),
    )
    np.testing.assert_allclose(
        extractor.predict_raw(rest, x) @ views[f"{head}W"] + views[f"{head}b"], model.predict_raw(params, x)
    )


def test_inputs_of_parallel_heads_are_concatenated():
    nodes = [nn.Node("deep", "input", TOWER), nn.Node("wide", "input", nn.Dense(2))]
    graph = nn.Graph([*nodes, nn.Node("sum", ["deep", "wide"], merge="add")], "sum")
    for net in (graph, nn.Sequential([nn.Concat([TOWER, nn.Dense(2)]), nn.Softplus()])):
        model = nn.Model(net, nn.MSE(), (3,))
        assert remove_head(model, np.zeros(model.layout.size))[0].out_shape == (5 + 3,)
        assert find_linear_head(net) is None


def test_every_layer_gives_flat_features():
    rng = np.random.default_rng(0)
    for case in LAYERS:
        model = nn.Model(case.layer, nn.MSE(), case.in_shape)
        extractor, _ = remove_head(model, model.init(rng))
        assert len(extractor.out_shape) == 1, case.id
