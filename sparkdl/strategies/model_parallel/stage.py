"""What one rank holds of a model: some consecutive layers of a chain, or slices of them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from sparkdl._typing import Array, Shape
from sparkdl.distributed.state_parts import ParameterSlice
from sparkdl.nn import Container, Ctx, Grads, Layer, Layout, Model, Params
from sparkdl.nn.containers.sequential import Chain, Child, run_backward, run_forward
from sparkdl.nn.gradients import Gradients, zero_untouched
from sparkdl.nn.layout import Constants, Segment

__all__ = ["Section", "Stage"]


@dataclass(frozen=True)
class Section(Container):
    """Consecutive layers of a `Sequential`, under the names that they have there."""

    named: tuple[tuple[str, Layer], ...]

    def children(self, in_shape: Shape) -> Iterator[Child]:
        for name, layer in self.named:
            yield Child(name, layer, in_shape)
            in_shape = layer.out_shape(in_shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        for _, layer in self.named:
            in_shape = layer.out_shape(in_shape)
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[Any]]:
        return self._chain.forward(p, x, ctx)

    def backward(self, p: Params, cache: list[Any], dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self._chain.backward(p, cache, dy, g, ctx)

    @cached_property
    def _chain(self) -> Chain:
        return Chain(self.named)


@dataclass(frozen=True)
class Stage:
    """What a rank computes of a model: one or several chunks of its layers, in the order of the model.

    chunks: each with the in_shape of its samples; it maps x (N, *in_shape) to the input of what follows. slices: which
    ones of the model's parameters the rank has, by name, where they are not whole. sliced: whether the rank has the
    outputs of the net for all rows that are shared, but of some classes alone (see `SlicedCrossEntropy`).
    """

    chunks: tuple[tuple[Section, Shape], ...]
    model: Model
    slices: Mapping[str, ParameterSlice] = field(default_factory=dict)
    sliced: bool = False

    @cached_property
    def layout(self) -> Layout:
        """The places of this rank's parameters in a vector of their own.

        Slices come after the others, which so have the same places on all ranks of the stage.
        """
        found = [item for net, in_shape in self.chunks for item in net.specs(in_shape).items()]
        specs = dict(sorted(found, key=lambda item: item[0] in self.slices))
        known: Mapping[str, Array] = self.model.constants or {}
        frozen = {name: known[name] for name in specs if name in known}
        for name in frozen.keys() & self.slices.keys():
            frozen[name] = self.slices[name].of(frozen[name]).reshape(specs[name].shape)
        return Layout(specs, Constants(frozen))

    @property
    def parts(self) -> tuple[list[Segment], list[Segment]]:
        """The parameters that all ranks of the stage have in common, and those of which this one has slices."""
        segments = self.layout.segments
        return [s for s in segments if s.name not in self.slices], [s for s in segments if s.name in self.slices]

    def in_shape(self, chunk: int) -> Shape:
        """Returns the shape of one sample that a chunk takes."""
        return self.chunks[chunk][1]

    def out_shape(self, chunk: int) -> Shape:
        """Returns the shape of one sample that a chunk gives."""
        net, in_shape = self.chunks[chunk]
        return net.out_shape(in_shape)

    def forward(self, params: Array, chunk: int, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        """As `Model.forward`, through one chunk."""
        return run_forward(self.chunks[chunk][0], self.layout.tree(params), x, ctx)

    def backward(self, params: Array, chunk: int, cache: Any, dy: Array, grad: Array, ctx: Ctx, first: bool) -> Array:
        """As `Model.backward`, through one chunk; `first` is for the gradients of that alone."""
        net = self.chunks[chunk][0]
        tree = self.layout.tree(grad)
        g = Gradients({name: tree[name] for name, _ in net.named if name in tree}, fresh=first)
        dx = run_backward(net, self.layout.tree(params), cache, dy, g, ctx)
        zero_untouched(g)
        return dx
