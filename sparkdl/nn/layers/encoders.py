"""Text and image encoders with the architectures of common pretrained models. See `sparkdl.pretrained`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import (
    Container,
    NamedSublayer,
    Sequential,
    iter_layers,
    run_backward,
    run_forward,
)
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, add_gradient, get_accumulator, needs_gradient
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.embedding import Embedding
from sparkdl.nn.layers.layer_norm import LayerNorm
from sparkdl.nn.layers.packed_transformer import EMBEDDING_INIT, PackedTransformer, declare_sublayer
from sparkdl.nn.layers.text_readers import TOKEN_TABLE, TextReader
from sparkdl.ops.embedding import embed_grad


@dataclass(frozen=True, kw_only=True)
class TextEncoder(PackedTransformer):
    """A transformer over tokens with pooling, by default as in BERT (Devlin et al. 2019). Padding is skipped.

    The input holds token IDs plus one, and 0 for padding. A sample without tokens gives a zero vector. The arguments
    not listed here are those of `TransformerOptions`.

    Shapes: input (N, L); output (N, width).

    Args:
        vocabulary: Number of tokens in the vocabulary.
        positions: Maximum sequence length, which is also the number of position embeddings.
        first_position: Position of the first token, which is 2 in RoBERTa and MPNet.
        token_types: Number of segment embeddings. The first one is added to every token. DistilBERT has none.
        segments: Whether a negative ID marks a token of a second text, which gets the second segment embedding.
        learned_positions: Whether each position has an embedding. Rotation or relative distances may replace those.
        embedding_width: If positive, the size of the embeddings, which a dense layer projects to `width` as in ELECTRA.
        position_scale: Factor of the position embeddings. `embedding_scale` applies to the sum of the token and
            position embeddings.
    """

    sparse_tables = (TOKEN_TABLE,)
    skips_padding = True

    vocabulary: int
    positions: int = 512
    first_position: int = 0
    token_types: int = 0
    segments: bool = False
    learned_positions: bool = True
    embedding_width: int = 0
    position_scale: float = 1.0

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {TOKEN_TABLE: range(in_shape[0])}

    def _compute_max_tokens_per_sample(self, in_shape: Shape) -> int:
        limit = self.positions - self.first_position
        if len(in_shape) != 1 or in_shape[0] > limit:
            raise InvalidValueError(
                f"TextEncoder expects samples of up to {limit} tokens; got shape {tuple(in_shape)}."
            )
        return in_shape[0]

    def count_tokens(self, x: Array) -> Array:
        return np.asarray(np.count_nonzero(x, axis=1))

    def _declare_embedding_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        sizes = {TOKEN_TABLE: self.vocabulary + 1, "positions": self.positions * self.learned_positions}
        sizes["types"] = self.token_types
        width = self.embedding_width or self.width
        specs = {name: ParamSpec((size, width), EMBEDDING_INIT) for name, size in sizes.items() if size}
        return specs | (declare_sublayer("projection", Dense(self.width), width) if self.embedding_width else {})

    def _list_norms(self) -> dict[str, int]:
        sizes = super()._list_norms()
        if (first := "embedding_norm" if self.pre_norm else "norm") in sizes:
            sizes[first] = self.embedding_width or self.width
        return sizes

    def _embed_tokens(self, p: Params, x: Array) -> Array:
        ids, types = self._list_tokens(x)
        h, _ = Embedding(*p["tokens"]["E"].shape).forward(p["tokens"], ids, Ctx())
        if self.learned_positions:
            h += self.position_scale * p["positions"][self._compute_position_ids(x)]
        if self.token_types:
            h += p["types"][types]
        return h

    def _backprop_embedding(self, p: Params, x: Array, dh: Array, g: Grads, ctx: Ctx) -> None:
        ids, types = self._list_tokens(x)
        if needs_gradient(g["tokens"], "E"):
            embed_grad(g["tokens"]["E"], ids.astype(np.intp), dh)
        if self.learned_positions and needs_gradient(g, "positions"):
            embed_grad(g["positions"], self._compute_position_ids(x), self.position_scale * dh)
        if self.segments:
            embed_grad(g["types"], types, dh)
        elif self.token_types:
            g["types"][0] += dh.sum(axis=0)

    def _list_tokens(self, x: Array) -> tuple[Array, Any]:
        """Return the ID of every non-padding token in the batch, and their token types."""
        ids = x[x != 0]
        return (abs(ids), (ids < 0).astype(np.intp)) if self.segments else (ids, 0)

    def _compute_position_ids(self, x: Array) -> Array:
        """Return the position embedding index of every non-padding token in the batch, as one flat array."""
        return np.asarray(np.cumsum(x != 0, axis=1)[x != 0] + (self.first_position - 1))


@dataclass(frozen=True, kw_only=True)
class VisionTransformer(PackedTransformer):
    """A transformer over a class token and the patches of an image (ViT; Dosovitskiy et al. 2021).

    The arguments not listed here are those of `TransformerOptions`.

    Shapes: input (N, H, W, C); output (N, width).

    Args:
        patch: Side of a patch in pixels. It must divide H and W.
        layer_scale: Whether a learned vector scales the output of each attention and MLP, as in DINOv2.
    """

    pre_norm: bool = True
    patch: int = 16
    layer_scale: bool = False

    def _compute_max_tokens_per_sample(self, in_shape: Shape) -> int:
        check_positive("VisionTransformer", "patch", self.patch)
        if len(in_shape) != 3 or in_shape[0] % self.patch or in_shape[1] % self.patch:
            raise InvalidValueError(
                f"VisionTransformer expects images (H, W, C) whose sides are multiples of {self.patch}; got "
                f"{tuple(in_shape)}."
            )
        return 1 + in_shape[0] * in_shape[1] // self.patch**2

    def count_tokens(self, x: Array) -> Array:
        return np.full(len(x), self._compute_max_tokens_per_sample(x.shape[1:]))

    def _declare_embedding_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        tokens = self._compute_max_tokens_per_sample(in_shape)
        shapes = {"class_token": (self.width,), "positions": (tokens, self.width)}
        specs = {name: ParamSpec(shape, EMBEDDING_INIT) for name, shape in shapes.items()}
        scaled = [path for path in self.dense_weight_shapes if self.layer_scale and path.endswith(("out", "down"))]
        specs |= {f"{path}/scale": LayerNorm().declare_params((self.width,))["gamma"] for path in scaled}
        return specs | declare_sublayer("patches", Dense(self.width), self.patch**2 * in_shape[2])

    def _embed_tokens(self, p: Params, x: Array) -> Array:
        patches = self._split_into_patches(x).reshape(len(x), -1, len(p["patches"]["W"]))
        h = np.tile(p["positions"], (len(x), 1, 1))
        h[:, 0] += p["class_token"]
        h[:, 1:] += Dense(self.width).forward(p["patches"], patches, Ctx())[0]
        return h.reshape(-1, self.width)

    def _backprop_embedding(self, p: Params, x: Array, dh: Array, g: Grads, ctx: Ctx) -> Array | None:
        dh, grid = dh.reshape(len(x), -1, self.width), self._split_into_patches(x)
        add_gradient(get_accumulator(g, "positions"), dh.sum(axis=0))
        add_gradient(get_accumulator(g, "class_token"), dh[:, 0].sum(axis=0))
        patches = grid.reshape(len(x), -1, len(p["patches"]["W"]))
        dpatches = Dense(self.width).backward(p["patches"], patches, dh[:, 1:], g["patches"], Ctx(dx=ctx.dx))
        return dpatches.reshape(grid.shape).swapaxes(2, 3).reshape(x.shape) if ctx.dx else None

    def _split_into_patches(self, x: Array) -> Array:
        """Split images (N, H, W, C) into square patches, as a view (N, H / patch, W / patch, patch, patch * C)."""
        return x.reshape(len(x), x.shape[1] // self.patch, self.patch, x.shape[2] // self.patch, -1).swapaxes(2, 3)


@dataclass(frozen=True)
class ImageEncoder(Container):
    """Standardizes RGB pixels and applies an image network: `y = body((x - mean) / std)`.

    Shapes: input (N, size, size, 3), or the same flattened; output as that of `body`.

    Args:
        body: The image network.
        size: Side of the square images in pixels.
        mean: Mean of each channel, in the units of the input.
        std: Standard deviation of each channel.
    """

    body: Layer
    size: int
    mean: tuple[float, ...] = (0.0, 0.0, 0.0)
    std: tuple[float, ...] = (255.0, 255.0, 255.0)

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        image = (self.size, self.size, 3)
        if tuple(in_shape) not in (image, (math.prod(image),)):
            raise InvalidValueError(f"ImageEncoder expects samples of shape {image}; got {tuple(in_shape)}.")
        yield NamedSublayer("body", self.body, image)

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.body.out_shape(next(self.children(in_shape)).in_shape)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Shape, np.dtype[Any], Any]]:
        weight: Any = p
        while isinstance(weight, Mapping):  # pixels may be bytes or float64, so take the parameters' dtype
            weight = next(iter(weight.values()), np.empty(0, np.result_type(x.dtype, np.float32)))
        lines = x.reshape(len(x), self.size, 3 * self.size).astype(weight.dtype)  # NumPy is slow on rows of three
        lines -= np.tile(self.mean, self.size).astype(lines.dtype)
        lines /= np.tile(self.std, self.size).astype(lines.dtype)
        images = lines.reshape(len(x), self.size, self.size, 3)
        y, cache = run_forward(self.body, p.get("body", {}), images, ctx.for_sublayer("body"))
        return y, (x.shape, y.dtype, cache)

    def backward(self, p: Params, cache: tuple[Shape, np.dtype[Any], Any], dy: Array, g: Grads, ctx: Ctx) -> Array:
        shape, dtype, inner = cache
        dy = dy.astype(dtype, copy=False)
        dx = run_backward(self.body, p.get("body", {}), inner, dy, g.get("body", {}), ctx.for_sublayer("body", ctx.dx))
        return (dx / np.array(self.std, dx.dtype)).reshape(shape) if ctx.dx else dy


def find_encoders(net: Layer, in_shape: Shape, prefix: str = "") -> dict[str, NamedSublayer]:
    """Find the text and image encoders and the language models of a network, in forward order.

    Each encoder is keyed by the prefix of its parameter names, such as "body/".
    """
    if isinstance(net, ImageEncoder) or (isinstance(net, PackedTransformer) and net.skips_padding):
        return {prefix: NamedSublayer(prefix, net, in_shape)}
    encoders = dict[str, NamedSublayer]()
    for name, layer, shape in net.children(in_shape) if isinstance(net, Container) else ():
        encoders |= find_encoders(layer, shape, f"{prefix}{name}/")
    return encoders


def build_cost_estimator(net: Layer, in_shape: Shape, tokens: float | None) -> Callable[[Layer, Shape], Cost]:
    """Return a function that estimates the cost of a layer of `net` from the layer and its input shape.

    `tokens` is the number of tokens per row, summed over all text encoders. None assumes full-length inputs.
    """
    encoders = sum(layer.skips_padding for layer, _ in iter_layers(net, in_shape))

    def estimate_cost(layer: Layer, shape: Shape) -> Cost:
        if tokens and encoders and (layer.skips_padding or (net.has_varying_outputs and len(shape) > 1)):
            shape = (min(math.ceil(tokens / encoders), shape[0]), *shape[1:])
        return layer.estimate_cost(shape)

    return estimate_cost


def estimate_layer_costs(net: Layer, in_shape: Shape, tokens: float) -> list[Cost]:
    """Estimate the cost per row of each leaf layer of `net`. `tokens` is a row's token count over all text encoders."""
    estimate_cost = build_cost_estimator(net, in_shape, tokens)
    layers = iter_layers(net, in_shape)
    return [estimate_cost(layer, shape) for layer, shape in layers if not isinstance(layer, Container)]


def find_column_encoders(net: Layer, in_shape: Shape) -> dict[str, tuple[str, str]]:
    """Map each data column that an encoder reads to the encoder's parameter prefix and the name of its graph input.

    A graph splits its samples by position, so a column belongs to the graph input at the same offset.
    """
    prefix = ""
    while isinstance(net, Sequential) and net.layers:
        name, net, _ = next(net.children(in_shape))
        prefix += f"{name}/"
    if isinstance(net, TextReader) and isinstance(in_shape, Inputs):
        return {part.name: (f"{prefix}body/", part.name) for part in in_shape.parts}
    if not isinstance(net, Graph) or not isinstance(in_shape, Inputs):
        return {}
    columns = {(span.start, span.stop): part.name for part, span in in_shape.iter_column_slices()}
    encoders = find_encoders(net, in_shape)
    found = {}
    for part, span in Inputs(net.inputs).iter_column_slices():
        for node in net.nodes:
            owner = f"{node.shares or node.name}/"
            if tuple(node.inputs) == (part.name,) and owner in encoders and (span.start, span.stop) in columns:
                found[columns[span.start, span.stop]] = (prefix + owner, part.name)
    return found
