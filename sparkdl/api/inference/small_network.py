"""The forward pass of a small network on a few rows, whose time is mostly the overhead of Python calls."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array
from sparkdl.nn import Ctx, Layer, Model
from sparkdl.nn.preparation import MIN_MADDS

MAX_ROWS = 16
MAX_WEIGHTS = 1 << 17  # each call compares them with the prepared ones
INFERENCE = Ctx(keep=False)


class SmallNetwork:
    """Computes `model.predict_raw` with low overhead, for up to `max_rows` rows.

    It runs a fused copy of the network, which is rebuilt whenever `params` changes.
    """

    def __init__(self, model: Model, params: Array) -> None:
        self._model = model
        self._params = params
        self._prepared: tuple[bytes | None, Layer] = None, model.net
        self.max_rows = 0
        is_float32 = params.dtype == np.float32 and model.precision == "float32" and not model.constants
        if is_float32 and 0 < params.size <= MAX_WEIGHTS and not isinstance(model.in_shape, Inputs):
            madds = model.net.estimate_cost(model.in_shape).madds
            self.max_rows = min(MAX_ROWS, MIN_MADDS // (madds + 1))

    def __reduce__(self) -> tuple[Any, ...]:
        return SmallNetwork, (self._model, self._params)

    def __call__(self, x: Array) -> Array:
        model = self._model
        model._check_input(x)
        weights, net = self._prepared
        if (current := self._params.tobytes()) != weights:
            from sparkdl.nn.transforms.prepare import prepare_network  # imports all operators

            net = prepare_network(model.net, model.layout.view_by_layer(self._params.copy()), packs=False)
            self._prepared = current, net
        with model.use_arithmetic():
            z = net.forward({}, x.astype(np.float32, copy=False), INFERENCE)[0]
        return np.array(z, getattr(model.net, "output_dtype", "") or np.float32, order="C")
