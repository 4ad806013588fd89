"""Export a trained model and its preprocessing to ONNX, with a JSON sidecar that describes the inputs."""

from __future__ import annotations

import math
from typing import Any, cast

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.data import DataInfo, Number, Preprocess, TableEncoder
from sparkdl.data.tabular.column_types import Time
from sparkdl.data.tabular.features import (
    ROUNDS,
    CategoryFeatureEncoder,
    Feature,
    NumberFeatureEncoder,
    SequenceFeatureEncoder,
    TimeFeatureEncoder,
)
from sparkdl.data.tabular.vocabulary import FIRST, MISSING, UNSEEN
from sparkdl.nn import (
    BinaryCrossEntropy,
    Loss,
    MemberMean,
    Model,
    SoftmaxCrossEntropy,
    Standardized,
    fuse_for_inference,
    unfreeze,
)
from sparkdl.nn.losses.regression import MAX_LOG_MEAN, LogLinkLoss, Quantile
from sparkdl.nn.onnx.common import ExportedTensor
from sparkdl.nn.onnx.emit_tabular import emit_tabular_input
from sparkdl.nn.onnx.write import emit_network
from sparkdl.nn.onnx.writer import GraphWriter, build_export_error

__all__ = ["describe_inputs", "export_model"]

FORMAT_VERSION = 1  # of the sidecar
FLOAT, INT64, DOUBLE = 1, 7, 11  # ONNX element types
ELEMENT_TYPES = {"float32": FLOAT, "int64": INT64, "float64": DOUBLE}
# Largest acceptable float32 rounding step, relative to a column's standard deviation and to its typical bin width.
MAX_STD_ROUNDING, MAX_BIN_ROUNDING = 1e-4, 1e-3


def export_model(model: Model, params: Array, data: DataInfo, input_dtype: str = "auto") -> Any:
    """Build the `onnx.ModelProto` for `TrainedModel.save_onnx`."""
    writer, dtypes = GraphWriter(), _choose_input_dtypes(data, input_dtype)
    if isinstance(data.preprocess, TableEncoder):
        for feature in data.preprocess.features:
            writer.parts[feature.column.name] = _emit_feature_input(writer, feature, dtypes[feature.column.name])
        x = emit_tabular_input(writer, data.preprocess.shape)
    else:
        x = _emit_preprocess(writer, data.preprocess, dtypes, data.shape)
    loss = model.loss.loss if isinstance(model.loss, MemberMean) else model.loss
    z = emit_network(writer, *fuse_for_inference(*unfreeze(model, params)), x)
    return writer.build_model_proto(
        _emit_output_activation(writer, model.loss, z), DOUBLE if isinstance(loss, Standardized | Quantile) else FLOAT
    )


def describe_inputs(data: DataInfo, input_dtype: str = "auto") -> dict[str, Any]:
    """Build the JSON metadata saved beside an ONNX model: each input's dtype and encoding, and the classes."""
    inputs = {
        name: {"kind": "number", "dtype": dtype} for name, dtype in _choose_input_dtypes(data, input_dtype).items()
    }
    if isinstance(data.preprocess, TableEncoder):
        for feature in data.preprocess.features:
            inputs[feature.column.name] |= _describe_feature_encoding(feature)
    return {
        "format_version": FORMAT_VERSION,
        "inputs": inputs,
        "missing_markers": list(data.spec.missing),
        "classes": None if data.labels is None else list(data.labels.classes),
    }


def _describe_feature_encoding(feature: Feature) -> dict[str, Any]:
    if feature.column.is_variable_length:
        raise build_export_error(feature.column.name, "text, image and sparse vector columns have no ONNX equivalent.")
    kind = feature.column.kind
    entry: dict[str, Any] = {"kind": type(kind).__name__.lower()}
    if isinstance(feature, TimeFeatureEncoder) and feature.knots:
        entry["trend"] = {"microseconds": list(feature.knots), "values": feature.trend_values_at_quantiles.tolist()}
    if isinstance(kind, Time):
        return entry | {
            "parts": list(kind.parts),
            "periods": [ROUNDS[p] for p in kind.parts],
            "zone": kind.zone or None,
        }
    if not isinstance(feature, CategoryFeatureEncoder):
        return entry
    if feature.vocabulary is None:
        raise build_export_error(
            feature.column.name, "its categories are hashed. Train without hash, so that it has a vocabulary."
        )
    values = feature.vocabulary.values.to_pylist()
    return entry | {"missing": MISSING, "unseen": UNSEEN, "first": FIRST, "values": values}


def _choose_input_dtypes(data: DataInfo, requested: str) -> dict[str, str]:
    """Choose the dtype of each ONNX input. "auto" uses float64 only where float32 loses too much precision."""
    preprocess, names = data.preprocess, data.spec.features
    dtypes, lossy = dict.fromkeys(names, "float32"), dict[str, bool]()
    if isinstance(preprocess, TableEncoder):
        dtypes |= {f.column.name: "int64" for f in preprocess.features if isinstance(f, CategoryFeatureEncoder)}
        numeric = (f for f in preprocess.features if isinstance(f, NumberFeatureEncoder | SequenceFeatureEncoder))
        lossy = {feature.column.name: _needs_float64(feature) for feature in numeric}
    else:
        mean, std = (
            (0.0, 1.0) if preprocess.mean is None or preprocess.std is None else (preprocess.mean, preprocess.std)
        )
        coarse = np.broadcast_to(_estimate_float32_spacing(mean) > MAX_STD_ROUNDING * std, data.shape)
        lossy = dict(zip(names, np.asarray(coarse.reshape(len(names), -1).any(axis=1)), strict=True))
    return dtypes | {
        name: "float64" for name in lossy if requested == "float64" or (requested == "auto" and lossy[name])
    }


def _needs_float64(feature: NumberFeatureEncoder | SequenceFeatureEncoder) -> bool:
    scale = getattr(feature.column.kind, "scale", "standard")
    if isinstance(feature, NumberFeatureEncoder) and scale in ("bins", "quantile"):
        rounding = _estimate_float32_spacing(feature.knots[1:]) / np.diff(feature.knots)
        if np.median(rounding) > MAX_BIN_ROUNDING or rounding.max() >= 1:
            return True
    return scale != "none" and bool(_estimate_float32_spacing(feature.mean) > MAX_STD_ROUNDING * feature.std)


def _estimate_float32_spacing(x: Array | float) -> Array:
    """Return an upper bound on the distance between neighboring float32 values around x."""
    return np.asarray(np.abs(x) * float(np.finfo(np.float32).eps))


def _emit_cast(writer: GraphWriter, x: ExportedTensor, source: str, target: str) -> ExportedTensor:
    return x if source == target else writer.add_node("Cast", [x.name], x.shape, to=ELEMENT_TYPES[target])


def _emit_preprocess(
    writer: GraphWriter, preprocess: Preprocess, dtypes: dict[str, str], shape: Shape
) -> ExportedTensor:
    """Add the ONNX inputs and feature scaling nodes of a model whose features are all numeric."""
    dtype, column_shape = "float64" if "float64" in dtypes.values() else "float32", shape if len(dtypes) == 1 else (1,)
    columns = [
        _emit_cast(writer, writer.add_input(name, column_shape, ELEMENT_TYPES[input_dtype]), input_dtype, dtype)
        for name, input_dtype in dtypes.items()
    ]
    x = columns[0] if len(columns) == 1 else writer.reshape(writer.concatenate(columns), shape)
    steps = [("Mul", "scale", np.array(preprocess.scale))] if preprocess.scale != 1 else []
    if preprocess.mean is not None and preprocess.std is not None:
        steps += [("Sub", "mean", preprocess.mean), ("Div", "std", preprocess.std)]
    for op, name, value in steps:
        x = writer.add_node(
            op, [x.name, writer.add_weight(f"input/{name}", value.astype(dtype), keep_dtype=True)], x.shape
        )
    return _emit_cast(writer, x, dtype, "float32")


def _emit_feature_input(writer: GraphWriter, feature: Feature, dtype: str) -> ExportedTensor:
    """Add the ONNX input of one feature column, and the nodes that preprocess it as in training."""
    name, part = feature.column.name, feature.input_spec
    if isinstance(feature, NumberFeatureEncoder):
        return _emit_cast(
            writer, _NumericColumnExporter(writer, name, (1,), dtype).encode_number(feature), dtype, "float32"
        )
    if isinstance(feature, SequenceFeatureEncoder):
        return _emit_cast(
            writer,
            _NumericColumnExporter(writer, name, (part.shape[0], 1), dtype).encode_sequence(feature),
            dtype,
            "float32",
        )
    return writer.add_input(name, part.shape, ELEMENT_TYPES[dtype])  # the caller encodes categories and times


class _NumericColumnExporter:
    """Builds the ONNX input and the preprocessing nodes of one numeric column, in the input's dtype."""

    def __init__(self, writer: GraphWriter, name: str, shape: Shape, dtype: str) -> None:
        self.writer, self.dtype = writer, dtype
        self.x = writer.add_input(name, shape, ELEMENT_TYPES[dtype])
        self.missing = self._emit_operator("IsNaN", self.x)

    def encode_sequence(self, feature: SequenceFeatureEncoder) -> ExportedTensor:
        """Emit ONNX nodes that encode each time step as [standardized value, 1], or [0, 0] if missing."""
        present = _emit_cast(self.writer, self._emit_operator("Not", self.missing), "bool", self.dtype)
        return self.writer.concatenate(
            [self._emit_missing_value_fill(self._emit_standardization(self.x, feature), 0.0), present]
        )

    def encode_number(self, feature: NumberFeatureEncoder) -> ExportedTensor:
        """Add ONNX nodes that encode a scalar column.

        Missing values are filled in before scaling. A binned column instead gives a bin position and a standardized
        value, which are filled in last, with -1 and 0.
        """
        scale = cast(Number, feature.column.kind).scale
        if scale == "bins":
            z = self._emit_operator("Clip", self._emit_standardization(self.x, feature), *feature.clip_bounds)
            position = self._emit_interpolation(self.x, feature.knots, np.arange(len(feature.knots)))
            return self.writer.concatenate(
                [self._emit_missing_value_fill(position, -1.0), self._emit_missing_value_fill(z, 0.0)]
            )
        x = self._emit_missing_value_fill(self.x, feature.fill)
        if scale == "quantile":
            return self._emit_interpolation(x, feature.knots, feature.ranks)
        return self._emit_standardization(x, feature) if scale == "standard" else x

    def _emit_interpolation(self, x: ExportedTensor, knots: Array, values: Array) -> ExportedTensor:
        """Emit ONNX nodes for piecewise linear interpolation, equal to `np.interp(x, knots, values)`."""
        reached = self.writer.add_node("GreaterOrEqual", [x.name, self._add_constant(knots[1:-1])], (len(knots) - 2,))
        count = self.writer.add_node(
            "ReduceSum",
            [_emit_cast(self.writer, reached, "bool", "float32").name, self.writer.add_int_constant(1)],
            (1,),
        )
        index = _emit_cast(self.writer, count, "float32", "int64")
        lower, width, base, rise = (
            self._emit_operator("Gather", per_bin, index)
            for per_bin in (knots, np.diff(knots), values, np.diff(values))
        )
        fraction = self._emit_operator(
            "Clip", self._emit_operator("Div", self._emit_operator("Sub", x, lower), width), 0.0, 1.0
        )
        return self._emit_operator("Add", base, self._emit_operator("Mul", fraction, rise))

    def _emit_standardization(
        self, x: ExportedTensor, feature: NumberFeatureEncoder | SequenceFeatureEncoder
    ) -> ExportedTensor:
        return self._emit_operator("Div", self._emit_operator("Sub", x, feature.mean), feature.std)

    def _emit_missing_value_fill(self, x: ExportedTensor, value: float) -> ExportedTensor:
        return self._emit_operator("Where", self.missing, value, x)

    def _emit_operator(self, op: str, *operands: ExportedTensor | Array | float) -> ExportedTensor:
        names = [x.name if isinstance(x, ExportedTensor) else self._add_constant(x) for x in operands]
        return self.writer.add_node(op, names, self.x.shape)

    def _add_constant(self, value: Array | float) -> str:
        return self.writer.add_weight(
            f"{self.x.name}/constant_{len(self.writer.weights)}", np.array(value, self.dtype), keep_dtype=True
        )


def _emit_sort(writer: GraphWriter, x: ExportedTensor) -> ExportedTensor:
    """Add an ONNX node that sorts the last axis of `x` in ascending order."""
    return writer.add_multi_output_node(
        "TopK", [x.name, writer.add_int_constant(x.shape[-1])], [(x.shape, x.order)] * 2, axis=-1, largest=0
    )[0]


def _emit_output_activation(writer: GraphWriter, loss: Loss, z: ExportedTensor) -> ExportedTensor:
    """Add the ONNX nodes, such as softmax, that turn the network outputs `z` into predictions for this loss."""
    if isinstance(loss, MemberMean):
        y = writer.restore_axis_order(_emit_output_activation(writer, loss.loss, z))
        return writer.add_node("ReduceMean", [y.name, writer.add_int_constant(1)], y.shape[1:], keepdims=0)
    if isinstance(loss, Standardized):
        y = writer.add_node("Cast", [writer.restore_axis_order(z).name], z.shape, to=DOUBLE)
        suffixes = (z.shape[at:] for at in range(len(z.shape), -1, -1))
        target_shape = next(shape for shape in suffixes if math.prod(shape) == len(loss.std))  # skips the ensemble axis
        for op, values in (("Mul", loss.std), ("Add", loss.mean)):
            y = writer.add_node(
                op,
                [y.name, writer.add_weight(f"output/{op}", np.array(values).reshape(target_shape), keep_dtype=True)],
                z.shape,
            )
        return y
    if isinstance(loss, Quantile):
        y = _emit_sort(writer, writer.add_node("Cast", [writer.restore_axis_order(z).name], z.shape, to=DOUBLE))
        for op, constant in (("Mul", np.array(float(loss.std))), ("Add", np.add(loss.mean, loss.offsets or 0.0))):
            y = writer.add_node(
                op, [y.name, writer.add_weight(f"output/{op}", np.asarray(constant), keep_dtype=True)], z.shape
            )
        return _emit_sort(writer, y)
    if isinstance(loss, LogLinkLoss):
        bounds = [writer.add_weight(f"output/clip_{sign}", np.array(sign * MAX_LOG_MEAN)) for sign in (-1, 1)]
        y = writer.add_node(
            "Exp", [writer.add_node("Clip", [writer.restore_axis_order(z).name, *bounds], z.shape).name], z.shape
        )
        return writer.add_node("Mul", [y.name, writer.add_weight("output/Mul", np.array(loss.scale))], z.shape)
    if isinstance(loss, SoftmaxCrossEntropy):
        return writer.add_node("Softmax", [writer.restore_axis_order(z).name], z.shape, axis=-1)
    if isinstance(loss, BinaryCrossEntropy):
        return writer.add_node("Sigmoid", [z.name], z.shape, z.order)
    probe = np.linspace(-2, 2, 3 * math.prod(z.shape)).reshape(3, *z.shape)
    if not np.array_equal(loss.to_predictions(probe), probe):
        raise build_export_error(
            loss, "its link function is unknown. Export the raw network with sparkdl.nn.onnx.to_onnx."
        )
    return z
