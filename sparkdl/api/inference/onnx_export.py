"""A trained model for other runtimes: an ONNX file that takes the raw features, and what they mean beside it."""

from __future__ import annotations

import math
from typing import Any, cast

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.data import DataInfo, Number, Preprocess, TableEncoder
from sparkdl.data.tabular.column_types import Time
from sparkdl.data.tabular.features import CategoryFeature, Feature, NumberFeature, StepsFeature
from sparkdl.data.tabular.vocabulary import FIRST, MISSING, UNSEEN
from sparkdl.nn import (
    BinaryCrossEntropy,
    Loss,
    MemberMean,
    Model,
    SoftmaxCrossEntropy,
    Standardized,
    for_inference,
    thaw,
)
from sparkdl.nn.onnx.common import Value
from sparkdl.nn.onnx.emit_table import table_input
from sparkdl.nn.onnx.write import written
from sparkdl.nn.onnx.writer import Writer, refused

__all__ = ["described_inputs", "exported"]

FLOAT, INT64, DOUBLE = 1, 7, 11  # types of ONNX


def exported(model: Model, params: Array, data: DataInfo) -> Any:
    """The model as an onnx.ModelProto; see `TrainedModel.save_onnx`."""
    w = Writer()
    if isinstance(data.preprocess, TableEncoder):
        for feature in data.preprocess.features:
            w.parts[feature.column.name] = _encoded(w, feature)
        x = table_input(w, data.preprocess.shape)
    else:
        x = _prepared(w, data.preprocess, data.spec.features, data.shape)
    values = isinstance(_one(model.loss), Standardized)
    z = written(w, *for_inference(*thaw(model, params)), x)
    return w.model(_linked(w, model.loss, z), DOUBLE if values else FLOAT)


def described_inputs(data: DataInfo) -> dict[str, Any]:
    """What the inputs of the file mean, and its outputs, as plain values."""
    inputs: dict[str, Any] = {name: {"kind": "number"} for name in data.spec.features}
    if isinstance(data.preprocess, TableEncoder):
        inputs = {feature.column.name: _meaning(feature) for feature in data.preprocess.features}
    return {"inputs": inputs, "classes": None if data.labels is None else list(data.labels.classes)}


def _meaning(feature: Feature) -> dict[str, Any]:
    kind = feature.column.kind
    meaning: dict[str, Any] = {"kind": type(kind).__name__.lower()}
    if isinstance(kind, Time):
        return meaning | {"parts": list(kind.parts)}
    if not isinstance(feature, CategoryFeature):
        return meaning
    if feature.vocabulary is None:
        raise refused(feature.column.name, "its categories are hashed. Train with a vocabulary: leave out hash.")
    values = feature.vocabulary.values.to_pylist()
    return meaning | {"missing": MISSING, "unseen": UNSEEN, "first": FIRST, "values": values}


def _prepared(w: Writer, known: Preprocess, names: tuple[str, ...], shape: Shape) -> Value:
    """Samples of plain numbers: one column of arrays, or a column for each."""
    if len(names) == 1:
        x = w.input(names[0], shape)
    else:
        x = w.reshaped(w.joined([w.input(name, (1,)) for name in names]), shape)
    steps = [("Mul", "scale", np.array(known.scale))] if known.scale != 1 else []
    if known.mean is not None and known.std is not None:
        steps += [("Sub", "mean", known.mean), ("Div", "std", known.std)]
    for op, name, value in steps:
        x = w.node(op, [x.name, w.weight(f"input/{name}", value.astype(np.float32))], x.shape)
    return x


def _encoded(w: Writer, feature: Feature) -> Value:
    """An input for a column, and what `Feature.encode` makes of it."""
    name, part = feature.column.name, feature.part
    if isinstance(feature, CategoryFeature):
        return w.input(name, part.shape, INT64)
    if isinstance(feature, NumberFeature):
        return _number(w, feature, w.input(name, (1,)))
    if isinstance(feature, StepsFeature):
        x = w.input(name, (part.shape[0], 1))
        null = w.node("IsNaN", [x.name], x.shape)
        there = w.node("Cast", [w.node("Not", [null.name], x.shape).name], x.shape, to=FLOAT)
        z = _standardised(w, x, feature.mean, feature.std)
        return w.joined([_without(w, null, "zero", 0.0, z), there])
    return w.input(name, part.shape)  # sine and cosine of times, for which ONNX has no calendar


def _number(w: Writer, feature: NumberFeature, x: Value) -> Value:
    scale, name = cast(Number, feature.column.kind).scale, feature.column.name
    null = w.node("IsNaN", [x.name], x.shape)
    if scale == "bins":
        low, high = feature.range
        z = _standardised(w, x, feature.mean, feature.std)
        z = w.node("Clip", [z.name, _constant(w, f"{name}/low", low), _constant(w, f"{name}/high", high)], x.shape)
        place = _position(w, feature, x)
        return w.joined([_without(w, null, "missing", -1.0, place), _without(w, null, "zero", 0.0, z)])
    x = _without(w, null, f"{name}/fill", feature.fill, x)
    if scale == "standard":
        return _standardised(w, x, feature.mean, feature.std)
    if scale == "quantile":
        _, index, f = _place(w, feature, x)
        rank, rise = _gathered(w, feature, index, rank=feature.ranks[:-1], rise=np.diff(feature.ranks))
        return w.node("Add", [rank.name, w.node("Mul", [f.name, rise.name], (1,)).name], (1,))
    return x


def _position(w: Writer, feature: NumberFeature, x: Value) -> Value:
    """Bin + fraction."""
    at, _, f = _place(w, feature, x)
    return w.node("Add", [at.name, f.name], (1,))


def _place(w: Writer, feature: NumberFeature, x: Value) -> tuple[Value, Value, Value]:
    """The bin, also as an index, and the fraction. The bin is the number of inner knots that x has reached."""
    name, knots = feature.column.name, feature.knots
    at = w.node("GreaterOrEqual", [x.name, w.weight(f"{name}/knots", knots[1:-1])], (len(knots) - 2,))
    at = w.node("Cast", [at.name], at.shape, to=FLOAT)
    at = w.node("ReduceSum", [at.name, w.integers(1)], (1,), keepdims=1)
    index = w.node("Cast", [at.name], (1,), to=INT64)
    lower, share = _gathered(w, feature, index, lower=knots[:-1], share=1 / np.diff(knots))
    f = w.node("Mul", [w.node("Sub", [x.name, lower.name], (1,)).name, share.name], (1,))
    return at, index, w.node("Clip", [f.name, _constant(w, "zero", 0.0), _constant(w, "one", 1.0)], (1,))


def _gathered(w: Writer, feature: NumberFeature, index: Value, **tables: Array) -> list[Value]:
    """The entries of tables, one value for each bin, at the index."""
    weights = (w.weight(f"{feature.column.name}/{key}", values) for key, values in tables.items())
    return [w.node("Gather", [weight, index.name], (1,), axis=0) for weight in weights]


def _standardised(w: Writer, x: Value, mean: float, std: float) -> Value:
    y = w.node("Sub", [x.name, _constant(w, f"{x.name}/mean", mean)], x.shape)
    return w.node("Div", [y.name, _constant(w, f"{x.name}/std", std)], x.shape)


def _without(w: Writer, null: Value, name: str, value: float, x: Value) -> Value:
    """x, and this value where there is none."""
    return w.node("Where", [null.name, _constant(w, name, value), x.name], x.shape)


def _constant(w: Writer, name: str, value: float) -> str:
    return w.weight(name, np.array(value, np.float32))


def _one(loss: Loss) -> Loss:
    """The loss of one member, where the model is an ensemble."""
    return loss.loss if isinstance(loss, MemberMean) else loss


def _linked(w: Writer, loss: Loss, z: Value) -> Value:
    """Predictions of outputs, as `Loss.link` makes them."""
    if isinstance(loss, MemberMean):
        y = w.plain(_linked(w, loss.loss, z))
        return w.node("ReduceMean", [y.name, w.integers(1)], y.shape[1:], keepdims=0)
    if isinstance(loss, Standardized):
        y = w.node("Cast", [w.plain(z).name], z.shape, to=DOUBLE)
        ends = (z.shape[at:] for at in range(len(z.shape), -1, -1))
        entries = next(shape for shape in ends if math.prod(shape) == len(loss.std))  # members may stand before them
        for op, values in (("Mul", loss.std), ("Add", loss.mean)):
            y = w.node(op, [y.name, w.weight(f"output/{op}", np.array(values).reshape(entries), exact=True)], z.shape)
        return y
    if isinstance(loss, SoftmaxCrossEntropy):
        return w.node("Softmax", [w.plain(z).name], z.shape, axis=-1)
    if isinstance(loss, BinaryCrossEntropy):
        return w.node("Sigmoid", [z.name], z.shape, z.order)
    trial = np.linspace(-2, 2, 3 * math.prod(z.shape)).reshape(3, *z.shape)
    if not np.array_equal(loss.link(trial), trial):
        raise refused(loss, "how it makes predictions of outputs is not known in ONNX. Write sparkdl.nn.onnx.to_onnx?")
    return z
