"""A plain function as a loss."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, Literal, Self

import numpy as np

from sparkdl._base.fields import check_choice
from sparkdl._base.typing import Array, Shape
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.layer import Layer
from sparkdl.nn.losses.basic import Loss, resolve_sample_weights


@dataclass(frozen=True)
class FunctionLoss(Loss):
    """A loss that calls `function(z, y)` and differentiates its NumPy operations. Create one with `from_function`.

    The function returns one loss per row (N,), one per element (N, ...), or their mean. A saved model stores only the
    function's name. A loaded model predicts and computes metrics without the function, but reports a loss of NaN.

    Args:
        function: The function's "module:name".
        target: "values" for real-valued targets, or "classes" for class indices (N,) and logits (N, K).
        from_logits: Whether predictions of real-valued targets are the sigmoid of the outputs.
        comparable: Whether predictions can be compared with the targets. If False, no metrics are available.
        output_shapes: The sample shapes of a network's several outputs. The function then receives them as a tuple.
    """

    function: str
    target: Literal["classes", "values"] = field(default="values", kw_only=True)  # type: ignore[misc]
    from_logits: bool = field(default=False, kw_only=True)  # type: ignore[misc]
    comparable: bool = field(default=True, kw_only=True)  # type: ignore[misc]
    output_shapes: Sequence[Sequence[int]] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        check_choice("FunctionLoss", "target", self.target, ("classes", "values"))
        object.__setattr__(self, "output_shapes", tuple(map(tuple, self.output_shapes)))

    @classmethod
    def from_function(cls, function: Callable[[Any, Any], Any], **options: Any) -> Self:
        """Wrap a function.

        Args:
            function: Maps the network's outputs z (N, ...) and the targets y to losses.
            **options: The other arguments of `FunctionLoss`.

        Returns:
            The loss, which carries the function to the workers.
        """
        named: Any = function if hasattr(function, "__qualname__") else type(function)
        loss = cls(f"{named.__module__}:{named.__qualname__}", **options)
        vars(loss)["_function"] = function
        return loss

    def for_network(self, net: Layer, in_shape: Shape, target_shape: Shape) -> Self:
        """Return a loss that splits the outputs of a `Graph`, and has no metrics unless outputs and targets match."""
        shapes = self.output_shapes
        if not shapes and isinstance(net, Graph):
            shapes = [net._infer_shapes(in_shape)[name] for name in net.outputs]
        matches = self.target == "classes" or net.out_shape(in_shape) == (target_shape or (1,))
        loss = copy.copy(self)
        vars(loss)["output_shapes"] = tuple(shapes) if len(shapes) > 1 else self.output_shapes
        vars(loss)["comparable"] = self.comparable and matches and len(shapes) <= 1
        return loss

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        if "_function" not in vars(self):
            return math.nan, float(resolve_sample_weights(w, len(z)).sum()), np.full_like(z, np.nan)
        return super().__call__(z, y, w)

    def forward(self, z: Array, y: Array) -> Array:
        losses: Array = vars(self)["_function"](self._split_outputs(z), y)
        return losses

    def _split_outputs(self, z: Array) -> Any:
        if not self.output_shapes:
            return z
        ends = list(accumulate(map(math.prod, self.output_shapes)))
        parts = np.split(z, ends[:-1], axis=1)
        return tuple(part.reshape(len(z), *shape) for part, shape in zip(parts, self.output_shapes, strict=True))

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if not self.output_shapes:
            super().check_shapes(out_shape, classes, target_shape)
