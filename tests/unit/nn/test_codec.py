"""Encoding and decoding of layers and losses, including custom classes."""

from __future__ import annotations

import json
import tomllib
from dataclasses import dataclass, field

import numpy as np
import pytest

from sparkdl._base.typing import Array, Shape
from sparkdl.nn import (
    MSE,
    BatchNorm,
    Concat,
    Constant,
    Conv2D,
    Ctx,
    Dense,
    Dropout,
    Flatten,
    HardSwish,
    HeNormal,
    Layer,
    Orthogonal,
    Params,
    ReLU,
    Residual,
    Sequential,
    SoftmaxCrossEntropy,
)
from sparkdl.nn.codec import decode_layer, decode_loss, encode
from sparkdl.nn.losses.basic import Huber
from sparkdl.storage.upgrade import upgrade
from tests.support.case_groups import within


@dataclass(frozen=True)
class Scale(Layer):
    """A custom layer: y = factor * x."""

    factor: float = 1.0
    notes: tuple[str, ...] = field(default_factory=tuple)

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        return self.factor * x, None

    def backward(self, p: Params, cache: None, dy: Array, g: Params, ctx: Ctx) -> Array:
        return self.factor * dy


def test_default_fields_are_omitted() -> None:
    assert encode(ReLU()) == {"kind": "relu"}
    assert encode(Dropout(0.5)) == {"kind": "dropout"}
    assert encode(Dense(3, bias=False, init=HeNormal())) == {
        "kind": "dense",
        "units": 3,
        "bias": False,
        "init": {"kind": "he_normal"},
    }
    assert encode(SoftmaxCrossEntropy(class_weights=[1, 2])) == {
        "kind": "softmax_cross_entropy",
        "class_weights": [1.0, 2.0],
    }


def test_nested_layers_and_initializers_are_written_in_full() -> None:
    net = Sequential([Residual(Dense(2, init=Orthogonal(2.0)), shortcut=Concat([Flatten()])), BatchNorm()])
    assert encode(net) == {
        "kind": "sequential",
        "layers": [
            {
                "kind": "residual",
                "body": {"kind": "dense", "units": 2, "init": {"kind": "orthogonal", "gain": 2.0}},
                "shortcut": {"kind": "concat", "branches": [{"kind": "flatten"}]},
            },
            {"kind": "batch_norm"},
        ],
    }
    assert decode_layer(json.loads(json.dumps(encode(net)))) == net


def test_layers_decode_from_toml() -> None:
    text = """
    kind = "sequential"
    layers = [
      { kind = "conv2d", filters = 8, kernel = 3, padding = [[0, 1], [1, 0]] },
      { kind = "relu" },
      { kind = "flatten" },
      { kind = "dense", units = 10, init = { kind = "constant", value = 0.5 } },
    ]
    """
    expected = Sequential([Conv2D(8, 3, padding=((0, 1), (1, 0))), ReLU(), Flatten(), Dense(10, init=Constant(0.5))])
    assert decode_layer(tomllib.loads(text)) == expected


def test_numpy_scalars_become_plain_numbers() -> None:
    data = encode(Sequential([Dense(np.int64(3)), Dropout(np.float32(0.25))]))
    assert json.loads(json.dumps(data)) == encode(Sequential([Dense(3), Dropout(0.25)]))


@within(
    "case",
    [
        ({"kind": "conv2"}, r"layer: unknown kind 'conv2'\. Did you mean 'conv2d'\?"),
        ({"kind": "Dense", "units": 1}, r"unknown kind 'Dense'\. Did you mean 'dense'\?"),
        ({"kind": "zzz"}, r"unknown kind 'zzz'\. Available kinds: .*, affine,"),
        ({"kind": "zeros"}, r"layer: unknown kind 'zeros'"),
        ({"kind": "mse"}, r"layer: unknown kind 'mse'"),
        ({"kind": "os.system"}, r"layer: unknown kind 'os\.system'"),
        ({"kind": "dense", "unit": 3}, r"unknown key layer\.unit; did you mean layer\.units\?"),
        ({"kind": "relu", "slope": 3}, r"unknown key layer\.slope; valid keys: none\."),
        ({"kind": "dense"}, r"layer\.units is required"),
        ({"kind": "dense", "units": 0}, r"layer: Dense\(units=0\)"),
        ({"kind": "dense", "units": 2, "init": {"kind": "he"}}, r"layer\.init: unknown kind 'he'"),
        ({"kind": "sequential", "layers": [{"kind": "relu"}, {"kind": "rel"}]}, r"layer\.layers\[1\]: .*'relu'"),
        (
            {"kind": "sequential", "layers": [{"kind": "residual", "body": {}}]},
            r"layer\.layers\[0\]\.body\.kind is required",
        ),
        ({"kind": "sequential", "layers": 3}, r"layer: Sequential takes a list of layers; got 3"),
        ({"units": 3}, r"layer\.kind is required"),
        ({"kind": 3}, r"layer\.kind must be one of"),
        (None, "layer must be a name or a dict; got None"),
    ],
)
def test_errors_give_location_and_suggestion(case: tuple[object, str]) -> None:
    data, message = case
    with pytest.raises(ValueError, match=message):
        decode_layer(data)  # type: ignore[arg-type]


def test_loss_kinds_are_separate_from_layer_kinds() -> None:
    assert decode_loss({"kind": "huber", "delta": 2.0}) == Huber(2.0)
    with pytest.raises(ValueError, match=r"loss: unknown kind 'relu'"):
        decode_loss({"kind": "relu"})
    with pytest.raises(ValueError, match="Did you mean 'softmax_cross_entropy'"):
        decode_loss({"kind": "softmax_crossentropy"})


def test_custom_class_is_found_in_its_module() -> None:
    net = Sequential([Scale(2.0, ("a",)), Scale()])
    data = json.loads(json.dumps(encode(net)))
    assert data["layers"] == [
        {"kind": f"{__name__}:Scale", "factor": 2.0, "notes": ["a"]},
        {"kind": f"{__name__}:Scale"},
    ]
    assert decode_layer(data) == net
    assert decode_layer({"kind": "__main__:Scale"}) == Scale()  # written in a notebook, and in a module since


def test_custom_class_may_share_builtin_name() -> None:
    """If a class is redefined, as by rerunning a notebook cell, the newest wins."""

    def define() -> type[Layer]:
        @dataclass(frozen=True)
        class Tanh(Scale):
            pass

        return Tanh

    _, newest = define(), define()
    assert type(decode_layer(json.loads(json.dumps(encode(newest()))))) is newest
    assert type(decode_layer({"kind": "tanh"})).__module__ == "sparkdl.nn.layers.activation"


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({"kind": "my_layers:Twist"}, r"layer: the custom class 'Twist' from the module my_layers is not defined"),
        ({"kind": "sequential", "layers": [{"kind": "__main__:Twist"}]}, r"layers\[0\]: .*'Twist' from a notebook"),
        ({"kind": "subprocess:Popen"}, "custom class 'Popen'"),
        ({"kind": f"{__name__}:json"}, "custom class 'json'"),
        ({"kind": "sparkdl.nn.losses.basic:MSE"}, "custom class 'MSE'"),  # a loss cannot be loaded as a layer
    ],
    ids=str,
)
def test_undefined_custom_class_is_reported(data: dict[str, object], message: str) -> None:
    with pytest.raises(ValueError, match=message) as caught:
        decode_layer(data)
    assert "Import or define it before loading" in str(caught.value)


@pytest.mark.parametrize(
    ("obj", "message"),
    [
        (Dense(2, init=lambda rng, shape: np.zeros(shape)), r"Dense\.init: <function .* cannot be serialized"),
        (Sequential([Scale(np.ones(2))]), r"Scale\.factor: array"),  # type: ignore[arg-type]
        (object(), r"builtins\.object cannot be serialized: it is not a dataclass"),
        (3, r"builtins\.int cannot be serialized"),
    ],
    ids=["function", "array", "object", "number"],
)
def test_unserializable_values_are_rejected(obj: object, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        encode(obj)


def test_loss_is_written_like_a_layer() -> None:
    assert encode(MSE()) == {"kind": "mse"}


def upgrade_first(net: dict) -> dict:
    """Return a layer or loss that the first release stored, as the migration converts it."""
    return upgrade("model", {"net": net, "data": None})["net"]


@pytest.mark.parametrize("kind", ["hard_swish", "__main__:HardSwish", f"{__name__}:HardSwish"])
def test_custom_layer_never_loads_as_builtin_of_same_name(kind: str) -> None:
    assert decode_layer({"kind": "hard_swish"}) == HardSwish()
    data = upgrade_first({"kind": "sequential", "layers": [{"kind": "relu"}, {"kind": kind}]})
    with pytest.raises(ValueError, match=r"load\(path, layers=\{'hard_swish': YourClass\}\)"):
        decode_layer(data)
    assert decode_layer(data, {"hard_swish": Scale}) == Sequential([ReLU(), Scale()])


def test_legacy_custom_class_is_taken_from_list_or_from_defined_classes() -> None:
    older, newer = (dataclass(frozen=True)(type("Expand", (Scale,), {"__module__": __name__})) for _ in range(2))
    assert type(decode_layer(upgrade_first({"kind": "expand"}))) is newer
    assert type(decode_layer(upgrade_first({"kind": "expand"}), [older])) is older


def test_missing_legacy_loss_names_the_losses_argument() -> None:
    with pytest.raises(ValueError, match=r"load\(path, losses=\{'standardized'"):
        decode_loss(upgrade_first({"kind": "standardized"}))


def test_legacy_kind_defined_in_two_modules_is_rejected():
    twins = [dataclass(frozen=True)(type("Homonym", (Scale,), {"__module__": module})) for module in (__name__, "json")]
    with pytest.raises(ValueError, match=r"'homonym' is ambiguous; it is defined in json, .*layers="):
        decode_layer(upgrade_first({"kind": "homonym"}))
    assert type(decode_layer(upgrade_first({"kind": "homonym"}), twins[:1])) is twins[0]
