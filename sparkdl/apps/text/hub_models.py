"""Loading an already trained transformers model as a `TrainedModel`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np

from sparkdl import nn
from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array, Label, Shape
from sparkdl.api.inference.open_columns import DEFAULT_FEATURES, PAIR
from sparkdl.api.model import TrainedModel
from sparkdl.apps.text.generation import GENERATION
from sparkdl.apps.text.networks import build_named_model, replace_input_layer_with_column_encoders
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.base import ColumnSource, ColumnStats, TableColumn
from sparkdl.columns.kinds.chat import Chat
from sparkdl.columns.kinds.pretrained import PretrainedKind, select_pretrained
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.columns.text.encoders import (
    KINDS_BY_MODALITY,
    declare_model_columns,
    drop_fine_tuned_encoder_weights,
    join_chat_columns,
    load_encoders,
)
from sparkdl.data import DataInfo
from sparkdl.data.spec import TAGGING, DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.guesses.features import is_pair_model
from sparkdl.nn.layers.encoders import find_encoders
from sparkdl.nn.layout import Layout
from sparkdl.nn.transforms.features import find_linear_head
from sparkdl.nn.transforms.transfer import pack_parameters
from sparkdl.pretrained.heads import MULTI_LABEL, REGRESSION, find_head
from sparkdl.pretrained.loading import read_model_config
from sparkdl.pretrained.registry import get_family
from sparkdl.tasks.registry import attach_task, choose_task

PRETRAINING = re.compile(r"(Model|ForMaskedLM|ForPreTraining)$")  # the classes without the head of a task


def load_finished_model(
    name: str, features: Any, label: str | None, revision: str, max_length: int, prompt_format: str | None
) -> TrainedModel:
    """Load a model of transformers by its name or its folder. `from_pretrained` describes the arguments."""
    config = read_model_config(name, revision, call="from_pretrained")
    modality = get_family(config).modality
    is_pair = is_pair_model(config) and config.get("problem_type") != REGRESSION
    columns: Any = features or (PAIR if is_pair else DEFAULT_FEATURES[modality])
    if modality == "chat" or get_family(config).generator_classes:
        spec = DataSpec(columns, label, task=GENERATION.name).with_target("values")
        given = {"revision": revision, "max_length": max_length, "prompt_format": prompt_format}
        return _load_language_model(declare_model_columns(spec, name, given))
    if prompt_format:
        raise ConfigError(f"prompt_format needs a language model; got {name!r}. Omit it.")
    if (head := find_head(config)) is None:
        if others := [each for each in config.get("architectures") or () if not PRETRAINING.search(each)]:
            raise ConfigError(
                f"from_pretrained needs a classifier, a language model or an encoder; {name!r} is a {others[0]}. Train "
                f"a head with sparkdl.fit(df, {name!r}, label=...), or compute embeddings with sparkdl.pretrained.load."
            )
        options: dict[str, Any] = {"max_length": max_length} if max_length else {}
        return _load_embedding_model(columns, KINDS_BY_MODALITY[modality](name, "full", revision, **options))
    spec = DataSpec(columns, label or "label", missing=("",), task=TAGGING if head == "words" else None)
    options = {"tune": "full", "revision": revision, "max_length": max_length}
    spec = load_encoders(declare_model_columns(spec, name, options), is_finished=True)
    encoder = select_pretrained(spec.columns)[spec.features[0]].get_encoder()
    assert encoder.output_layer is not None
    loss, info = describe_classifier(spec, encoder.output_layer.labels, encoder.output_layer.problem)
    net = build_named_model(info, info.shape, len(encoder.output_layer.b))
    (prefix,) = find_encoders(net, info.shape)
    weights = {prefix + key: value for key, value in encoder.weights.items()}
    weights |= {f"{find_linear_head(net)}{key}": getattr(encoder.output_layer, key) for key in ("W", "b")}
    return assemble_classifier(net, loss, info, weights)


def assemble_classifier(net: nn.Layer, loss: nn.Loss, info: DataInfo, weights: Mapping[str, Array]) -> TrainedModel:
    """Build a `TrainedModel` from a network and its weights. `loss` and `info` come from `describe_classifier`."""
    task = choose_task(info.spec, loss)
    loss, info = task.adapt_loss(loss, net, info)
    model = nn.Model(net, loss, info.shape)
    metrics = task.choose_metrics_for_data(info) or task.choose_metrics(loss)
    params = pack_parameters(model, weights, np.dtype(np.float32))
    return TrainedModel(model, params, drop_fine_tuned_encoder_weights(info), metrics)


def _load_embedding_model(features: Any, kind: PretrainedKind) -> TrainedModel:
    """Return a model whose predictions are the outputs of the encoder."""
    spec = DataSpec(features, "embedding", missing=("",), task="regression", standardize_target=False)
    if len(spec.features) > 1:
        raise ConfigError(f"{kind.encoder!r} has no head, and embeds one column; got {list(spec.features)}. Name one.")
    spec = load_encoders(replace(spec, columns={spec.features[0]: kind}), is_finished=True)
    (encoder,) = (each.get_encoder() for each in select_pretrained(spec.columns).values())
    info = _describe_columns(spec, (encoder.dim,), None)
    net = replace_input_layer_with_column_encoders(nn.TableEmbedding(cast(Inputs, info.shape).parts), info)
    model = nn.Model(net, nn.MSE(), info.shape)
    (prefix,) = find_encoders(net, info.shape)
    params = pack_parameters(model, {prefix + key: w for key, w in encoder.weights.items()}, np.dtype(np.float32))
    return TrainedModel(model, params, drop_fine_tuned_encoder_weights(info))


def rename_features(model: TrainedModel, features: Sequence[str]) -> TrainedModel:
    """Return a copy of a model from `from_pretrained` that reads the columns `features`.

    A text classifier may change from one text column to a pair of columns, or the reverse.
    """
    old = model.data
    if features == old.spec.features:
        return replace(model, data=replace(old, detected={}))
    kinds = dict.fromkeys(features, old.spec.columns[old.spec.features[0]])
    if isinstance(chat := kinds[features[0]], Chat):
        kinds = dict(join_chat_columns(features, chat))
    spec = replace(old.spec, features=tuple(kinds), columns=kinds)
    info = replace(_describe_columns(spec, old.target_shape, old.labels), threshold=old.threshold)
    has_head = old.classes or old.encoders[old.spec.features[0]].head
    keeps_network = model.model.constants or not has_head or isinstance(model.model.net, nn.HypothesisScorer)
    if keeps_network and (len(features) == len(old.spec.features) or isinstance(chat, Chat)):
        return replace(model, data=info)
    if keeps_network:
        raise DataError(
            f"The model reads {len(old.spec.features)} text(s) per row; got {len(features)}. Name the columns "
            "in sparkdl.from_pretrained(name, features=...)."
        )
    net = build_named_model(info, info.shape, model.model.out_shape[-1])
    return replace(model, model=replace(model.model, net=net, in_shape=info.shape), data=info)


def describe_classifier(spec: DataSpec, names: tuple[Label, ...], problem: str | None) -> tuple[nn.Loss, DataInfo]:
    """Return the loss that a head implies, and a description of its columns without any rows."""
    count = len(names)
    labels = None
    loss: nn.Loss
    if problem == REGRESSION:
        loss = nn.MSE()
    elif problem == MULTI_LABEL or count == 1:
        loss = nn.BinaryCrossEntropy()
        spec = replace(spec, tags=names if count > 1 else ())  # type: ignore[arg-type]
    else:
        loss = nn.SoftmaxCrossEntropy()
        labels = LabelMap(names)
    spec = replace(spec, standardize_target=False).with_target(loss.target)
    spec = attach_task(spec, choose_task(spec, loss))
    target_shape = (1,) if spec.has_steps else (count,) * (labels is None and count > 1)
    return loss, _describe_columns(spec, target_shape, labels)


def _describe_columns(spec: DataSpec, target_shape: Shape, labels: LabelMap | None) -> DataInfo:
    no_stats = ColumnStats(np.empty(0), np.empty(0), np.empty(0), None, 0)
    sources: dict[str, ColumnSource] = {"image": "image", "audio": "audio"}
    source = sources.get(select_pretrained(spec.columns)[spec.features[0]].modality, "text")
    columns = [TableColumn(name, spec.columns[name], source) for name in spec.features]
    encoder = TableEncoder(tuple(column.kind.fit(column, no_stats) for column in columns))
    return DataInfo(spec, encoder.shape, target_shape, (), (), encoder, labels)


def _load_language_model(spec: DataSpec) -> TrainedModel:
    """Return the model with new adapters, which change nothing until they are trained."""
    info = _describe_columns(attach_task(load_encoders(spec), GENERATION), (2,), None)
    model = nn.Model(build_named_model(info, info.shape, 1), GENERATION.default_loss, info.shape)
    (prefix,) = find_encoders(model.net, info.shape)
    weights = {prefix + key: value for key, value in info.encoders[spec.features[0]].weights.items()}
    adapters = Layout({key: each for key, each in model.net.declare_params(info.shape).items() if key not in weights})
    weights |= adapters.view_by_name(adapters.init(np.random.default_rng(0), np.float32))
    params = pack_parameters(model, weights, np.dtype(np.float32))
    return TrainedModel(model, params, drop_fine_tuned_encoder_weights(info), (GENERATION.primary_metric,))
