"""Networks and default hyperparameters for data with text, image or sparse vector columns."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any

from sparkdl import nn
from sparkdl._typing import Shape
from sparkdl.api.training import finetune
from sparkdl.api.training.presets import FitComponents, TabularModelPreset
from sparkdl.data import DataInfo, DataSpec, SparseVector
from sparkdl.data.tabular.column_types import PretrainedKind
from sparkdl.data.text.encoders import list_pretrained_features
from sparkdl.errors import ConfigError
from sparkdl.fields import OverridableDefaultInt
from sparkdl.inputs import Input, Inputs
from sparkdl.nn.layers.tabular import escape_column_name
from sparkdl.optim import Adam, Cosine
from sparkdl.optim.rule import Rule

if TYPE_CHECKING:
    from sparkdl.api.sources import Detect
    from sparkdl.config.settings import Settings
    from sparkdl.pretrained import Encoder

__all__ = [
    "adapt_spec_to_text_columns",
    "check_network_supports_columns",
    "choose_default_hyperparameters_and_network",
    "list_finetuned_encoders",
    "replace_input_layer_with_column_encoders",
]

BAG_DIM, BAG_DROPOUT, BAG_LR = 64, 0.6, 0.01
FROZEN_HIDDEN, FROZEN_DROPOUT, FROZEN_LR = 512, 0.3, 3e-3
UPDATES, MIN_EPOCHS, MAX_EPOCHS = 750, 3, 20  # the step budget, and the bounds of the epochs derived from it
MIN_BATCH, MAX_BATCH, MIN_STEPS_PER_EPOCH = 16, 128, 30
MANY_CLASSES = 64  # with fewer classes each output gets more updates, so the learning rate is reduced
HOLDOUT = 0.05
MIN_STOPPING_ROWS = 30  # fewer validation rows are too noisy to select an epoch


def adapt_spec_to_text_columns(
    spec: DataSpec,
    detect_column_types: Detect,
    *,
    should_detect: bool,
    choose_holdout: bool = False,
    has_monitored_metric: bool = True,
) -> DataSpec:
    """Mark the text and sparse vector columns in a data spec, and adjust the default validation split.

    Args:
        spec: The spec, with the network's default preprocessing applied.
        detect_column_types: Finds text and sparse vector columns from the first rows.
        should_detect: Whether to call `detect_column_types`. A saved model keeps its column types.
        choose_holdout: Whether `valid_fraction` may be changed, because the user did not set it.
        has_monitored_metric: Whether a callback or schedule watches a metric. Otherwise fine-tuning trains on all rows.
    """
    is_array = spec.shape or spec.standardize or spec.mean or spec.scale != 1.0 or spec.image != "none"
    undeclared = [name for name in spec.features if name not in spec.columns]
    if (
        should_detect
        and spec.defaults_version > 1
        and not is_array
        and (kinds := detect_column_types(undeclared, spec.missing))
    ):
        spec = replace(spec, columns={**spec.columns, **kinds})
    if not choose_holdout or not spec.valid_fraction or not _needs_text_model_defaults(spec):
        return spec
    return replace(spec, valid_fraction=0.0 if _has_finetuned_encoder(spec) and not has_monitored_metric else HOLDOUT)


def list_finetuned_encoders(info: DataInfo) -> list[Encoder]:
    """Return the pretrained text and image encoders that are fine-tuned with the network, in column order."""
    return [feature.kind.get_encoder() for feature in list_pretrained_features(info) if feature.kind.is_fine_tuned]


def choose_default_hyperparameters_and_network(
    preset: TabularModelPreset, info: DataInfo, components: FitComponents, saved_network_config: Settings | None
) -> tuple[FitComponents, Any]:
    """Return the hyperparameters and the network builder of the default model.

    Data with a fine-tuned encoder, or with nothing but text, images and sparse vectors, gets a shallow network and
    its own hyperparameters. Other data gets those of `preset`. Whatever the user set in `components` is kept.
    """
    if not _needs_text_model_defaults(info.spec):
        completed = preset.fill_unset_components(info, components)
        if (
            components.optimizer is None
            and isinstance(completed.optimizer, Rule)
            and _build_input_layers_by_column(info)
        ):
            rates = {f"*{pattern}": rate for pattern, rate in completed.optimizer.rates.items()}  # now inside a Graph
            rates = {"*_bag/E": BAG_LR * _compute_lr_factor_from_class_count(info) / completed.optimizer.lr} | rates
            completed = completed._replace(optimizer=replace(completed.optimizer, rates=rates))
        return completed, preset.make_network_builder(info, saved_network_config)
    tuned = _has_finetuned_encoder(info.spec)
    frozen = bool(list_pretrained_features(info)) and not tuned
    if tuned:
        components = finetune.fill_finetuning_defaults(
            replace_input_layer_with_column_encoders(_build_shallow_network(info.shape, 1), info), info, components
        )
    else:
        components = _fill_text_hyperparameter_defaults(components, info, FROZEN_LR if frozen else BAG_LR)
    completed = preset.fill_unset_components(info, components)._replace(training=components.training)
    if tuned or info.valid_rows < MIN_STOPPING_ROWS:
        completed = completed._replace(callbacks=components.callbacks)
    if preset.args:  # the user has sized the tabular network
        return completed, preset.make_network_builder(info, saved_network_config)
    build_network = partial(_build_shallow_network, hidden=FROZEN_HIDDEN if frozen else 0)
    return completed._replace(loss=components.loss), build_network


def replace_input_layer_with_column_encoders(net: nn.Layer, info: DataInfo) -> nn.Layer:
    """Return a network whose leading `TableEmbedding` is replaced by a graph with a branch per column encoder.

    Each sparse column, such as text n-grams, gets an embedding bag, and each fine-tuned text or image column gets its
    pretrained encoder. The other columns keep a `TableEmbedding`. The network is unchanged if the data needs no such
    branch, or if its first layer is not a `TableEmbedding`.
    """
    if not (layers := _build_input_layers_by_column(info)):
        return net
    if isinstance(net, nn.Sequential) and net.layers:
        return nn.Sequential((replace_input_layer_with_column_encoders(net.layers[0], info), *net.layers[1:]))
    if not isinstance(net, nn.TableEmbedding):
        return net
    inputs, nodes = zip(*_build_input_branches(net, layers), strict=True)
    return nn.Graph(nodes, [node.name for node in nodes], inputs)


def check_network_supports_columns(net: nn.Layer, info: DataInfo) -> None:
    """Raise ConfigError if a network would treat the n-grams, tokens or pixels of a column as plain numbers."""
    while isinstance(net, nn.Sequential) and net.layers:
        net = net.layers[0]
    nodes: Sequence[nn.Node] = net.nodes if isinstance(net, nn.Graph) else ()
    for name, layer in _build_input_layers_by_column(info).items():
        readers = [node.layer for node in nodes if name in node.inputs]
        if not readers or not all(isinstance(reader, type(layer)) for reader in readers):
            raise ConfigError(
                f'This network cannot read column {name!r}. Use "tabular", "mlp", a list of layers, or a Graph that '
                f"passes the column to nn.{type(layer).__name__}. A frozen encoder works with any tabular network."
            )


def _has_finetuned_encoder(spec: DataSpec) -> bool:
    return any(isinstance(kind, PretrainedKind) and kind.is_fine_tuned for kind in spec.columns.values())


def _needs_text_model_defaults(spec: DataSpec) -> bool:
    kinds = map(spec.columns.get, spec.features)
    return _has_finetuned_encoder(spec) or all(isinstance(kind, PretrainedKind | SparseVector) for kind in kinds)


def _fill_text_hyperparameter_defaults(components: FitComponents, info: DataInfo, lr: float) -> FitComponents:
    """Fill in Adam with cosine decay, and a batch size and number of epochs that suit the data."""
    training, rows = components.training, info.train_rows
    if isinstance(training.batch_size, OverridableDefaultInt):
        training = replace(training, batch_size=min(max(rows // MIN_STEPS_PER_EPOCH, MIN_BATCH), MAX_BATCH))
    if isinstance(training.epochs, OverridableDefaultInt):
        epochs = round(UPDATES * training.batch_size / rows)
        training = replace(training, epochs=min(max(epochs, MIN_EPOCHS), MAX_EPOCHS))
    optimizer = components.optimizer or Adam(
        lr * _compute_lr_factor_from_class_count(info), rates={"*_bag/E": BAG_LR / lr}
    )
    return components._replace(optimizer=optimizer, schedule=components.schedule or Cosine(), training=training)


def _compute_lr_factor_from_class_count(info: DataInfo) -> float:
    """Return a learning rate multiplier that grows with the class count, up to 1. Regression counts as 2 classes."""
    return math.sqrt(min(1.0, (2 if info.labels is None else len(info.labels.classes)) / MANY_CLASSES))


def _build_shallow_network(in_shape: Shape, outputs: int, hidden: int = 0) -> nn.Layer:
    """Build a linear model on the column embeddings, with one hidden layer if `hidden` gives its width."""
    assert isinstance(in_shape, Inputs)
    dropout = nn.Dropout(FROZEN_DROPOUT)
    body = [dropout, nn.Dense(hidden), nn.ReLU(), dropout] if hidden else []
    return nn.Sequential([nn.TableEmbedding(in_shape.parts), *body, nn.Dense(outputs)])


def _build_input_layers_by_column(info: DataInfo) -> dict[str, nn.Layer]:
    """Map the name of each sparse or fine-tuned column to the embedding bag or encoder layer that reads it."""
    parts = info.shape.parts if isinstance(info.shape, Inputs) else ()
    bags = {part.name: nn.EmbeddingBag(part.size, part.dim or BAG_DIM, BAG_DROPOUT) for part in parts if part.sparse}
    tuned = (feature for feature in list_pretrained_features(info) if feature.kind.is_fine_tuned)
    return {**bags, **{f.column.name: f.kind.get_encoder().to_finetuning_layer(f.kind.tune) for f in tuned}}


def _build_input_branches(embedding: nn.TableEmbedding, layers: dict[str, nn.Layer]) -> Iterator[tuple[Input, nn.Node]]:
    """Yield an (input, graph node) pair for each parallel branch that embeds feature columns.

    Each column in `layers` gets its own branch. Consecutive other columns share one.
    """
    for i, (has_layer, group) in enumerate(groupby(embedding.inputs, lambda part: part.name in layers)):
        parts = tuple(group)
        if has_layer:
            for part in parts:
                name = f"{escape_column_name(part)}_{'bag' if part.sparse else 'encoder'}"
                yield part, nn.Node(name, part.name, layers[part.name])
        else:
            merged = Input(parts[0].name, tuple(Inputs(parts)))
            yield merged, nn.Node(f"table_embedding_{i}", merged.name, replace(embedding, inputs=parts))
