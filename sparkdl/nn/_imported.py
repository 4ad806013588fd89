"""What an imported network carries besides its configuration. None of it is compared or saved."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.nn.layer import Layer, ParamSpec


class ImportRecord(NamedTuple):
    """The sample shape that a network was imported for, and the warning to give when it is trained, or ""."""

    in_shape: Shape
    warning: str


def attach_import(net: Layer, values: Mapping[str, Array], record: ImportRecord) -> Layer:
    """Return an equal container or `OperatorGraph` whose initializers give these values, by parameter name."""
    result = copy.copy(net)
    vars(result).update(_initial_values=values, _import_record=record)
    return result


def get_import_record(net: object) -> ImportRecord | None:
    """Return the record of a network from `from_onnx`, or None for anything else."""
    return getattr(net, "_import_record", None)


def use_imported_values(net: Layer, specs: dict[str, ParamSpec]) -> dict[str, ParamSpec]:
    """Replace the initializers in `specs` by the network's imported values, where the shapes agree."""
    values = getattr(net, "_initial_values", {})
    return specs | {
        name: specs[name]._replace(init=partial(_return_value, value))
        for name, value in values.items()
        if name in specs and value.shape == tuple(specs[name].shape)
    }


def _return_value(value: Array, rng: np.random.Generator, shape: Shape) -> Array:
    return value
