"""The model partition of one rank."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from sparkdl._base.typing import Array, Shape
from sparkdl.distributed.state_parts import ParameterSlice
from sparkdl.nn import Container, Ctx, Grads, Layer, Layout, Model, Params
from sparkdl.nn.containers.sequential import FusedLayerChain, NamedSublayer, run_backward, run_forward
from sparkdl.nn.gradients import Gradients, zero_untouched_gradients
from sparkdl.nn.layout import FrozenParameters, ParameterSegment


@dataclass(frozen=True)
class LayerRange(Container):
    """Consecutive layers of a `Sequential`, with their original names."""

    named: tuple[tuple[str, Layer], ...]

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        for name, layer in self.named:
            yield NamedSublayer(name, layer, in_shape)
            in_shape = layer.out_shape(in_shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        for _, layer in self.named:
            in_shape = layer.out_shape(in_shape)
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[Any]]:
        return self._sequential_layers.forward(p, x, ctx)

    def backward(self, p: Params, cache: list[Any], dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self._sequential_layers.backward(p, cache, dy, g, ctx)

    @cached_property
    def _sequential_layers(self) -> FusedLayerChain:
        return FusedLayerChain(self.named)


@dataclass(frozen=True)
class Stage:
    """The layers that one pipeline rank runs, as one or more ranges of consecutive layers ("chunks").

    Attributes:
        chunks: Each chunk with its input sample shape.
        model: The full model.
        slices: This rank's slice of each tensor-parallel parameter, by name.
        sliced: Whether the network's logits stay sharded by class.
    """

    chunks: tuple[tuple[LayerRange, Shape], ...]
    model: Model
    slices: Mapping[str, ParameterSlice] = field(default_factory=dict)
    sliced: bool = False

    @cached_property
    def layout(self) -> Layout:
        """The offset and shape of each tensor in this rank's flat parameter vector.

        Sharded parameters come last, so replicated parameters have the same offsets on all ranks of the stage.
        """
        named_specs = [item for net, in_shape in self.chunks for item in net.declare_params(in_shape).items()]
        specs = dict(sorted(named_specs, key=lambda item: item[0] in self.slices))
        known: Mapping[str, Array] = self.model.constants or {}
        frozen = {name: known[name] for name in specs if name in known}
        for name in frozen.keys() & self.slices.keys():
            frozen[name] = self.slices[name].slice_tensor(frozen[name]).reshape(specs[name].shape)
        return Layout(specs, FrozenParameters(frozen))

    @property
    def replicated_and_sharded_tensors(self) -> tuple[list[ParameterSegment], list[ParameterSegment]]:
        """Two lists of tensor locations in the flat parameter vector: replicated tensors, then sharded tensors."""
        segments = self.layout.segments
        return [s for s in segments if s.name not in self.slices], [s for s in segments if s.name in self.slices]

    def in_shape(self, chunk: int) -> Shape:
        """Return the per-sample input shape of this stage's layer range with index `chunk`."""
        return self.chunks[chunk][1]

    def out_shape(self, chunk: int) -> Shape:
        """Return the per-sample output shape of this stage's layer range with index `chunk`."""
        net, in_shape = self.chunks[chunk]
        return net.out_shape(in_shape)

    def forward(self, params: Array, chunk: int, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        """Run one of this stage's layer ranges forward. Return the output and the values saved for backward."""
        with self.model.use_arithmetic():
            return run_forward(self.chunks[chunk][0], self.layout.view_by_layer(params), x, ctx)

    def backward(self, params: Array, chunk: int, cache: Any, dy: Array, grad: Array, ctx: Ctx, first: bool) -> Array:
        """Backpropagate through one of this stage's layer ranges, and return the gradient of its input.

        Parameter gradients are added to `grad` in place, or overwrite the previous values if `first` is true.
        """
        net = self.chunks[chunk][0]
        tree = self.layout.view_by_layer(grad)
        g = Gradients({name: tree[name] for name, _ in net.named if name in tree}, fresh=first)
        with self.model.use_arithmetic():
            dx = run_backward(net, self.layout.view_by_layer(params), cache, dy, g, ctx)
        zero_untouched_gradients(g)
        return dx
