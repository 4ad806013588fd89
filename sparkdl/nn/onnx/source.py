"""An ONNX file as it is found: its nodes, its weights, and the sizes of its inputs. Whatever is damaged is refused."""

from __future__ import annotations

import math
import os
from typing import Any, NamedTuple

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.onnx.common import library
from sparkdl.nn.onnx.operator import STANDARD

__all__ = ["LARGEST", "Source", "opened"]

NODES = 20_000  # that a model may have: the largest known have a fifth of it
LARGEST = 1 << 28  # entries of a sample, anywhere in the net: 1 GiB in float32


class Source(NamedTuple):
    """A model, its weights, the sizes of a sample of each input, and how many rows it is for: 0 for any number."""

    graph: Any
    opset: int
    weights: dict[str, Array]
    inputs: dict[str, Shape]
    rows: int


def opened(source: Any, in_shape: Shape | None, rows: int | None) -> Source:
    """The model in a file, in bytes, or at hand. Raises ValueError where it is none, or not a whole one."""
    model = _load(source)
    if len(model.graph.node) > NODES:
        raise InvalidValueError(f"from_onnx: the model has {len(model.graph.node)} nodes; at most {NODES} are read.")
    opset = next((v.version for v in model.opset_import if v.domain in STANDARD), 1)
    if not 0 < opset <= (newest := library().defs.onnx_opset_version()):
        raise InvalidValueError(
            f"from_onnx: the model is of version {opset}; the package onnx here knows {newest}. Update it?"
        )
    weights = {tensor.name: _weight(tensor) for tensor in model.graph.initializer}
    inputs = [i for i in model.graph.input if i.name not in weights]
    names = ", ".join(str(i.name) for i in inputs)
    if not inputs:
        raise InvalidValueError("from_onnx: the model has no input.")
    if in_shape is not None and len(inputs) > 1:
        raise InvalidValueError(f"from_onnx: in_shape is for models with one input; this one has {names}.")
    dims = {i.name: [d.dim_value for d in i.type.tensor_type.shape.dim] for i in inputs}
    counts = [0 if in_shape is not None and not sizes else _taken(name, sizes, rows) for name, sizes in dims.items()]
    shapes = {name: tuple(in_shape or sizes) for name, sizes in dims.items()}
    for name, shape in shapes.items():
        if not all(n > 0 for n in shape):
            raise InvalidValueError(f"from_onnx: {name} leaves sizes open (0 in {list(shape)}). Give in_shape.")
        if math.prod(shape) > LARGEST:
            raise InvalidValueError(
                f"from_onnx: {name} has {math.prod(shape)} entries a sample; at most {LARGEST} are read."
            )
    if len(set(counts) - {0}) > 1:
        raise InvalidValueError(
            f"from_onnx: the inputs {names} are for different numbers of rows: {sorted(set(counts))}."
        )
    return Source(model.graph, opset, weights, shapes, max(counts))


def _taken(name: str, sizes: list[int], rows: int | None) -> int:
    """The number of rows, which is taken out of the sizes, in place."""
    if rows is None:
        return 1
    if not 0 <= rows < len(sizes):
        raise InvalidValueError(
            f"from_onnx: {name} {tuple(sizes)} has no axis {rows} of rows. If it is a sample: rows=None."
        )
    return sizes.pop(rows)


def _load(source: Any) -> Any:
    onnx = library()
    if not isinstance(source, bytes | str | os.PathLike):
        return source
    name = f"{len(source)} bytes" if isinstance(source, bytes) else str(source)
    try:
        model = onnx.load_model_from_string(source) if isinstance(source, bytes) else onnx.load(source)
    except OSError:
        raise
    except Exception as e:  # protobuf's errors have no public class
        raise InvalidValueError(f"from_onnx: {name}: this is no ONNX model, or not a whole one ({e}).") from e
    if not model.graph.output:
        raise InvalidValueError(f"from_onnx: {name}: this is no ONNX model, or not a whole one: it has no output.")
    return model


def _weight(tensor: Any) -> Array:
    try:
        array: Array = library().numpy_helper.to_array(tensor)
    except Exception as e:  # of many classes, as the fault may be
        raise InvalidValueError(f"from_onnx: the weight {tensor.name!r} {tuple(tensor.dims)} is damaged ({e}).") from e
    return array
