from __future__ import annotations

from typing import Any

import pytest

from sparkdl import nn
from sparkdl._typing import Shape
from sparkdl.dashboard import network as module
from sparkdl.dashboard.network import described_network
from sparkdl.nn import Graph, Layer, Model, Node
from sparkdl.nn.zoo import ZOO


def described(net: Layer, shape: Shape) -> list[dict[str, Any]]:
    return described_network(Model(net, nn.SoftmaxCrossEntropy(), shape))


@pytest.mark.parametrize(("name", "shape"), [("resnet20", (32, 32, 3)), ("googlenet", (96, 96, 3)), ("mlp", (10,))])
def test_layers_add_up_to_the_whole_network(name: str, shape: Shape) -> None:
    net = ZOO[name](shape, 10)
    assert isinstance(net, Layer)
    layers, cost = described(net, shape), net.cost(shape)
    assert sum(layer["work"] for layer in layers) == cost.work
    assert sum(layer["parameters"] for layer in layers) == cost.parameters
    assert layers[-1]["shape"] == [10]
    assert all(source < i for i, layer in enumerate(layers) for source in layer["inputs"])
    read = {source for layer in layers for source in layer["inputs"]}
    assert read == {*range(len(layers) - 1)}, "each layer but the last is read"


def test_branches_read_what_is_before_them_and_meet_after() -> None:
    net = nn.Sequential((nn.Residual(nn.Sequential((nn.Dense(4), nn.ReLU()))), nn.Concat((nn.Dense(2), nn.Dense(3)))))
    found = [(layer["path"], layer["inputs"]) for layer in described(net, (4,))]
    assert found == [
        ("input", []),
        ("residual_0/body/dense_0", [0]),
        ("residual_0/body/relu_1", [1]),
        ("residual_0/add", [2, 0]),
        ("concat_1/dense_0", [3]),
        ("concat_1/dense_1", [3]),
        ("concat_1/concat", [4, 5]),
    ]


def test_nodes_of_a_graph_read_what_they_name() -> None:
    nodes = (Node("a", "input", nn.Dense(3)), Node("b", "a", nn.Dense(3)), Node("c", ("a", "b"), merge="add"))
    found = [(layer["path"], layer["kind"], layer["inputs"]) for layer in described(Graph(nodes, "c"), (2,))]
    assert found == [("input", "input", []), ("a", "dense", [0]), ("b", "dense", [1]), ("c", "add", [1, 2])]


def test_of_a_deep_network_the_outer_layers_are_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MOST_LAYERS", 30)
    net = ZOO["resnet20"]((32, 32, 3), 10)
    assert isinstance(net, Layer)
    layers = described(net, (32, 32, 3))
    assert len(layers) <= 30
    assert sum(layer["parameters"] for layer in layers) == net.cost((32, 32, 3)).parameters
