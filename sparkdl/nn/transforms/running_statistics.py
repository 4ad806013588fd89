"""Finding the running statistics of batch normalization, in layers and in imported graphs."""

from __future__ import annotations

from collections.abc import Iterator

from sparkdl._base.typing import Shape
from sparkdl.nn.containers.operator_graph import OperatorGraph
from sparkdl.nn.containers.sequential import Container
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.operators.program import iter_references


def iter_running_statistics(layer: Layer, in_shape: Shape, prefix: str = "") -> Iterator[tuple[str, float]]:
    """Yield the name of a running statistic and the share of it that is kept, for each update in a training pass."""
    if isinstance(layer, BatchNorm) and layer.momentum < 1:
        yield from ((prefix + name, layer.momentum) for name in ("mean", "var"))
    elif isinstance(layer, Container):
        for child in layer.children(in_shape):
            yield from iter_running_statistics(child.layer, child.in_shape, f"{prefix}{child.name}/")
    elif isinstance(layer, OperatorGraph):
        for step in layer.training_steps:
            if step.operator == "batch_norm":
                *buffers, is_training, momentum = step.args[3:7]
                if is_training and isinstance(momentum, float) and momentum:
                    yield from ((prefix + name, 1 - momentum) for name in iter_references(buffers))
