"""Custom layers: gradient accumulation, training and gradient checks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn, optim


def in_place(g: Any, dW: nn.Array, db: nn.Array) -> None:
    g["W"] += dW
    g["b"] += db


def into_all_entries(g: Any, dW: nn.Array, db: nn.Array) -> None:
    g["W"][...] += dW
    g["b"][:] += db


def by_subtracting(g: Any, dW: nn.Array, db: nn.Array) -> None:
    g["W"] -= -dW
    g["b"] -= -db


def by_numpy(g: Any, dW: nn.Array, db: nn.Array) -> None:
    np.add(g["W"], dW, out=g["W"])
    np.add.at(g["b"], np.arange(len(db)), db)


def in_parts(g: Any, dW: nn.Array, db: nn.Array) -> None:
    for i, row in enumerate(dW):
        g["W"][i] += row
    g["b"].reshape(-1, 1)[:, 0] += db


@dataclass(frozen=True)
class Projection(nn.Layer):
    """y = x W + b."""

    units: int
    add: Callable[[Any, nn.Array, nn.Array], None] = in_place

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        return (self.units,)

    def declare_params(self, in_shape: nn.Shape) -> dict[str, nn.ParamSpec]:
        draw = nn.GlorotUniform()
        return {"W": nn.ParamSpec((in_shape[0], self.units), draw), "b": nn.ParamSpec((self.units,), nn.Zeros())}

    def forward(self, p: nn.Params, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, nn.Array]:
        return x @ p["W"] + p["b"], x

    def backward(self, p: nn.Params, cache: nn.Array, dy: nn.Array, g: nn.Grads, ctx: nn.Ctx) -> nn.Array:
        self.add(g, cache.T @ dy, dy.sum(axis=0))
        return dy @ p["W"].T


def gradient(middle: nn.Layer, batches: int = 2) -> nn.Array:
    """Accumulate the gradient of several batches, starting from uninitialized memory."""
    rng = np.random.default_rng(0)
    model = nn.Model(nn.Sequential([nn.Dense(5), nn.Tanh(), middle]), nn.SoftmaxCrossEntropy(), (3,))
    params, grad = model.init(rng, np.float64), np.full(model.layout.size, np.nan)
    for i in range(batches):
        x, y = rng.standard_normal((6, 3)), rng.integers(0, 4, 6)
        model.accumulate_gradients(params, grad, x, y, None, nn.Ctx(train=True), first=i == 0)
    return grad


@pytest.mark.parametrize("add", [in_place, into_all_entries, by_subtracting, by_numpy, in_parts])
def test_every_way_of_adding_gives_the_gradient_of_the_built_in_layer(add: Callable[..., None]) -> None:
    np.testing.assert_allclose(gradient(Projection(4, add)), gradient(nn.Dense(4)), rtol=1e-12, atol=1e-12)


def test_assigning_instead_of_accumulating_gradient_is_rejected() -> None:
    def assign(g: Any, dW: nn.Array, db: nn.Array) -> None:
        g["W"] = g["W"] + dW

    with pytest.raises(ValueError, match=r'g\["W"\] \+= '):
        gradient(Projection(4, assign))


def test_fit_trains_custom_layer() -> None:
    x = np.random.default_rng(1).standard_normal((200, 3))
    table = pa.table({"x": list(x), "positive": (x.sum(axis=1) > 0).astype(int)})
    training = sparkdl.Training(epochs=10, accumulate=2)
    spec = sparkdl.DataSpec(features=("x",), label="positive")
    net = nn.Sequential([Projection(8), nn.Tanh(), Projection(2)])
    model = sparkdl.fit(table, net, spec, training=training, optimizer=optim.Adam(lr=0.03), workers=2)
    assert model.evaluate(table)["accuracy"] > 0.95


def flawed(**methods: Callable[..., Any]) -> nn.Layer:
    """Create an Projection layer with some methods replaced."""
    return type("Flawed", (Projection,), methods)(4)


def test_check_layer_detects_wrong_shapes_and_gradients() -> None:
    nn.check_layer(Projection(4), (3,))
    nn.check_layer(nn.Sequential([nn.Conv2D(2, 3), nn.BatchNorm(), nn.Dropout(0.3), nn.Flatten()]), (5, 5, 3))
    with pytest.raises(ValueError, match=r"outputs of shape \(4, 4\); with 4 samples it must be \(4, 5\)"):
        nn.check_layer(flawed(out_shape=lambda self, in_shape: (5,)), (3,))
    with pytest.raises(ValueError, match=r"dx of shape \(\); with 4 samples it must be \(4, 3\)"):
        nn.check_layer(flawed(backward=lambda *_: None), (3,))
    with pytest.raises(ValueError, match="input gradient dx"):
        nn.check_layer(flawed(backward=lambda self, p, cache, dy, g, ctx: 2 * dy @ p["W"].T), (3,))
    with pytest.raises(ValueError, match=r'Gradient check failed for g\["b"\]'):
        nn.check_layer(Projection(4, lambda g, dW, db: in_place(g, dW, db / 4)), (3,))


def test_pytorch_names_suggest_sparkdl_equivalents() -> None:
    for name, here in (("Linear", "Dense"), ("Conv2d", "Conv2D"), ("CrossEntropyLoss", "SoftmaxCrossEntropy")):
        with pytest.raises(AttributeError, match=f"no attribute '{name}'. Use '{here}'"):
            getattr(nn, name)
    with pytest.raises(AttributeError, match=r"no attribute 'Nothing'$"):
        nn.Nothing  # type: ignore[attr-defined]  # noqa: B018
    with pytest.raises(TypeError, match="takes its layers as one list"):
        nn.Sequential(nn.Dense(1), nn.ReLU())  # type: ignore[call-arg,arg-type]
