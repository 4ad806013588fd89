"""Conversion of weights between the tensors of transformers and the parameters of sparkdl's layers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn import ParamSpec
from sparkdl.nn.layers.text_readers import TOKEN_TABLE
from sparkdl.nn.transforms.fold import merge_adapters
from sparkdl.pretrained.architectures import TensorMapping


def from_transformers(
    tensors: dict[str, Array], mappings: Iterable[TensorMapping], specs: Mapping[str, ParamSpec]
) -> dict[str, Array]:
    """Convert Hugging Face tensors to sparkdl parameters, removing each used tensor from `tensors`.

    Raise ValueError if a tensor is missing or has the wrong shape.
    """
    weights = {}
    for name, sources, axes, shape, _, offset in mappings:
        if missing := [source for source in sources if source not in tensors]:
            raise InvalidValueError(
                f"the weights have no floating-point tensor {missing[0]}, which the architecture in config.json "
                "requires. The weights and config.json must come from the same model"
            )
        parts = [tensors.pop(source) for source in sources]
        padding_row = [np.zeros_like(parts[0][:1])] if name == TOKEN_TABLE else []
        value = np.concatenate([*padding_row, *parts]) if padding_row or len(parts) > 1 else parts[0]
        value = value.transpose(axes) if axes else value
        if value.shape != (shape or specs[name].shape):
            raise InvalidValueError(
                f"the shape {parts[0].shape} of {sources[0]} does not match config.json. The weights and config.json "
                "must come from the same model"
            )
        weights[name] = np.ascontiguousarray(value + offset if offset else value).reshape(specs[name].shape)
    return weights


def to_transformers(weights: Mapping[str, Array], mappings: Iterable[TensorMapping]) -> dict[str, Array]:
    """Convert sparkdl parameters to tensors with Hugging Face's names and layouts."""
    tensors = dict[str, Array]()
    for name, sources, axes, shape, shares, offset in mappings:
        value = weights[name][1:] if name == TOKEN_TABLE else weights[name]
        value = (value - offset if offset else value).reshape(shape or value.shape)
        value = value.transpose(np.argsort(axes).tolist()) if axes else value
        ends = np.cumsum(shares or [1] * len(sources))
        parts = np.split(np.ascontiguousarray(value), len(value) * ends[:-1] // ends[-1])
        tensors.update(zip(sources, parts, strict=True))
        if name.endswith("/var"):  # PyTorch's BatchNorm also stores a step count
            tensors[sources[0].replace("running_var", "num_batches_tracked")] = np.zeros((), np.int64)
    return tensors


def merge_lora_adapters(weights: Mapping[str, Array]) -> dict[str, Array]:
    """Return float32 parameters in which each LoRA adapter is added to its weight matrix and removed."""
    return merge_adapters({name: np.asarray(value, np.float32) for name, value in weights.items()})


def _get_folder(tensor_name: str) -> str:
    """Return the subfolder, such as "2_Dense/", with which a tensor's name begins, or "" for the main model."""
    return tensor_name[: tensor_name.rfind("/") + 1]
