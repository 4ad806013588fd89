"""The job sizes below which NumPy is faster than compiling the numba kernels and then running them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from sparkdl._base.typing import Shape
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D, Conv1DTranspose
from sparkdl.nn.layers.conv3d import Conv3D
from sparkdl.nn.layers.recurrent import GRU, LSTM, SimpleRNN
from sparkdl.ops.int8 import Int8Matrix

SMALL_FIT_S = 3.0  # estimated, for one network on one worker
SMALL_SCORING_WORK = 4e10  # operations, about 0.5 s
SMALL_REQUEST_WORK = 5e9  # for values in memory, whose call may be one of many
# In NumPy, dense layers and transformers take about a third longer, but these layers several times as long.
SLOW_LAYERS = (Conv1D, Conv1DTranspose, Conv2D, Conv2DTranspose, Conv3D, GRU, LSTM, SimpleRNN)
SLOW_LAYERS_SHARE = 1 / 15


def count_small_rows(
    operations: float, weights: Iterable[Mapping[str, object]], work: float = SMALL_SCORING_WORK
) -> float:
    """Return how many rows fit into a budget of `work` at `operations` per row. Return 0 if any weight is int8."""
    has_int8 = any(isinstance(W, Int8Matrix) for named in weights for W in named.values())
    return 0 if has_int8 else work / max(operations, 1)


def scale_limit(limit: float, net: Layer, in_shape: Shape) -> float:
    """Scale `limit`, the largest fit of dense layers that uses NumPy, down for networks that NumPy runs slowly."""
    is_slow = any(layer.is_imported or isinstance(layer, SLOW_LAYERS) for layer, _ in iter_layers(net, in_shape))
    return limit * SLOW_LAYERS_SHARE if is_slow else limit
