"""Names and shapes of a model's parameters as views of one flat vector."""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Mapping
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._base.limits import MAX_PARAMETERS
from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError
from sparkdl.nn.initializers import initialize_in_place, skip_draws
from sparkdl.nn.layer import Params, ParamSpec
from sparkdl.nn.param_tree import ParamTree
from sparkdl.ops.int8 import Int8Matrix


class ParameterSegment(NamedTuple):
    """The position of one parameter in the flat vector: `vec[start:stop].reshape(shape)`.

    Args:
        name: The parameter's path, such as `dense_0/W`.
        start: Index of its first element in the vector.
        stop: One past the index of its last element.
        shape: Shape of the parameter array.
        trainable: False for a buffer, such as BatchNorm's running statistics.
    """

    name: str
    start: int
    stop: int
    shape: tuple[int, ...]
    trainable: bool


class FrozenParameters(Mapping[str, Any]):
    """Read-only mapping from the names of frozen parameters to their values: arrays or int8-quantized matrices.

    Without `copy`, it refers to the given arrays, which must never change.
    """

    def __init__(self, values: Mapping[str, Array | Int8Matrix], *, copy: bool = True) -> None:
        convert = np.array if copy else np.asarray
        self._values = {n: value if isinstance(value, Int8Matrix) else convert(value) for n, value in values.items()}

    @property
    def exact(self) -> FrozenParameters:
        """The parameter values before any quantization for training. The trained model stores these values."""
        return self

    def __getitem__(self, name: str) -> Any:
        """Return a frozen parameter as a read-only view or an int8 matrix."""
        value = self._values[name]
        if isinstance(value, Int8Matrix):
            return value
        value = value.view()
        value.flags.writeable = False
        return value

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, FrozenParameters) or self._values.keys() != other._values.keys():
            return False
        return all(np.array_equal(value, other._values[name]) for name, value in self._values.items())

    def __hash__(self) -> int:
        return hash(frozenset(self._values))


class Layout:
    """Mapping from parameter names to segments of one flat vector, with trainable parameters before buffers.

    Args:
        specs: The parameter declarations, in order.
        constants: Frozen parameters. They are not part of the vector, so training never sends or updates them.

    Attributes:
        segments: The segments of all parameters in the vector.
        trainable_segments: The segments that the optimizer updates.
        size: Length of the vector.
        num_trainable: Length of its trainable prefix.
    """

    def __init__(self, specs: Mapping[str, ParamSpec], constants: FrozenParameters | None = None) -> None:
        self.constants = FrozenParameters({}) if constants is None else constants
        unfrozen = ((name, spec) for name, spec in specs.items() if name not in self.constants)
        ordered = sorted(unfrozen, key=lambda item: not item[1].trainable)  # stable: keeps the layers' order
        segments, offset = [], 0
        for name, spec in ordered:
            stop = offset + math.prod(spec.shape)
            segments.append(ParameterSegment(name, offset, stop, tuple(spec.shape), spec.trainable))
            offset = stop
        if offset > MAX_PARAMETERS:
            largest = max(segments, key=lambda s: s.stop - s.start)
            raise ConfigError(
                f"A model may have at most {MAX_PARAMETERS:,} parameters; got {offset:,}. Largest: {largest.name} "
                f"with shape {largest.shape}. Reduce that layer's size (such as model.hidden, model.members or "
                "model.dim), or the hash, size or dim of its column in data.columns."
            )
        self.segments = tuple(segments)
        self.size = offset
        self.trainable_segments = tuple(s for s in segments if s.trainable)
        self.num_trainable = max((s.stop for s in self.trainable_segments), default=0)
        self._specs = dict(ordered)

    def with_resized_embeddings(self, rows: Mapping[str, int]) -> Layout:
        """Change the length of the first axis of some parameters, such as embedding tables.

        Args:
            rows: The new number of rows, by parameter name. Other parameters keep their shapes.

        Returns:
            A new `Layout` with the parameters' positions in the flat vector recomputed.
        """
        specs = dict(self._specs)
        for name in specs.keys() & rows.keys():
            specs[name] = specs[name]._replace(shape=(rows[name], *specs[name].shape[1:]))
        return Layout(specs, self.constants)

    @property
    def num_parameters(self) -> int:
        """Total number of parameter values, including frozen ones."""
        return self.size + sum(int(value.size) for value in self.constants.values())

    def view_by_name(self, vec: Array) -> dict[str, Array]:
        """Split a flat vector into one array per parameter, without copying.

        Args:
            vec: A flat parameter or gradient vector with at least `size` elements.

        Returns:
            A dict from parameter name to a view of `vec`. Frozen parameters are not included.
        """
        return {s.name: vec[s.start : s.stop].reshape(s.shape) for s in self.segments}

    def view_by_layer(self, vec: Array) -> dict[str, Any]:
        """Arrange a flat vector as nested dicts of parameter arrays, without copying.

        Args:
            vec: A flat parameter or gradient vector with at least `size` elements.

        Returns:
            Views of `vec` and the frozen parameters, nested by layer, as in `tree["dense_0"]["W"]`.
        """
        nodes = [root := ParamTree()]
        for parent, key, segment in self._tree_entries:
            if segment is None:
                nodes.append(nodes[parent].setdefault(key, ParamTree()))
            else:
                nodes[parent][key] = vec[segment.start : segment.stop].reshape(segment.shape)
                if not segment.trainable:
                    nodes[parent].buffers |= {key}
        for name, value in self.constants.items():
            root.set_by_path(name, value).constants |= {name.rpartition("/")[2]}
        return root

    @cached_property
    def _tree_entries(self) -> list[tuple[int, str, ParameterSegment | None]]:
        """The entries of the nested parameter dicts, as (index of the parent dict, key, parameter or None for a dict).

        Every training step builds these dicts three times, so the parameter names are split only once.
        """
        entries, dict_indices = list[tuple[int, str, ParameterSegment | None]](), dict[tuple[int, str], int]()
        for segment in self.segments:
            (*path, leaf), parent = segment.name.split("/"), 0
            for key in path:
                if (parent, key) not in dict_indices:
                    dict_indices[parent, key] = len(dict_indices) + 1
                    entries.append((parent, key, None))
                parent = dict_indices[parent, key]
            entries.append((parent, leaf, segment))
        return entries

    def init(self, rng: np.random.Generator, dtype: DTypeLike = np.float32, *, skip: Container[str] = ()) -> Array:
        """Draw every parameter from its initializer, in the order of the flat vector.

        Args:
            rng: Random generator to draw the values from.
            dtype: Floating-point type of the parameters.
            skip: Names of parameters to leave undefined. The others get the same values as without it.

        Returns:
            A new parameter vector of shape (size,).
        """
        vec = np.empty(self.size, dtype)
        for name, view in self.view_by_name(vec).items():
            initialize = skip_draws if name in skip else initialize_in_place
            initialize(view, self._specs[name].init, rng)
        return vec

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each parameter by name, in the order of the flat parameter vector."""
        return {s.name: s.shape for s in self.segments}


def has_frozen_parameter(p: Params, *names: str) -> bool:
    """Return whether any of the named parameters in a layer's parameter dict `p` is frozen (not trained)."""
    return isinstance(p, ParamTree) and not p.constants.isdisjoint(names)


def view_segment(vec: Array, segment: ParameterSegment) -> Array:
    """Return one parameter's part of a flat vector in the parameter's shape, without copying."""
    return vec[segment.start : segment.stop].reshape(segment.shape)
