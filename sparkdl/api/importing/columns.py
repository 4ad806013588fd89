"""The feature columns of a network that was trained elsewhere, and their preprocessing, without any training rows."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label
from sparkdl.api.importing.binding import (
    check_feature,
    check_preprocessing,
    declare_inputs,
    list_declared_shapes,
    recognize_images,
)
from sparkdl.api.importing.column_types import Column, describe_columns
from sparkdl.api.inference.inputs import convert_dicts_to_dataframe
from sparkdl.api.registries import IMAGE_RULES
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.base import ColumnStats, TableColumn
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.data import DataInfo, Number, PaddedTensor
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.spec import DataSpec, decode_like_torchvision, imply_pixel_scale
from sparkdl.data.stats.finalize import build_channel_normalizer
from sparkdl.errors import ConfigError
from sparkdl.nn import Layer, OperatorGraph
from sparkdl.nn.operators.program import Argument
from sparkdl.read.io.arrow import get_logical_type, is_binary_type
from sparkdl.read.source.frames import is_instance
from sparkdl.read.source.opening import open_source

LIST_LENGTH = 8  # the length at which lists of varying length are exported if there are no example rows
MIN_PIXELS = 64  # of an array that may be an image
SOURCES = {"int64": "whole", "string": "text"}
SHAPE_REMEDY = 'Pass a few rows as example=..., or one row\'s shape, as in spec={"shape": (224, 224, 3)} for images.'


class Network(NamedTuple):
    """An imported network.

    Attributes:
        net: The layers, which start at the imported weights.
        graph: An operator graph with the same inputs and outputs as `net`.
        sample: The outputs (N, ...) for a few random rows.
        ends_in_sigmoid: Whether a sigmoid computes the outputs.
        module: A copy of the PyTorch module, without its weights.
        final_operator: The result of `name_final_operator`, if `graph` does not show it.
        classes: The class labels that an ONNX file names.
    """

    net: Layer
    graph: OperatorGraph
    sample: Array
    ends_in_sigmoid: bool
    module: Any = None
    final_operator: str = ""
    classes: Sequence[Label] = ()


def describe_features(spec: DataSpec, example: Any, guesses: Mapping[str, Argument]) -> tuple[DataSpec, list[Column]]:
    """Determine the shape and type of each feature. Return the spec with its image options, and the feature columns.

    Shapes and types come from the rows in `example`. Without `example`, they come from the spec or else from `guesses`,
    and default to a single number. A wrong guess cannot change a prediction, because scoring checks each row's shape.
    """
    if spec.standardize or spec.numbers or any(isinstance(kind, Number) for kind in spec.columns.values()):
        raise ConfigError(
            'from_pretrained has no training rows for the statistics of data.standardize or the kind "number". Set '
            "data.mean and data.std to the values that the network was trained with."
        )
    unlabeled = spec.for_scoring()
    if example is None:
        if spec.image == "none" and len(spec.features) == 1 and (spec.shape or ())[2:] in ((1,), (3,), (4,)):
            spec = replace(spec, image="encoded")
        columns = [_assume_column(name, spec, guesses.get(name, Argument(name, ()))) for name in spec.features]
    else:
        rows = _convert_example(example, unlabeled)
        found = recognize_images(rows, unlabeled, None)
        spec = replace(spec, image=found.image, shape=found.shape, pixel_range=found.pixel_range)
        columns = describe_columns(rows, found, spec.features, list_declared_shapes(spec))
    check_preprocessing(spec)
    return IMAGE_RULES["cropping"](spec, None), [check_feature(column, spec) for column in columns]


def _convert_example(example: Any, spec: DataSpec) -> Any:
    if is_instance(example, "torch", "Tensor"):
        example = example.numpy(force=True)
    elif isinstance(example, Mapping | list):
        example = convert_dicts_to_dataframe(example)
    return open_source(example, spec)


def _assume_column(name: str, spec: DataSpec, guess: Argument) -> Column:
    shape = list_declared_shapes(spec).get(name)
    varies = isinstance(spec.columns.get(name), PaddedTensor) or (shape is None and guess.varying_axis is not None)
    element: Any = guess.dtype if shape is None else "float"
    if varies:
        return Column(name, element, (LIST_LENGTH, *guess.shape[1:]), pa.null(), (1, LIST_LENGTH))
    return Column(name, element, guess.shape if shape is None else shape, pa.null())


def describe_data(spec: DataSpec, features: Sequence[Column], graph: OperatorGraph) -> DataInfo:
    """Build the `DataInfo`, including the preprocessing, for feature columns that are the inputs of `graph`."""
    spec = replace(spec, standardize_target=False, arguments={})  # the graph has bound the columns
    spec = declare_inputs(spec, features, graph, spec.dtype)
    if spec.columns:
        no_stats = ColumnStats(np.empty(0), np.empty(0), np.empty(0), None, 0)
        kinds: list[Any] = [spec.columns[name] for name in spec.features]
        sources: list[Any] = [SOURCES.get(getattr(kind, "dtype", "string"), "number") for kind in kinds]
        columns = map(TableColumn, spec.features, kinds, sources)
        encoder = TableEncoder(tuple(column.kind.fit(column, no_stats) for column in columns))
        return DataInfo(spec, encoder.shape, (), (), (), encoder)
    shape = tuple(graph.in_shape) or (1,)
    if spec.image != "none":
        spec = decode_like_torchvision(spec)
    element = unnest(get_logical_type(features[0].arrow_type))[1]
    if spec.image != "none" or element == pa.uint8() or is_binary_type(element):
        spec = imply_pixel_scale(spec)
    may_be_bytes = element == pa.null() or pa.types.is_integer(element)
    if may_be_bytes and math.prod(features[0].shape) >= MIN_PIXELS and imply_pixel_scale(spec) is not spec:
        raise ConfigError(
            "mean and std describe values from 0 to 1, but the arrays may hold pixels from 0 to 255. Add "
            '"scale": 1 / 255 to spec if they do, or else "scale": 1.'
        )
    if spec.image != "none" and spec.mean is None and spec.scale is None:
        raise ConfigError(
            'A network for images needs the scale of its pixels. Add "scale": 1 / 255 to spec for pixels from 0 to 1, '
            'as after torchvision\'s ToTensor, or "scale": 1 for pixels from 0 to 255.'
        )
    preprocess = Preprocess(spec.dtype, spec.resolved_scale)
    if spec.mean is not None and spec.std is not None:
        preprocess = build_channel_normalizer(spec, spec.mean, spec.std, shape)
    return DataInfo(spec, shape, (), (), (), preprocess)
