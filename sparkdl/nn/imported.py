"""What an imported network carries besides its configuration. None of it is compared or saved."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.layer import Layer, ParamSpec


class ImportRecord(NamedTuple):
    """What a fit needs to know about a network from `from_onnx`.

    Attributes:
        in_shape: The shape of one sample, with several inputs flattened and concatenated.
        inputs: The sample shape of each input of the file.
        outputs: The sample shape of each output.
        warning: What to report when the network is trained, or "".
        is_whole: Whether the fit received the `ImportedNetwork` itself rather than its `net`. If so, the columns are
            treated as for a PyTorch module. Otherwise any preprocessing is accepted.
        needs_exact_integers: Whether the file computes with inputs that float32 would round.
    """

    in_shape: Shape
    inputs: tuple[Shape, ...]
    outputs: tuple[Shape, ...]
    warning: str
    is_whole: bool = False
    needs_exact_integers: bool = False


def attach_import(net: Layer, values: Mapping[str, Array], record: ImportRecord) -> Layer:
    """Return an equal container or `OperatorGraph` whose initializers give these values, by parameter name."""
    result = copy.copy(net)
    vars(result).update(_initial_values=values, _import_record=record)
    return result


def drop_imported_values(net: Layer) -> Layer:
    """Return an equal network that no longer holds the weights of its source."""
    if "_initial_values" not in getattr(net, "__dict__", ()):
        return net
    result = copy.copy(net)
    vars(result)["_initial_values"] = {}
    return result


def get_import_record(net: object) -> ImportRecord | None:
    """Return the record of a network from `from_onnx`, or None for anything else."""
    return getattr(net, "_import_record", None)


def use_imported_values(net: Layer, specs: dict[str, ParamSpec]) -> dict[str, ParamSpec]:
    """Replace the initializers in `specs` by the network's imported values, where the shapes agree."""
    values = getattr(net, "_initial_values", {})
    fitting = [name for name, value in values.items() if name in specs and value.shape == tuple(specs[name].shape)]
    return specs | {name: specs[name]._replace(init=partial(_return_value, values[name])) for name in fitting}


def _return_value(value: Array, rng: np.random.Generator, shape: Shape) -> Array:
    return value
