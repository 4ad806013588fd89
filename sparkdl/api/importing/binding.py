"""Binding columns to the inputs of a PyTorch module or an ONNX network."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl._base.typing import Shape
from sparkdl.api.importing.column_types import (
    Column,
    open_task_examples,
    scales_arrays,
)
from sparkdl.api.registries import IMAGE_RULES
from sparkdl.api.specs import expect_image_files
from sparkdl.columns.kinds.tensors import RawString
from sparkdl.data import Number, PaddedTensor, Tensor
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.nn import OperatorGraph
from sparkdl.nn.imported import ImportRecord
from sparkdl.nn.operators.program import REFERENCE, Argument, Step, iter_references
from sparkdl.nn.zoo.families import MAX_IMAGE_SIDE
from sparkdl.read.io.arrow import get_logical_type

# The operators that pass integers on, and those whose results depend on their last digits.
KEEPING = {"add", "clamp", "getitem", "index", "reshape", "round", "select", "slice", "split", "sub", "to", "unbind"}
COUNTING = {"eq", "floor_divide", "fmod", "ne", "remainder"}


def recognize_images(data: Any, spec: DataSpec, graph: OperatorGraph | None) -> DataSpec:
    """Return the spec with the options that a single feature column of image files needs. A graph fixes their size."""
    if (expected := expect_image_files(spec)) is spec or (graph is not None and len(graph.in_shape) != 3):
        return spec
    sized = spec if graph is None else replace(spec, shape=spec.shape or graph.in_shape)
    source = open_task_examples(data, spec).select(expected)
    for field in source.get_fields(spec.features):
        sized = IMAGE_RULES["files"](sized, source, get_logical_type(field.type), None, MAX_IMAGE_SIDE)
    return spec if sized.image == "none" else sized


def describe_onnx_network(record: ImportRecord, spec: DataSpec) -> tuple[DataSpec, OperatorGraph]:
    """Return the spec with the network's input shape, and a graph without steps that has its inputs and outputs."""
    if spec.shape is not None and tuple(spec.shape) != tuple(record.in_shape):
        raise ConfigError(
            f"data.shape must be the imported network's input shape {record.in_shape}; got {spec.shape}. For images "
            "(height, width, channels), import the file with channels_last=True."
        )
    shapes = record.inputs if len(record.inputs) == len(spec.features) else (record.in_shape,)
    if len(shapes) == 1 and not spec.columns and spec.numbers is None:
        spec = replace(spec, shape=record.in_shape or None)
    inputs = [Argument(f"input:{i}", shape) for i, shape in enumerate(shapes)]
    outputs = [Argument(f"output:{i}", shape) for i, shape in enumerate(record.outputs)]
    return spec, OperatorGraph(inputs, outputs, (), ())


def check_preprocessing(spec: DataSpec) -> None:
    """Raise ConfigError if the spec asks for preprocessing that an imported network cannot take."""
    if spec.target_mean is not None or spec.target_center is not None:
        raise ConfigError(
            "The targets of a PyTorch module are not rescaled, so data.target_mean and data.target_center do not "
            "apply. Remove them, and scale the label column instead."
        )
    if spec.image != "none" and spec.shape is None:
        raise ConfigError("A PyTorch module needs the size of its images. Set data.shape to (height, width, channels).")
    for name, kind in [*spec.columns.items(), ("data.numbers", spec.numbers or Number())]:
        is_plain_number = isinstance(kind, Number) and kind.scale not in ("bins", "asinh")
        if not (is_plain_number or isinstance(kind, Tensor | PaddedTensor | RawString)):
            raise ConfigError(
                'A PyTorch module takes the column kinds "tensor", "padded_tensor" and "number" without bins or '
                f"asinh; {name!r} has {kind}. Encode the column first, for example with StringIndexer."
            )


def list_declared_shapes(spec: DataSpec) -> dict[str, Shape]:
    """Return the shape of one row's value for each feature whose shape the spec declares."""
    shapes = {name: kind.shape for name, kind in spec.columns.items() if isinstance(kind, Tensor)}
    return {spec.features[0]: spec.shape, **shapes} if spec.shape and len(spec.features) == 1 else shapes


def check_feature(column: Column, spec: DataSpec) -> Column:
    """Return a feature column with the type that its declaration gives it. Raise DataError if it is not numeric."""
    kind = spec.columns.get(column.name)
    element = column.element
    shape = column.shape
    if isinstance(kind, PaddedTensor):
        if not column.lengths:
            raise DataError(f"column {column.name!r} has type {column.arrow_type}, but must hold lists of numbers.")
        shape = (shape[0], *kind.shape)
    if isinstance(kind, Tensor | PaddedTensor):
        element = kind.dtype if kind.dtype in ("int64", "bool") else "float"
    elif kind is not None or spec.image != "none":
        element = "float"
    elif element in ("string", "other"):
        raise DataError(
            f"column {column.name!r} has type {column.arrow_type}, but a PyTorch module takes numbers or arrays of "
            "numbers. Convert it first, for example with StringIndexer or a tokenizer."
        )
    elif scales_arrays(spec) and len(spec.features) == 1:
        element = "float"
    return column._replace(element=element, shape=shape)


def take_channels_last(graph: OperatorGraph, shape: Shape) -> OperatorGraph:
    """Let a network for images (C, H, W) take them as they are decoded and augmented, (H, W, C)."""
    name = f"{graph.inputs[0].name}:channels_last"
    first = Step(graph.inputs[0].name, "permute", (REFERENCE + name, (0, 3, 1, 2)))
    changed = replace(graph.map_steps(lambda steps: (first, *steps)), inputs=[Argument(name, shape)])
    return changed.with_initial_values(vars(graph)["_initial_values"])


def keep_integers(spec: DataSpec, features: Sequence[Column], graph: OperatorGraph, is_needed: bool) -> DataSpec:
    """Return a spec that rejects integers that float32 would round, in columns whose exact values the graph needs.

    With `is_needed`, this applies to all integer columns that feed float inputs.
    """
    if scales_arrays(spec) or spec.numbers or any(len(x.shape) > 1 for x in graph.inputs if graph.in_shape == x.shape):
        return spec
    kinds = {}
    for column, x in zip(features, _match_columns_to_inputs(features, graph.inputs) or (), strict=False):
        has_integers = column.element == "int64" or column.arrow_type == pa.null()
        if has_integers and x.dtype == "float" and x.varying_axis is None and (is_needed or _needs_digits(x, graph)):
            kinds[column.name] = Tensor(column.shape, rounds_integers=False)
    return replace(spec, columns=kinds | dict(spec.columns))


def _needs_digits(x: Argument, graph: OperatorGraph) -> bool:
    """Return whether a graph needs the exact values of the input x: it uses them as IDs, or takes their differences."""
    kept = {x.name}
    for step in graph.steps:
        count = sum(name in kept for name in iter_references(step.args))
        is_cast = step.operator == "to" and step.args[1] in ("int32", "int64")
        if count and (is_cast or step.operator in COUNTING or (step.operator, count) == ("sub", 2)):
            return True
        if count and step.operator in KEEPING:
            kept.add(step.name)
    return False


def declare_inputs(spec: DataSpec, features: Sequence[Column], graph: OperatorGraph, float_dtype: Any) -> DataSpec:
    """Return a spec whose features are the graph's inputs: one array of floats, or else one `Tensor` per column."""
    owners = _match_columns_to_inputs(features, graph.inputs)
    if owners is None:
        raise ConfigError(
            f"The network takes inputs of the shapes {[x.shape for x in graph.inputs]} per row; the columns "
            f"{', '.join(spec.features)} have {[column.shape for column in features]}. Correct data.features."
        )
    is_one_array = len(graph.inputs) == 1 and not graph.pads_inputs and not (features[1:] and features[0].shape)
    if is_one_array and graph.inputs[0].dtype == "float" and not spec.columns and spec.numbers is None:
        return replace(spec, shape=spec.shape or features[0].shape or None)
    if scales_arrays(spec) or (spec.shape and len(graph.inputs) > 1):
        raise ConfigError(
            "data.standardize, data.mean, data.scale and data.shape apply to a single input of floats, without "
            "data.columns. Give a single array its shape with data.shape instead, or remove them. In data.columns, "
            'the kind "number" standardizes a scalar column.'
        )
    kinds: dict[str, Any] = {}
    for column, x in zip(features, owners, strict=True):
        dtype: Any = float_dtype if x.dtype == "float" else "bool" if x.dtype == "bool" else "int64"
        is_number = x.dtype == "float" and not column.shape
        kinds[column.name] = spec.numbers if spec.numbers and is_number else Tensor(column.shape, dtype)
        if x.varying_axis is not None:
            kinds[column.name] = PaddedTensor(x.shape[1:], dtype, x.padding)
    if spec.numbers is not None and spec.numbers not in kinds.values():
        raise ConfigError("data.numbers applies to scalar inputs of floats, but the module has none. Remove it.")
    return replace(spec, columns=kinds | dict(spec.columns), numbers=None, shape=None)


def _match_columns_to_inputs(features: Sequence[Column], inputs: Sequence[Argument]) -> list[Argument] | None:
    """Return the input of each column, or None unless each input is one column or several of the same shape."""
    owners: list[Argument] = []
    for x in inputs:
        shape = features[len(owners)].shape if len(owners) < len(features) else ()
        count, rest = divmod(math.prod(x.shape), math.prod(shape)) if x.varying_axis is None else (1, 0)
        if rest or [column.shape for column in features[len(owners) :][:count]] != [shape] * count:
            return None
        owners += [x] * count
    return owners if len(owners) == len(features) else None
