"""The layers that combine other layers."""

from __future__ import annotations

from torch import Tensor

from sparkdl.device.lowering import Tensors, lowers, run_layer
from sparkdl.device.passes import Pass, Rows
from sparkdl.nn.containers.sequential import Sequential, assign_layer_names


@lowers(Sequential, takes_rows=True)
def _run_sequence(layer: Sequential, p: Tensors, x: Rows, c: Pass) -> Rows:
    for name, inner in assign_layer_names(layer.layers):
        x = run_layer(inner, p.get(name, {}), x, c)
    return x if isinstance(x, Tensor) else c.tensor(x)
