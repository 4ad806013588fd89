"""Layers, losses and initializers as plain data for JSON and TOML, and back.

An object becomes `{"kind": "conv2d", "filters": 8, ...}`: the name of its class and the fields that differ from their
defaults, nested objects alike. A class of a user's own is named with its module, `{"kind": "my_layers:Scale"}`, and
must have been defined or imported before it is read: data never cause an import, or run anything but a constructor.
"""

from __future__ import annotations

import difflib
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from typing import Any

import numpy as np

from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Input
from sparkdl.nn import initializers
from sparkdl.nn.containers import checkpointed, graph, sequential
from sparkdl.nn.layer import Layer, kind_of
from sparkdl.nn.layers import (
    activation,
    attention,
    batch_ensemble,
    conv,
    conv1d,
    conv3d,
    cross_attention,
    dense,
    dropout,
    elementwise,
    embedding,
    layer_norm,
    locally_connected,
    normalization,
    parameter,
    pooling,
    recurrent,
    resize,
    shape,
    tabular,
    tokens,
    transformer,
)
from sparkdl.nn.losses import basic, joint, margin, standardized, vector
from sparkdl.nn.losses.basic import Loss

__all__ = ["INITIALIZERS", "LAYERS", "LOSSES", "PARTS", "decode_layer", "decode_loss", "encode"]

Data = dict[str, Any]  # what JSON can hold


def _by_kind(*classes: type) -> dict[str, type[Any]]:
    return {kind_of(cls): cls for cls in classes}


LAYERS: dict[str, type[Layer]] = _by_kind(
    activation.LogSoftmax,
    activation.ReLU,
    activation.Sigmoid,
    activation.Softmax,
    activation.Tanh,
    pooling.AdaptiveAvgPool1D,
    pooling.AdaptiveAvgPool2D,
    pooling.AdaptiveMaxPool1D,
    pooling.AdaptiveMaxPool2D,
    attention.MultiHeadAttention,
    attention.PositionalEncoding,
    checkpointed.Checkpointed,
    sequential.Concat,
    sequential.Residual,
    sequential.Sequential,
    conv.Conv2D,
    conv1d.AvgPool1D,
    conv1d.Conv1D,
    conv1d.Conv1DTranspose,
    conv1d.MaxPool1D,
    conv.Conv2DTranspose,
    cross_attention.CrossAttention,
    dense.Dense,
    dropout.Dropout,
    elementwise.Affine,
    elementwise.Clip,
    elementwise.Elementwise,
    elementwise.HardSwish,
    elementwise.PReLU,
    elementwise.Power,
    embedding.Embedding,
    graph.Graph,
    layer_norm.GroupNorm,
    layer_norm.LayerNorm,
    layer_norm.RMSNorm,
    locally_connected.LocallyConnected2D,
    normalization.BatchNorm,
    parameter.Expand,
    parameter.Parameter,
    pooling.AvgPool2D,
    pooling.GlobalAvgPool,
    pooling.MaxPool2D,
    activation.ELU,
    activation.GELU,
    activation.Arctan,
    activation.Arctanh,
    activation.LeakyReLU,
    activation.Log,
    activation.LogSigmoid,
    activation.SiLU,
    activation.Softplus,
    recurrent.GRU,
    recurrent.LSTM,
    recurrent.SimpleRNN,
    shape.Reduce,
    resize.Crop2D,
    resize.PadChannels,
    resize.UpSample2D,
    resize.ZeroPad2D,
    shape.Pad,
    shape.Slice,
    shape.Take,
    shape.Flatten,
    shape.Permute,
    batch_ensemble.MemberDense,
    batch_ensemble.Members,
    shape.Reshape,
    tabular.TableEmbedding,
    tokens.FeatureTokens,
    tokens.ListTokens,
    transformer.TransformerBlock,
    conv3d.AvgPool3D,
    conv3d.Conv3D,
    conv3d.MaxPool3D,
)
LOSSES: dict[str, type[Loss]] = _by_kind(
    joint.Joint,
    joint.Reconstruction,
    basic.BinaryCrossEntropy,
    basic.Huber,
    basic.MAE,
    basic.MSE,
    basic.SoftmaxCrossEntropy,
    margin.BinaryHinge,
    margin.Hinge,
    margin.Triplet,
    batch_ensemble.MemberMean,
    standardized.Standardized,
    vector.CosineDistance,
    vector.KLDivergence,
)
INITIALIZERS: dict[str, type[Any]] = _by_kind(
    initializers.Constant,
    initializers.GlorotNormal,
    initializers.GlorotUniform,
    initializers.HeNormal,
    initializers.HeUniform,
    initializers.LecunNormal,
    initializers.LecunUniform,
    initializers.MemberUniform,
    initializers.Ones,
    initializers.Orthogonal,
    initializers.RandomNormal,
    initializers.Signs,
    initializers.Zeros,
)

PARTS: dict[str, type[Any]] = _by_kind(Input, graph.Node)  # what layers are made of besides layers
KNOWN = {**LAYERS, **LOSSES, **INITIALIZERS, **PARTS}


def encode(obj: Any) -> Data:
    """The data of a layer, loss or initializer: any frozen dataclass whose fields are numbers, text or such objects.

    Raises ValueError for anything else.
    """
    cls: type = type(obj)
    if not is_dataclass(cls):
        raise InvalidValueError(
            f"{cls.__module__}.{cls.__qualname__} cannot be written as data: it is not a dataclass. Decorate its class "
            "with @dataclass(frozen=True)."
        )
    kind = kind_of(cls)
    data: Data = {"kind": kind if KNOWN.get(kind) is cls else _full_name(cls)}
    for f in fields(cls):
        where, default = f"{kind}.{f.name}", _default(f)
        value = _encode_value(getattr(obj, f.name), where)
        if f.init and (default is MISSING or value != _encode_value(default, where)):
            data[f.name] = value
    return data


def decode_layer(data: Mapping[str, Any]) -> Layer:
    """The layer that `encode` wrote.

    Raises ValueError, naming the place and the nearest known name, for unknown kinds and fields, and for values that
    the class refuses.
    """
    layer: Layer = _decode(data, "layer", LAYERS, {**LAYERS, **INITIALIZERS, **PARTS}, Layer)
    return layer


def decode_loss(data: Mapping[str, Any]) -> Loss:
    """The loss that `encode` wrote; as `decode_layer`."""
    loss: Loss = _decode(data, "loss", LOSSES, LOSSES, Loss)
    return loss


def _default(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()


def _encode_value(value: Any, where: str) -> Any:
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, list | tuple):
        return [_encode_value(v, f"{where}[{i}]") for i, v in enumerate(value)]
    if is_dataclass(value) and not isinstance(value, type):
        return encode(value)
    raise InvalidValueError(
        f"{where} = {value!r} cannot be written as data; use numbers, text, layers or initializers."
    )


def _decode(
    data: Any, where: str, top: Mapping[str, type[Any]], nested: Mapping[str, type[Any]], base: type | None = None
) -> Any:
    """Build one object. top: the kinds allowed for it, beside own classes of `base`; nested: those for its fields."""
    if not isinstance(data, Mapping) or not isinstance(data.get("kind"), str):
        raise InvalidValueError(
            f'{where}: must be a table with a "kind", one of {", ".join(sorted(top))}; got {data!r}.'
        )
    kind = data["kind"]
    if kind not in top and ":" not in kind:
        raise InvalidValueError(f"{where}: unknown kind {kind!r}. {_nearest(kind, top)}")
    cls = top[kind] if kind in top else _own_class(kind, where, base)
    given = {k: v for k, v in data.items() if k != "kind"}
    known = {f.name: f for f in fields(cls) if f.init}
    for name in given:
        if name not in known:
            raise InvalidValueError(f"{where}: {kind} has no field {name!r}. {_nearest(name, known)}")
    missing = [name for name, f in known.items() if name not in given and _default(f) is MISSING]
    if missing:
        raise InvalidValueError(f"{where}: {kind} needs {', '.join(missing)}.")
    values = {name: _decode_value(value, f"{where}.{name}", nested) for name, value in given.items()}
    try:
        return cls(**values)
    except (TypeError, ValueError) as e:
        raise InvalidValueError(f"{where}: {e}") from e


def _decode_value(value: Any, where: str, kinds: Mapping[str, type[Any]]) -> Any:
    if isinstance(value, Mapping):
        return _decode(value, where, kinds, kinds)
    if isinstance(value, list | tuple):
        return tuple(_decode_value(v, f"{where}[{i}]", kinds) for i, v in enumerate(value))
    return value


def _full_name(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


def _own_class(kind: str, where: str, base: type | None) -> type[Any]:
    """The class of a user's own that `encode` has named: the one of that module, else the newest of that name.

    base: what it must be a subclass of; None also allows initializers. Errors: ValueError saying how to bring it.
    """
    module, _, name = kind.partition(":")
    there: Any = sys.modules.get(module)
    for part in name.split("."):
        there = getattr(there, part, None)
    last = name.rpartition(".")[2]
    alike = [cls for top in (Layer, Loss) for cls in _subclasses(top) if cls.__name__ == last]
    alike.sort(key=lambda cls: _full_name(cls) != kind)  # those of the same place first
    found: type[Any] | None = next((cls for cls in (there, *alike) if _may_be_named(cls, base)), None)
    if found is None:
        place = "a notebook or a main script" if module == "__main__" else f"the module {module}"
        raise InvalidValueError(
            f"{where}: {last} is a class of your own, from {place}, which this session does not know. Import its "
            "module, or run the code that defines it, and load again."
        )
    return found


def _may_be_named(cls: Any, base: type | None) -> bool:
    if not isinstance(cls, type) or not is_dataclass(cls):
        return False
    return issubclass(cls, base or (Layer, Loss)) or (base is None and "__call__" in dir(cls))


def _subclasses(cls: type[Any]) -> Iterator[type[Any]]:
    """All that are defined, the newest first."""
    for sub in reversed(cls.__subclasses__()):
        yield from _subclasses(sub)
        yield sub


def _nearest(name: str, known: Iterable[str]) -> str:
    close = difflib.get_close_matches(name, known, n=1, cutoff=0.5)
    return f"Did you mean {close[0]!r}?" if close else f"Known: {', '.join(sorted(known)) or 'none'}."
