"""Optimization of a network for inference, by fusing layers and packing weights, with a cache of the result."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.precision import uses_bfloat16
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.nn.layer import Layer, Params
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.ops.int8 import Int8Matrix, has_int8_kernel
from sparkdl.ops.int8_conv import isolate_rows
from sparkdl.ops.packed_weights import compute_checksum

MIN_MADDS = 1_000_000  # per sample; smaller networks do not repay loading more kernels
MIN_REUSE = 2  # multiply-adds per weight, without which checking the weights takes longer than packing saves
PLAIN_LAYERS_FACTOR = 16  # of that limit, for nested layers, which neither transpose weights nor copy at merges
MAX_FLOATS = 1 << 26  # a larger network is not copied; its wide products gain little


def has_fusable_products(net: Layer, in_shape: Shape) -> bool:
    """Return whether a network has imported or Conv2D layers, the only ones that gain from fusion for inference."""
    return any(layer.is_imported or type(layer) is Conv2D for layer, _ in iter_layers(net, in_shape))


class Preparation:
    """Optimizes a network for inference if that is faster, and caches the result until the weights change."""

    def __init__(self, net: Layer, in_shape: Shape) -> None:
        self._net = net
        self._in_shape = in_shape
        self._madds = net.estimate_cost(in_shape).madds if has_fusable_products(net, in_shape) else 0
        is_graph = any(layer.is_imported or type(layer) is Graph for layer, _ in iter_layers(net, in_shape))
        self._min_reuse = MIN_REUSE * (1 if is_graph else PLAIN_LAYERS_FACTOR)
        self._lock = threading.Lock()
        self._checksums: list[tuple[Any, int]] | None = None
        self._prepared = net

    def __reduce__(self) -> tuple[Any, ...]:
        return Preparation, (self._net, self._in_shape)

    @contextmanager
    def use(self, p: Params, weights: Collection[Any], *, is_wanted: bool = True) -> Iterator[Layer]:
        """Yield the network to run with the parameters `p`: the optimized one if wanted and faster, else the original.

        `p` must consist of the arrays in `weights`, or of views of them.
        """
        floats = [W for W in weights if not isinstance(W, Int8Matrix)]
        is_prepared = is_wanted and self._gains(weights, sum(W.size for W in floats))
        with isolate_rows(weights, always=is_prepared):
            yield self._refresh(p, floats) if is_prepared else self._net

    def _gains(self, weights: Iterable[Any], floats: int) -> bool:
        if self._madds < max(MIN_MADDS, self._min_reuse * floats) or floats > MAX_FLOATS:
            return False
        if any(W.dtype != np.float32 or (isinstance(W, Int8Matrix) and W.version == 1) for W in weights):
            return False
        return has_int8_kernel(np.float32) and not uses_bfloat16(np.dtype(np.float32))  # the tiles are tuned for AVX2

    def _refresh(self, p: Params, floats: Sequence[Array]) -> Layer:
        from sparkdl.nn.transforms.prepare import prepare_network  # imports all operators

        # The prepared network keeps views of some weights, so equal values at another address do not suffice.
        checksums = [(W.__array_interface__["data"][0], compute_checksum(W)) for W in floats]
        with self._lock:
            if checksums != self._checksums:
                self._checksums, self._prepared = None, self._net  # frees the old weights first
                self._prepared = prepare_network(self._net, p)
                self._checksums = checksums
            return self._prepared
