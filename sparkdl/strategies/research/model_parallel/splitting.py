"""Conversion of a sequence of layers to tensor-parallel layers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase

from sparkdl import nn
from sparkdl._base.typing import Shape
from sparkdl.core.ring_allreduce import chunk_bounds
from sparkdl.distributed.state_parts import ParameterSlice
from sparkdl.errors import ConfigError
from sparkdl.nn.containers.sequential import NamedSublayer
from sparkdl.strategies.research.model_parallel import slices as parallel_layers
from sparkdl.strategies.research.model_parallel.stage import LayerRange

OUTPUTS: dict[type[nn.Layer], str] = {nn.Dense: "units", nn.Embedding: "dim", nn.Conv2D: "filters"}
"""Layers that can be sharded by output, with the field that holds their output width."""
HEADS: tuple[type[nn.Layer], ...] = (nn.MultiHeadAttention, nn.TransformerBlock)
BY_FEATURE = (
    nn.ELU,
    nn.GELU,
    nn.AvgPool2D,
    nn.BatchNorm,
    nn.Dropout,
    nn.GlobalAvgPool,
    nn.HardSwish,
    nn.LeakyReLU,
    nn.MaxPool2D,
    nn.ReLU,
    nn.SiLU,
    nn.Sigmoid,
    nn.Softplus,
    nn.Tanh,
)
"""Layers that treat features independently and can therefore run on a feature shard."""
SHARE = 0.01  # fraction of the model's parameters from which a layer is sharded by default


def select_layers_to_shard(children: Sequence[NamedSublayer], patterns: Sequence[str], count: int) -> frozenset[str]:
    """Select the layers to shard over `count` workers by glob patterns such as "dense_*".

    Without patterns, select every shardable layer with at least 1% of the parameters, except convolutions, whose
    activations are larger than their weights.

    Raises:
        ConfigError: If a pattern matches a layer that cannot be sharded, or if no layer is selected.
    """
    kinds = ", ".join(kind.__name__ for kind in (*OUTPUTS, *HEADS))
    least = SHARE * sum(layer.estimate_cost(in_shape).parameters for _, layer, in_shape in children)
    chosen = set[str]()
    for name, layer, in_shape in children:
        pieces, named = _count_max_shards(layer, in_shape), any(fnmatchcase(name, pattern) for pattern in patterns)
        if named and pieces < count:
            raise ConfigError(
                f"Cannot shard a layer over strategy.tensor = {count} workers: "
                f"strategy.split names {name}, a {type(layer).__name__} that "
                f"{f'has {pieces} outputs or heads' if pieces else 'cannot be split'}. "
                f"Remove it from strategy.split. Supported layer types: {kinds}."
            )
        large = (
            pieces >= count and layer.estimate_cost(in_shape).parameters >= least and not isinstance(layer, nn.Conv2D)
        )
        if named or (large and not patterns):
            chosen.add(name)
    if not chosen:
        problem = f"strategy.split = {list(patterns)} matches none" if patterns else "the network has no large one"
        raise ConfigError(
            f"Tensor parallelism found no layer to shard: strategy.tensor = {count} splits {kinds} layers, and "
            f"{problem}. Raise strategy.pipeline instead, or name a suitable layer in strategy.split."
        )
    return frozenset(chosen)


@dataclass
class TensorParallelBuilder:
    """Builds one worker's tensor-parallel layers, and records which slice of each parameter the worker holds.

    Each worker starts with its own samples and all features. A sharded (column-parallel) layer switches to the samples
    of all workers in the tensor-parallel group and a slice of the features. A row-parallel layer or
    `gather_sharded_output` switches back. Call that method last, so that the output is laid out like the input.
    """

    number: int
    count: int
    prefix: str = ""
    named: list[tuple[str, nn.Layer]] = field(default_factory=list)
    slices: dict[str, ParameterSlice] = field(default_factory=dict)
    _width: int = 0  # full width of the currently sharded features, or 0 if they are not sharded

    def add_layers(self, children: Iterable[NamedSublayer], names: frozenset[str]) -> None:
        """Append layers, sharding those listed in `names`."""
        for name, layer, in_shape in children:
            widens = name in names and layer.out_shape(in_shape)[-1] > self._width
            if self._width and _supports_row_parallelism(layer) and not widens:  # widening would enlarge the reduction
                self._add_row_parallel(name, layer)
            elif self._width and _treats_features_independently(layer):
                self.named.append((name, layer))
                own = self._get_local_shard_slice(self._width)
                self._record_parameter_slices(name, layer.declare_params(in_shape), (..., own))
            else:
                self.gather_sharded_output(name)
                if name not in names:
                    self.named.append((name, layer))
                elif isinstance(layer, HEADS):
                    self._add_head_parallel_attention(name, layer, in_shape)
                else:
                    self._add_column_parallel(name, layer, in_shape)

    @property
    def is_output_sharded(self) -> bool:
        """Whether the output of the last appended layer is sharded by feature."""
        return self._width > 0

    def gather_sharded_output(self, name: str) -> None:
        """Append a layer that gathers sharded features, if needed, before the layer called `name`."""
        if self._width:
            self.named.append((f"{name} input", parallel_layers.GatherFeatures(self._width)))
            self._width = 0

    def _add_column_parallel(self, name: str, layer: nn.Layer, in_shape: Shape) -> None:
        self._width = layer.out_shape(in_shape)[-1]
        at = self._get_local_shard_slice(self._width)
        narrow = replace(layer, **{OUTPUTS[type(layer)]: at.stop - at.start})  # type: ignore[type-var]
        self.named.append((name, parallel_layers.ColumnParallel(narrow)))
        self._record_parameter_slices(name, layer.declare_params(in_shape), (..., at))

    def _add_row_parallel(self, name: str, layer: nn.Layer) -> None:
        assert isinstance(layer, nn.Dense | nn.Conv2D)
        self.named.append((name, parallel_layers.RowParallel(replace(layer, bias=False), layer.bias)))
        self._record_parameter_slices(name, ["W"], (..., self._get_local_shard_slice(self._width), slice(None)))
        self._width = 0

    def _add_head_parallel_attention(self, name: str, layer: nn.Layer, in_shape: Shape) -> None:
        width = in_shape[1]
        if isinstance(layer, nn.TransformerBlock):
            parts = layer.build_sublayers(width)
            inner = TensorParallelBuilder(self.number, self.count, f"{self.prefix}{name}/")
            inner._add_head_parallel_attention("attention", parts["attention"], in_shape)
            mlp = TensorParallelBuilder(self.number, self.count, f"{self.prefix}{name}/mlp/")
            mlp.add_layers(parts["mlp"].children(in_shape), frozenset({"dense_0"}))
            mlp.gather_sharded_output("mlp")
            parts |= {"attention": inner.named[0][1], "mlp": LayerRange(tuple(mlp.named))}
            self.named.append((name, parallel_layers.TensorParallelBlock(layer, tuple(parts.items()))))
            self.slices |= inner.slices | mlp.slices
            return
        assert isinstance(layer, nn.MultiHeadAttention)
        at, each = self._get_local_shard_slice(layer.heads), width // layer.heads
        self.named.append((name, parallel_layers.HeadParallelAttention(layer, at.stop - at.start)))
        self._record_parameter_slices(name, ["W"], (..., at, slice(None)), (width, 3, layer.heads, each))
        self._record_parameter_slices(name, ["Wo"], (at,), (layer.heads, each, width))
        if layer.bias:
            self._record_parameter_slices(name, ["b"], (..., at, slice(None)), (3, layer.heads, each))

    def _record_parameter_slices(
        self,
        layer_name: str,
        param_names: Iterable[str],
        index_expression: tuple[object, ...],
        shape: Shape | None = None,
    ) -> None:
        for key in param_names:
            self.slices[f"{self.prefix}{layer_name}/{key}"] = ParameterSlice(index_expression, shape)

    def _get_local_shard_slice(self, size: int) -> slice:
        ends = chunk_bounds(size, self.count)
        return slice(ends[self.number], ends[self.number + 1])


def _supports_row_parallelism(layer: nn.Layer) -> bool:
    """Return whether a layer is linear in its input features and can be row-parallel."""
    return isinstance(layer, nn.Dense) or (isinstance(layer, nn.Conv2D) and layer.groups == 1)


def _treats_features_independently(layer: nn.Layer) -> bool:
    """Return whether a layer treats each feature independently, so that it can run on a subset of the features.

    Layers that detect padding do not qualify, because that needs all features.
    """
    return isinstance(layer, BY_FEATURE) and getattr(layer, "mask_value", None) is None


def _count_max_shards(layer: nn.Layer, in_shape: Shape) -> int:
    """Return the maximum number of shards of a layer, or 0 if it cannot be sharded."""
    if isinstance(layer, nn.MultiHeadAttention | nn.TransformerBlock):
        return layer.heads
    if type(layer) not in OUTPUTS or (isinstance(layer, nn.Conv2D) and layer.groups != 1):
        return 0
    return layer.out_shape(in_shape)[-1]
