"""Export a trained model and its preprocessing to ONNX, with a JSON sidecar that describes the inputs."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.fields import check_choice
from sparkdl._base.typing import Array, Shape
from sparkdl.api.filesystem import resolve_output_filesystem
from sparkdl.api.inference._onnx_statistics import describe_time_inputs, emit_target_statistics, list_exported_features
from sparkdl.api.inference.inputs import build_crop_matrices
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.base import Feature
from sparkdl.columns.kinds.numeric import choose_float_dtype, is_lossy_in_float32
from sparkdl.data import DataInfo
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.threshold import DecisionThreshold
from sparkdl.interop.onnx.common import DOUBLE, FLOAT, INT64, ExportedTensor, GraphOutput
from sparkdl.interop.onnx.emit_tabular import emit_tabular_input
from sparkdl.interop.onnx.write import emit_network
from sparkdl.interop.onnx.writer import GraphWriter, build_export_error
from sparkdl.nn import (
    AsinhScaled,
    BinaryCrossEntropy,
    Focal,
    Loss,
    MemberMean,
    Model,
    PerPixel,
    PerStep,
    SoftmaxCrossEntropy,
    Standardized,
    fuse_for_inference,
    unfreeze,
)
from sparkdl.nn.losses.regression import MAX_LOG_MEAN, LogLinkLoss, Quantile
from sparkdl.nn.losses.standardized import MAX_ASINH
from sparkdl.storage.outputs import require_replaceable_file, write_file
from sparkdl.storage.records import has_json_keys
from sparkdl.tasks.lifecycle import Network
from sparkdl.tasks.registry import get_task

FORMAT_VERSION = 1  # of the sidecar
ELEMENT_TYPES = {"float32": FLOAT, "int64": INT64, "float64": DOUBLE}


def write_onnx_files(model: Model, params: Array, data: DataInfo, path: str, input_dtype: str, overwrite: bool) -> None:
    """Write the ONNX file and its sidecar, as `TrainedModel.save_onnx` describes."""
    check_choice("save_onnx", "input_dtype", input_dtype, ("auto", "float32", "float64"))
    files = resolve_output_filesystem(path)
    consent: dict[str, Any] = {"overwrite": overwrite, "option": "overwrite=True"}
    require_replaceable_file(files, path, _is_onnx_export, **consent)
    require_replaceable_file(files, f"{path}.json", _is_onnx_sidecar, **consent)
    proto, sidecar = export_with_sidecar(model, params, data, input_dtype)
    write_file(files, path, proto.SerializeToString(), _is_onnx_export, **consent)
    write_file(files, f"{path}.json", json.dumps(sidecar, indent=1).encode(), _is_onnx_sidecar, **consent)


def _is_onnx_export(content: bytes) -> bool:
    return content.startswith(b"\x12\x07sparkdl", 2)  # the field producer_name, after ir_version


def _is_onnx_sidecar(content: bytes) -> bool:
    return has_json_keys(content, "inputs", "classes", "missing_markers")


def export_with_sidecar(model: Model, params: Array, data: DataInfo, input_dtype: str) -> tuple[Any, dict[str, Any]]:
    """Build the `onnx.ModelProto` and the sidecar for `TrainedModel.save_onnx`."""
    sidecar = describe_inputs(data, input_dtype)
    writer = GraphWriter()
    dtypes = _choose_input_dtypes(data, input_dtype)
    if isinstance(data.preprocess, TableEncoder):
        for feature in data.preprocess.used_features:
            name = feature.column.name
            part = feature.emit_onnx(_ColumnExporter(writer, name, dtypes[name]))
            writer.parts[name] = _emit_cast(writer, part, "float64", "float32") if dtypes[name] == "float64" else part
        emit_target_statistics(writer, data.preprocess)
        x = emit_tabular_input(writer, data.preprocess.shape)
    else:
        x = _emit_preprocess(writer, data.preprocess, dtypes, data.shape, build_crop_matrices(data))
    task = get_task(data, model.loss)
    outputs = task.emit_onnx_outputs(writer, Network(*unfreeze(model, params)), data, x)
    graph_outputs = dict(outputs or {"output": _emit_predictions(writer, model, params, x)})
    if data.threshold is not None and not outputs:
        graph_outputs["prediction"] = _emit_decisions(writer, graph_outputs["output"].tensor, data.threshold)
        sidecar |= {"threshold": data.threshold.value, "positive": data.threshold.positive}
    proto = writer.build_with_outputs(graph_outputs)
    if outputs:
        columns = (list(output.columns) for output in outputs.values())
        sidecar["outputs"] = {info.name: names for info, names in zip(proto.graph.output, columns, strict=True)}
        sidecar["threshold"] = task.get_threshold(model.loss, data)
    return proto, sidecar


def _emit_predictions(writer: GraphWriter, model: Model, params: Array, x: ExportedTensor) -> GraphOutput:
    loss = model.loss.loss if isinstance(model.loss, MemberMean) else model.loss
    z = emit_network(writer, *fuse_for_inference(*unfreeze(model, params)), x)
    element_type = DOUBLE if isinstance(loss, Standardized | Quantile | AsinhScaled) else FLOAT
    return GraphOutput(_emit_output_activation(writer, model.loss, z), element_type)


def _emit_decisions(writer: GraphWriter, y: ExportedTensor, threshold: DecisionThreshold) -> GraphOutput:
    """Add ONNX nodes that apply a decision threshold. They give class indices (N,), or 0 or 1 for each tag (N, K)."""

    def emit(op: str, *operands: ExportedTensor | Array) -> ExportedTensor:
        names = [
            x.name if isinstance(x, ExportedTensor) else writer.add_weight(f"{op}/decision_{i}", x, keep_dtype=True)
            for i, x in enumerate(operands)
        ]
        return writer.add_node(op, names, y.shape)

    if threshold.positive is not None and y.shape in ((), (1,)):
        y = writer.reshape(y, (1,))
        y = writer.concatenate([emit("Sub", np.array(1, np.float32), y), y])
    y = _emit_cast(writer, y, "float32", "float64")
    is_reached = emit("GreaterOrEqual", y, np.array(threshold.value))
    if threshold.positive is None:
        return GraphOutput(_emit_cast(writer, is_reached, "bool", "int64"), INT64)
    extreme = emit("Where", is_reached, np.array(2.0), np.array(-1.0))
    scores = emit("Where", np.arange(y.shape[0]) == threshold.positive, extreme, y)
    return GraphOutput(writer.add_node("ArgMax", [scores.name], (), axis=1, keepdims=0), INT64)


def describe_inputs(data: DataInfo, input_dtype: str = "auto") -> dict[str, Any]:
    """Build the JSON metadata saved beside an ONNX model: each input's dtype and encoding, and the classes."""
    dtypes = _choose_input_dtypes(data, input_dtype).items()
    inputs: dict[str, dict[str, Any]] = {name: {"kind": "number", "dtype": dtype} for name, dtype in dtypes}
    if isinstance(data.preprocess, TableEncoder):
        for feature in list_exported_features(data.preprocess):
            inputs[feature.column.name] |= _describe_feature_encoding(feature)
        inputs |= describe_time_inputs(data.preprocess)
    return {
        "format_version": FORMAT_VERSION,
        "inputs": inputs,
        "missing_markers": list(data.spec.missing),
        "classes": list(data.classes) or None,
        **({"label_unit": data.spec.label_unit} if data.spec.label_unit else {}),
    }


def _describe_feature_encoding(feature: Feature) -> dict[str, Any]:
    details = {"column": feature.column.origin} if feature.column.origin else {}
    details |= {key: value for key in ("unit", "amounts") if (value := getattr(feature.column.kind, key, ""))}
    try:
        return {"kind": type(feature.column.kind).__name__.lower(), **details, **feature.describe_onnx_input()}
    except NotImplementedError as e:
        raise build_export_error(feature.column.name, str(e)) from None


def _choose_input_dtypes(data: DataInfo, requested: str) -> dict[str, str]:
    """Choose the dtype of each ONNX input. "auto" uses float64 only where float32 loses too much precision."""
    preprocess = data.preprocess
    names = data.spec.features
    if isinstance(preprocess, TableEncoder):
        return {feature.column.name: feature.choose_onnx_dtype(requested) for feature in preprocess.used_features}
    # Consumers of a model without declared scaling pass float32.
    mean = None if data.has_default_scaling else preprocess.mean
    std = preprocess.std
    lossy = np.broadcast_to(mean is not None and std is not None and is_lossy_in_float32(mean, std), data.shape)
    by_column = np.asarray(lossy.reshape(len(names), -1).any(axis=1))
    return {name: choose_float_dtype(requested, each) for name, each in zip(names, by_column, strict=True)}


def _emit_cast(writer: GraphWriter, x: ExportedTensor, source: str, target: str) -> ExportedTensor:
    return x if source == target else writer.add_node("Cast", [x.name], x.shape, to=ELEMENT_TYPES[target])


def _emit_preprocess(
    writer: GraphWriter, preprocess: Preprocess, dtypes: dict[str, str], shape: Shape, crop: Sequence[Array]
) -> ExportedTensor:
    """Add the ONNX inputs and feature scaling nodes of a model whose features are all numeric."""
    dtype = "float64" if "float64" in dtypes.values() else "float32"
    column_shape = shape if len(dtypes) == 1 else (1,)
    inputs = ((writer.add_input(name, column_shape, ELEMENT_TYPES[own]), own) for name, own in dtypes.items())
    columns = [_emit_cast(writer, column, own, dtype) for column, own in inputs]
    x = columns[0] if len(columns) == 1 else writer.reshape(writer.concatenate(columns), shape)
    for axis, matrix in enumerate(crop):
        constant = writer.add_weight(f"input/crop{axis}", matrix.astype(dtype), keep_dtype=True)
        x = writer.reshape(x, (*shape[: axis + 1], math.prod(shape[axis + 1 :])))
        x = writer.add_node("MatMul", [constant, x.name], x.shape)
    steps = [("Mul", "scale", np.array(preprocess.scale))] if preprocess.scale != 1 else []
    if preprocess.mean is not None and preprocess.std is not None:
        steps += [("Sub", "mean", preprocess.mean), ("Div", "std", preprocess.std)]
    raw = x
    for op, name, value in steps:
        constant = writer.add_weight(f"input/{name}", value.astype(dtype), keep_dtype=True)
        x = writer.add_node(op, [x.name, constant], x.shape)
    if preprocess.keeps_padding:
        sizes = writer.add_node("Abs", [raw.name], shape)
        totals = writer.add_node("ReduceSum", [sizes.name, writer.add_int_constant(-1)], (*shape[:-1], 1), keepdims=1)
        time_axis = writer.add_weight("input/time_axis", np.array(1, np.int64), keep_dtype=True)
        totals = writer.add_node("CumSum", [totals.name, time_axis], totals.shape)
        is_used = writer.add_node("Sign", [totals.name], totals.shape)
        x = writer.add_node("Mul", [x.name, is_used.name], shape)
    return _emit_cast(writer, x, dtype, "float32")


@dataclass
class _ColumnExporter:
    """Builds the ONNX input and the preprocessing nodes of one column, in the input's dtype. See `OnnxColumn`."""

    writer: GraphWriter
    name: str
    dtype: str

    def add_input(self, shape: Shape) -> ExportedTensor:
        self.x = self.writer.add_input(self.name, shape, ELEMENT_TYPES[self.dtype])
        return self.x

    def concatenate(self, *parts: ExportedTensor) -> ExportedTensor:
        return self.writer.concatenate(list(parts))

    def matmul(self, x: ExportedTensor, matrix: Array) -> ExportedTensor:
        return self.writer.add_node("MatMul", [x.name, self._add_constant(matrix)], matrix.shape[1:])

    def cast_mask(self, mask: ExportedTensor) -> ExportedTensor:
        return _emit_cast(self.writer, mask, "bool", self.dtype)

    def asinh(self, x: ExportedTensor) -> ExportedTensor:
        y = self.emit("Asinh", _emit_cast(self.writer, x, self.dtype, "float32"))  # onnxruntime has none for doubles
        return _emit_cast(self.writer, y, "float32", self.dtype)

    def interpolate(self, x: ExportedTensor, knots: Array, values: Array) -> ExportedTensor:
        """Emit ONNX nodes for piecewise linear interpolation, equal to `np.interp(x, knots, values)`."""
        reached = self.writer.add_node("GreaterOrEqual", [x.name, self._add_constant(knots[1:-1])], (len(knots) - 2,))
        ones = _emit_cast(self.writer, reached, "bool", "float32")
        count = self.writer.add_node("ReduceSum", [ones.name, self.writer.add_int_constant(1)], (1,))
        index = _emit_cast(self.writer, count, "float32", "int64")
        bin_tables = (knots, np.diff(knots), values, np.diff(values))
        lower, width, base, rise = (self.emit("Gather", per_bin, index) for per_bin in bin_tables)
        fraction = self.emit("Clip", self.emit("Div", self.emit("Sub", x, lower), width), 0.0, 1.0)
        return self.emit("Add", base, self.emit("Mul", fraction, rise))

    def emit(self, op: str, *operands: ExportedTensor | Array | float) -> ExportedTensor:
        names = [x.name if isinstance(x, ExportedTensor) else self._add_constant(x) for x in operands]
        return self.writer.add_node(op, names, self.x.shape)

    def _add_constant(self, value: Array | float) -> str:
        name = f"{self.x.name}/constant_{len(self.writer.weights)}"
        return self.writer.add_weight(name, np.array(value, self.dtype), keep_dtype=True)


def _emit_sort(writer: GraphWriter, x: ExportedTensor) -> ExportedTensor:
    """Add an ONNX node that sorts the last axis of `x` in ascending order."""
    count = writer.add_int_constant(x.shape[-1])
    return writer.add_multi_output_node("TopK", [x.name, count], [(x.shape, x.order)] * 2, axis=-1, largest=0)[0]


def _emit_target_scaling(
    writer: GraphWriter, y: ExportedTensor, scale: Sequence[float], shift: Sequence[float], name: str
) -> ExportedTensor:
    """Add the nodes of `y * scale + shift`, with one factor and one term per target."""
    suffixes = (y.shape[at:] for at in range(len(y.shape), -1, -1))
    target_shape = next(shape for shape in suffixes if math.prod(shape) == len(scale))  # skips the ensemble axis
    for op, values in (("Mul", scale), ("Add", shift)):
        constant = writer.add_weight(f"{name}/{op}", np.array(values).reshape(target_shape), keep_dtype=True)
        y = writer.add_node(op, [y.name, constant], y.shape)
    return y


def _emit_output_activation(writer: GraphWriter, loss: Loss, z: ExportedTensor) -> ExportedTensor:
    """Add the ONNX nodes, such as softmax, that turn the network outputs `z` into predictions for this loss."""
    if isinstance(loss, MemberMean):
        y = writer.restore_axis_order(_emit_output_activation(writer, loss.loss, z))
        return writer.add_node("ReduceMean", [y.name, writer.add_int_constant(1)], y.shape[1:], keepdims=0)
    if isinstance(loss, Standardized):
        y = writer.add_node("Cast", [writer.restore_axis_order(z).name], z.shape, to=DOUBLE)
        return _emit_target_scaling(writer, y, loss.std, loss.mean, "output")
    if isinstance(loss, AsinhScaled):
        t = writer.restore_axis_order(_emit_output_activation(writer, loss.loss, z))
        t = writer.add_node("Cast", [t.name], z.shape, to=DOUBLE)
        bounds = [writer.add_weight(f"asinh/clip_{s}", np.array(s * MAX_ASINH), keep_dtype=True) for s in (-1, 1)]
        t = writer.add_node("Clip", [t.name, *bounds], z.shape)
        # onnxruntime has no Sinh for doubles.
        negated = writer.add_node("Neg", [t.name], z.shape)
        powers = [writer.add_node("Exp", [x.name], z.shape).name for x in (t, negated)]
        doubled = writer.add_node("Sub", powers, z.shape)
        return _emit_target_scaling(writer, doubled, [width / 2 for width in loss.width], loss.center, "asinh")
    if isinstance(loss, Quantile):
        y = _emit_sort(writer, writer.add_node("Cast", [writer.restore_axis_order(z).name], z.shape, to=DOUBLE))
        for op, constant in (("Mul", np.array(float(loss.std))), ("Add", np.add(loss.mean, loss.offsets or 0.0))):
            operand = writer.add_weight(f"output/{op}", np.asarray(constant), keep_dtype=True)
            y = writer.add_node(op, [y.name, operand], z.shape)
        return _emit_sort(writer, y)
    if isinstance(loss, LogLinkLoss):
        bounds = [writer.add_weight(f"output/clip_{sign}", np.array(sign * MAX_LOG_MEAN)) for sign in (-1, 1)]
        clipped = writer.add_node("Clip", [writer.restore_axis_order(z).name, *bounds], z.shape)
        y = writer.add_node("Exp", [clipped.name], z.shape)
        return writer.add_node("Mul", [y.name, writer.add_weight("output/Mul", np.array(loss.scale))], z.shape)
    if isinstance(loss, PerPixel | PerStep):
        z = writer.restore_axis_order(z)
        if isinstance(loss, PerPixel) and loss.channels_first:
            z = writer.add_node("Transpose", [z.name], loss.infer_prediction_shape(z.shape), perm=[0, 2, 3, 1])
        return _emit_output_activation(writer, loss.loss, z)
    if isinstance(loss, SoftmaxCrossEntropy | Focal):
        return writer.add_node("Softmax", [writer.restore_axis_order(z).name], z.shape, axis=-1)
    if isinstance(loss, BinaryCrossEntropy):
        return writer.add_node("Sigmoid", [z.name], z.shape, z.order)
    probe = np.linspace(-2, 2, 3 * math.prod(z.shape)).reshape(3, *z.shape)
    if not np.array_equal(loss.to_predictions(probe), probe):
        raise build_export_error(
            loss, "its link function is unknown. Export the raw network with sparkdl.nn.onnx.to_onnx."
        )
    return z
