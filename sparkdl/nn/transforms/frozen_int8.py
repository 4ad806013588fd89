"""Int8 products with the frozen weights of a model in training, in the forward and in the backward pass.

The parameter vector is unchanged, so strategies and checkpoints need no special case.
"""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from sparkdl._base.resources import available_cpus
from sparkdl._base.typing import Array
from sparkdl.nn.layout import FrozenParameters
from sparkdl.nn.model import Model
from sparkdl.nn.transforms.quantize import MIN_DIM, list_dense_weights
from sparkdl.ops.hadamard import RotatedInt8Matrix
from sparkdl.ops.int8 import Int8Matrix

MAX_THREADS = 8  # each holds several copies of a matrix


@dataclass(frozen=True, eq=False)
class _TwoWayMatrix(Int8Matrix):
    """An int8 matrix with its transpose `T`, which is quantized separately because scales belong to columns."""

    T: Int8Matrix


@dataclass(frozen=True, eq=False)
class _RotatedTwoWayMatrix(_TwoWayMatrix, RotatedInt8Matrix):
    """The same for a layer whose inputs have outliers."""


class _QuantizedParameters(FrozenParameters):
    """Frozen parameters with int8 matrices. The exact matrices are not pickled, so workers never receive them."""

    def __init__(self, exact: FrozenParameters, matrices: Mapping[str, Int8Matrix]) -> None:
        super().__init__({**exact, **matrices}, copy=False)
        self._exact = exact

    @property
    def exact(self) -> FrozenParameters:
        return self._exact

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(FrozenParameters, copy=False), (self._values,)


def quantize_frozen_weights(model: Model, known: Mapping[str, Any] | None = None) -> Model:
    """Return a model with the same parameter vector, whose large frozen dense matrices are int8. It is idempotent.

    `known` holds the constants of a model that was quantized from the same weights. Its int8 matrices are reused.
    """
    frozen = model.layout.constants
    matrices = {name: W for name, W in (known or {}).items() if isinstance(W, Int8Matrix) and name in frozen}
    outliers = {
        name: has_outliers
        for name, has_outliers in list_dense_weights(model.net, model.in_shape)
        if name not in matrices and isinstance(frozen.get(name), np.ndarray) and min(frozen[name].shape) >= MIN_DIM
    }
    with ThreadPoolExecutor(min(MAX_THREADS, available_cpus())) as pool:
        quantized = pool.map(_quantize_both_ways, map(frozen.get, outliers), outliers.values())
        matrices |= dict(zip(outliers, quantized, strict=True))
    return replace(model, constants=_QuantizedParameters(frozen, matrices)) if matrices else model


def _quantize_both_ways(W: Array, has_outliers: bool) -> _TwoWayMatrix:
    both, one = (_RotatedTwoWayMatrix, RotatedInt8Matrix) if has_outliers else (_TwoWayMatrix, Int8Matrix)
    return both(**vars(one.quantize(W)), T=one.quantize(W.T.copy()))
