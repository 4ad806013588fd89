from __future__ import annotations

from typing import Any

import pytest

from sparkdl import nn
from sparkdl._base.typing import Shape
from sparkdl.dashboard import network as module
from sparkdl.dashboard.network import describe_network
from sparkdl.nn import Graph, Layer, Model, Node
from sparkdl.nn.zoo import ZOO


def describe(net: Layer, shape: Shape) -> list[dict[str, Any]]:
    return describe_network(Model(net, nn.SoftmaxCrossEntropy(), shape))


@pytest.mark.parametrize(("name", "shape"), [("resnet20", (32, 32, 3)), ("googlenet", (96, 96, 3)), ("mlp", (10,))])
def test_layers_add_up_to_the_whole_network(name: str, shape: Shape) -> None:
    net = ZOO[name](shape, 10)
    assert isinstance(net, Layer)
    layers, cost = describe(net, shape), net.estimate_cost(shape)
    assert sum(layer["work"] for layer in layers) == cost.work
    assert sum(layer["parameters"] for layer in layers) == cost.parameters
    assert layers[-1]["shape"] == [10]
    assert all(source < i for i, layer in enumerate(layers) for source in layer["inputs"])
    read = {source for layer in layers for source in layer["inputs"]}
    assert read == {*range(len(layers) - 1)}, "each layer but the last is read"


def test_branches_share_their_input_and_merge() -> None:
    net = nn.Sequential((nn.Residual(nn.Sequential((nn.Dense(4), nn.ReLU()))), nn.Concat((nn.Dense(2), nn.Dense(3)))))
    edges = [(layer["path"], layer["inputs"]) for layer in describe(net, (4,))]
    assert edges == [
        ("input", []),
        ("residual_0/body/dense_0", [0]),
        ("residual_0/body/relu_1", [1]),
        ("residual_0/add", [2, 0]),
        ("concat_1/dense_0", [3]),
        ("concat_1/dense_1", [3]),
        ("concat_1/concat", [4, 5]),
    ]


def test_graph_nodes_link_to_their_named_inputs() -> None:
    nodes = (Node("a", "input", nn.Dense(3)), Node("b", "a", nn.Dense(3)), Node("c", ("a", "b"), merge="add"))
    edges = [(layer["path"], layer["kind"], layer["inputs"]) for layer in describe(Graph(nodes, "c"), (2,))]
    assert edges == [("input", "input", []), ("a", "dense", [0]), ("b", "dense", [1]), ("c", "add", [1, 2])]


def test_large_network_collapses_nested_containers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_LAYERS", 30)
    net = ZOO["resnet20"]((32, 32, 3), 10)
    assert isinstance(net, Layer)
    layers = describe(net, (32, 32, 3))
    assert len(layers) <= 30
    assert sum(layer["parameters"] for layer in layers) == net.estimate_cost((32, 32, 3)).parameters
