"""Which layers are split over workers that share their microbatches, and what each worker has of them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase

from sparkdl._typing import Shape
from sparkdl.comm import cuts
from sparkdl.distributed.state_parts import ParameterSlice
from sparkdl.errors import ConfigError
from sparkdl.nn import (
    ELU,
    GELU,
    AvgPool2D,
    BatchNorm,
    Conv2D,
    Dense,
    Dropout,
    Embedding,
    GlobalAvgPool,
    HardSwish,
    Layer,
    LeakyReLU,
    MaxPool2D,
    MultiHeadAttention,
    ReLU,
    Sigmoid,
    SiLU,
    Softplus,
    Tanh,
    TransformerBlock,
)
from sparkdl.nn.containers.sequential import Child
from sparkdl.strategies.model_parallel.slices import HeadSlice, InputSlice, JoinedFeatures, OutputSlice, SlicedBlock
from sparkdl.strategies.model_parallel.stage import Section

__all__ = ["Splitting", "split_names"]

OUTPUTS: dict[type[Layer], str] = {Dense: "units", Embedding: "dim", Conv2D: "filters"}
"""Layers of which a worker can have some of the outputs, and the field that counts these."""
HEADS: tuple[type[Layer], ...] = (MultiHeadAttention, TransformerBlock)
BY_FEATURE = (ELU, GELU, AvgPool2D, BatchNorm, Dropout, GlobalAvgPool, HardSwish, LeakyReLU, MaxPool2D, ReLU, SiLU)
BY_FEATURE += (Sigmoid, Softplus, Tanh)  # type: ignore[assignment]
"""Layers that compute each feature by itself: a slice of the features passes through them as it is."""
SHARE = 0.01  # of a model's parameters


def split_names(children: Sequence[Child], patterns: Sequence[str], count: int) -> frozenset[str]:
    """Returns which layers are split over `count` workers: those whose names match a pattern, as "dense_*".

    Without patterns, all that can be split and have at least SHARE of the parameters, but for convolutions: their
    outputs take more bytes than their weights. Errors: ConfigError where a pattern names a layer that cannot be split,
    or nothing is.
    """
    kinds = ", ".join(kind.__name__ for kind in (*OUTPUTS, *HEADS))
    least = SHARE * sum(layer.cost(in_shape).parameters for _, layer, in_shape in children)
    chosen = set[str]()
    for name, layer, in_shape in children:
        pieces, named = _pieces(layer, in_shape), any(fnmatchcase(name, pattern) for pattern in patterns)
        if named and pieces < count:
            raise ConfigError(
                f"strategy.split names {name}, a {type(layer).__name__} that "
                f"{f'has {pieces} outputs or heads' if pieces else 'cannot be split'}, for strategy.tensor = {count} "
                f"workers. What can be split are {kinds}. Leave it out."
            )
        large = pieces >= count and layer.cost(in_shape).parameters >= least and not isinstance(layer, Conv2D)
        if named or (large and not patterns):
            chosen.add(name)
    if not chosen:
        found = f"strategy.split = {list(patterns)} names none" if patterns else "this net has none that matter"
        raise ConfigError(
            f"strategy.tensor = {count} splits {kinds} layers, and {found}. Raise strategy.pipeline instead."
        )
    return frozenset(chosen)


@dataclass
class Splitting:
    """Consecutive layers as worker `number` of `count` has them: `named`, and `slices` of their parameters by name.

    `add` and `finish` make them. The first layer takes, and the last one gives, own rows with all features.
    """

    number: int
    count: int
    prefix: str = ""
    named: list[tuple[str, Layer]] = field(default_factory=list)
    slices: dict[str, ParameterSlice] = field(default_factory=dict)
    _width: int = 0  # of the features that are in slices at this point, in all; 0: they are not

    def add(self, children: Iterable[Child], names: frozenset[str]) -> None:
        """Adds layers, of which those that are named are split."""
        for name, layer, in_shape in children:
            widens = name in names and layer.out_shape(in_shape)[-1] > self._width
            if self._width and _sums_inputs(layer) and not widens:  # or terms would be larger than what they are of
                self._end_pair(name, layer)
            elif self._width and _is_by_feature(layer):
                self.named.append((name, layer))
                self._note(name, layer.specs(in_shape), (..., self._own(self._width)))
            else:
                self.finish(name)
                if name not in names:
                    self.named.append((name, layer))
                elif isinstance(layer, HEADS):
                    self._add_heads(name, layer, in_shape)
                else:
                    self._begin_pair(name, layer, in_shape)

    @property
    def sliced(self) -> bool:
        """Whether each worker has a slice of the features here."""
        return self._width > 0

    def finish(self, name: str) -> None:
        """Brings the features together again, if they are in slices, before the layer of this name."""
        if self._width:
            self.named.append((f"{name} input", JoinedFeatures(self._width)))
            self._width = 0

    def _begin_pair(self, name: str, layer: Layer, in_shape: Shape) -> None:
        self._width = layer.out_shape(in_shape)[-1]
        at = self._own(self._width)
        narrow = replace(layer, **{OUTPUTS[type(layer)]: at.stop - at.start})  # type: ignore[type-var]
        self.named.append((name, OutputSlice(narrow)))
        self._note(name, layer.specs(in_shape), (..., at))

    def _end_pair(self, name: str, layer: Layer) -> None:
        assert isinstance(layer, Dense | Conv2D)
        self.named.append((name, InputSlice(replace(layer, bias=False), layer.bias)))
        self._note(name, ["W"], (..., self._own(self._width), slice(None)))
        self._width = 0

    def _add_heads(self, name: str, layer: Layer, in_shape: Shape) -> None:
        width = in_shape[1]
        if isinstance(layer, TransformerBlock):
            parts = layer.parts(width)
            inner = Splitting(self.number, self.count, f"{self.prefix}{name}/")
            inner._add_heads("attention", parts["attention"], in_shape)
            mlp = Splitting(self.number, self.count, f"{self.prefix}{name}/mlp/")
            mlp.add(parts["mlp"].children(in_shape), frozenset({"dense_0"}))
            mlp.finish("mlp")
            parts |= {"attention": inner.named[0][1], "mlp": Section(tuple(mlp.named))}
            self.named.append((name, SlicedBlock(layer, tuple(parts.items()))))
            self.slices |= inner.slices | mlp.slices
            return
        assert isinstance(layer, MultiHeadAttention)
        at, each = self._own(layer.heads), width // layer.heads
        self.named.append((name, HeadSlice(layer, at.stop - at.start)))
        self._note(name, ["W"], (..., at, slice(None)), (width, 3, layer.heads, each))
        self._note(name, ["Wo"], (at,), (layer.heads, each, width))
        if layer.bias:
            self._note(name, ["b"], (..., at, slice(None)), (3, layer.heads, each))

    def _note(self, name: str, keys: Iterable[str], at: tuple[object, ...], shape: Shape | None = None) -> None:
        for key in keys:
            self.slices[f"{self.prefix}{name}/{key}"] = ParameterSlice(at, shape)

    def _own(self, size: int) -> slice:
        ends = cuts(size, self.count)
        return slice(ends[self.number], ends[self.number + 1])


def _sums_inputs(layer: Layer) -> bool:
    """Whether the outputs are sums over the inputs, of which each worker can have some."""
    return isinstance(layer, Dense) or (isinstance(layer, Conv2D) and layer.groups == 1)


def _is_by_feature(layer: Layer) -> bool:
    """Whether a slice of the features can pass through the layer: not where a mark in all of them has a meaning."""
    return isinstance(layer, BY_FEATURE) and getattr(layer, "mask_value", None) is None


def _pieces(layer: Layer, in_shape: Shape) -> int:
    """Into how many slices a layer can be cut; 0: it cannot."""
    if isinstance(layer, MultiHeadAttention | TransformerBlock):
        return layer.heads
    if type(layer) not in OUTPUTS or (isinstance(layer, Conv2D) and layer.groups != 1):
        return 0
    return layer.out_shape(in_shape)[-1]
