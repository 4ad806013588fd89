"""Networks for data with text, image or sparse vector columns."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any, cast

from sparkdl import nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl._base.typing import Shape
from sparkdl.columns.events.encoder import list_event_encoders
from sparkdl.columns.text.encoders import list_pretrained_features
from sparkdl.data import DataInfo, Text
from sparkdl.errors import ConfigError
from sparkdl.nn.bags import get_first_bag
from sparkdl.nn.generation import Engine
from sparkdl.nn.layer import Params
from sparkdl.nn.layers.encoders import find_encoders
from sparkdl.nn.layers.tabular import escape_column_name
from sparkdl.nn.layers.text_readers import TextReader
from sparkdl.nn.numpy_engine import NumpyEngine
from sparkdl.tasks.lifecycle import Network

BAG_DIM = 64
BAG_DROPOUT = 0.6
FROZEN_DROPOUT = 0.3


def replace_input_layer_with_column_encoders(net: nn.Layer, info: DataInfo) -> nn.Layer:
    """Return a network whose leading `TableEmbedding` is replaced by a graph with a branch per column encoder.

    Each sparse column, such as text n-grams, gets an embedding bag, and each fine-tuned text or image column gets its
    pretrained encoder. The other columns keep a `TableEmbedding`. The network is unchanged if the data needs no such
    branch, or if its first layer is not a `TableEmbedding`.
    """
    if not (layers := build_input_layers_by_column(info)):
        return net
    if isinstance(net, nn.Sequential) and net.layers:
        return nn.Sequential((replace_input_layer_with_column_encoders(net.layers[0], info), *net.layers[1:]))
    if isinstance(net, nn.Concat):  # the copies of a bagged network
        return replace(net, branches=tuple(replace_input_layer_with_column_encoders(bag, info) for bag in net.branches))
    if not isinstance(net, nn.TableEmbedding):
        return net
    inputs, nodes = zip(*_build_input_branches(net, layers), strict=True)
    return nn.Graph(nodes, [node.name for node in nodes], inputs)


def check_network_supports_columns(net: nn.Layer, info: DataInfo) -> None:
    """Raise ConfigError if a network would treat the n-grams, tokens or pixels of a column as plain numbers."""
    net = get_first_bag(net)
    while isinstance(net, nn.Sequential) and net.layers:
        net = net.layers[0]
    if isinstance(net, TextReader):
        return
    nodes: Sequence[nn.Node] = net.nodes if isinstance(net, nn.Graph) else ()
    layers = {node.name: node.layer for node in nodes}
    for name, layer in build_input_layers_by_column(info).items():
        readers = [layers[node.shares or node.name] for node in nodes if name in node.inputs]
        if not readers or not all(isinstance(reader, type(layer)) for reader in readers):
            raise ConfigError(
                f'This network cannot read column {name!r}. Use "tabular", "mlp", a list of layers, or a Graph that '
                f"passes the column to nn.{type(layer).__name__}. A frozen encoder works with any tabular network."
            )


def build_shallow_network(in_shape: Shape, outputs: int, hidden: int = 0) -> nn.Layer:
    """Build a linear model on the column embeddings, with one hidden layer if `hidden` gives its width."""
    assert isinstance(in_shape, Inputs)
    dropout = nn.Dropout(FROZEN_DROPOUT)
    body = [dropout, nn.Dense(hidden), nn.ReLU(), dropout] if hidden else []
    return nn.Sequential([nn.TableEmbedding(in_shape.parts), *body, nn.Dense(outputs)])


def build_named_model(info: DataInfo, in_shape: Shape, outputs: int) -> nn.Layer:
    """Build the pretrained model that reads all features: a language model, or else transformers' classifier."""
    kind = list_pretrained_features(info)[0].kind
    encoder = kind.get_encoder()
    body = kind.build_layer()
    if encoder.head == "answers":
        assert isinstance(info.shape, Inputs)
        return replace_input_layer_with_column_encoders(nn.TableEmbedding(info.shape.parts), info)
    if encoder.head == "words":
        return nn.Sequential([nn.WordEncoder(body, encoder.in_shape[0]), nn.Dense(outputs)])
    if len(info.spec.features) == 1:
        return replace_input_layer_with_column_encoders(build_shallow_network(info.shape, outputs), info)
    from sparkdl.pretrained.registry import get_family

    assert isinstance(kind, Text)
    assert isinstance(body, nn.TextEncoder)
    if get_family(encoder.configs["config.json"]).classifier is None:
        raise ConfigError(
            f"The embedding model {encoder.name!r} reads one text per row; got {list(info.spec.features)}. Name one "
            'column, use the task "text_pairs", or choose a model such as BERT.'
        )
    separators, has_types = kind.get_tokenizer().describe_pairs()
    body = replace(body, segments=has_types and body.token_types > 1)
    return nn.Sequential([nn.PairEncoder(body, encoder.in_shape[0], separators), nn.Dense(outputs)])


def find_decoder(net: Network) -> tuple[nn.TextDecoder, Params]:
    """Return the language model in a network, and its nested parameters."""
    ((prefix, decoder, _),) = find_encoders(net.model.net, net.model.in_shape).values()
    p = net.model.layout.view_by_layer(net.params)
    for name in prefix.split("/")[:-1]:
        p = p[name]
    return cast(nn.TextDecoder, decoder), p


def open_engine(net: Network, config: Mapping[str, Any]) -> Engine:
    """Return what generates with a network's language model, which has this config.json, on the model's device."""
    decoder, p = find_decoder(net)
    if (assigned := net.model.find_device()) is None:
        return NumpyEngine(decoder, p)
    stored = str(config.get("dtype") or config.get("torch_dtype"))
    return net.model.open_on_device(assigned).open_engine(net.model, net.params, decoder, p, stored)


def build_input_layers_by_column(info: DataInfo) -> dict[str, nn.Layer]:
    """Map the name of each sparse, fine-tuned or events column to the layer that reads it."""
    parts = info.shape.parts if isinstance(info.shape, Inputs) else ()
    sparse = [part for part in parts if part.sparse and part.size]
    bags = {part.name: nn.EmbeddingBag(part.size, part.dim or BAG_DIM, BAG_DROPOUT) for part in sparse}
    tuned = (feature for feature in list_pretrained_features(info) if feature.kind.is_fine_tuned)
    poolings = {f.column.name: nn.EventPooling(**f.layer_arguments) for f in list_event_encoders(info.preprocess)}
    return {**bags, **poolings, **{f.column.name: f.kind.build_layer() for f in tuned}}


def _build_input_branches(embedding: nn.TableEmbedding, layers: dict[str, nn.Layer]) -> Iterator[tuple[Input, nn.Node]]:
    """Yield an (input, graph node) pair for each parallel branch that embeds feature columns.

    Each column in `layers` gets its own branch. Consecutive other columns share one.
    """
    for i, (has_layer, group) in enumerate(groupby(embedding.inputs, lambda part: part.name in layers)):
        parts = tuple(group)
        if has_layer:
            for part in parts:
                layer = layers[part.name]
                role = "events" if isinstance(layer, nn.EventPooling) else "bag" if part.sparse else "encoder"
                yield part, nn.Node(f"{escape_column_name(part)}_{role}", part.name, layer)
        else:
            merged = Input(parts[0].name, tuple(Inputs(parts)))
            yield merged, nn.Node(f"table_embedding_{i}", merged.name, replace(embedding, inputs=parts))
