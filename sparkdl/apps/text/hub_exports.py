"""The export of a fine-tuned model, or of its adapters, as a folder that transformers or PEFT loads."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.api.inference.embeddings import get_encoder
from sparkdl.api.inference.scoring import Scorer
from sparkdl.apps.text.generation import get_chat_kind
from sparkdl.apps.text.networks import build_named_model
from sparkdl.errors import ConfigError
from sparkdl.nn.layers.encoders import find_encoders
from sparkdl.nn.transforms.features import find_linear_head
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.pretrained.adapters import serialize_adapters
from sparkdl.pretrained.decoders import describe_generation
from sparkdl.pretrained.encoder import publish_model
from sparkdl.pretrained.heads import MULTI_LABEL, REGRESSION, SINGLE_LABEL, OutputLayer
from sparkdl.storage.tensors import select_and_strip_prefix

log = logging.getLogger(__name__)

QWEN_SPLIT = r"\\p{L}+|\\p{N}| ?"  # a part of the pattern in Qwen's tokenizer.json


def save_pretrained(model: Scorer, path: str | os.PathLike[str], overwrite: bool, adapter_only: bool) -> None:
    """Write a model with its head for transformers. See `TrainedModel.save_pretrained`."""
    encoders = model.data.encoders
    column = model.data.spec.features[0]
    weights = {**model.model.layout.view_by_name(model.params), **model.model.layout.constants}
    last = find_linear_head(model.model.net)
    has_head = column in encoders and encoders[column].head and (last is not None or model.data.spec.has_answers)
    if has_head and any(isinstance(value, Int8Matrix) for value in weights.values()):
        raise ConfigError("An export needs float weights; got a quantized model. Export the original model.")
    if adapter_only and not model.data.spec.has_answers:
        raise ConfigError("adapter_only needs a language model; got another model. Omit it to write the merged model.")
    if model.data.spec.has_answers:
        _save_language_model(model, weights, os.fspath(path), overwrite, adapter_only)
        return
    if not has_head or model.model.net != build_named_model(model.data, model.data.shape, model.model.out_shape[-1]):
        raise ConfigError(
            "transformers can load only a model whose network is a pretrained model, as in sparkdl.fit(df, "
            '"distilbert/distilbert-base-uncased", label=...); this model has no such head. To save the encoder of a '
            "column without the head, call model.get_encoder().export(path). For a PyTorch module, call "
            "model.to_torch().save_pretrained(path)."
        )
    output = _describe_output(model, np.asarray(weights[f"{last}W"]), weights[f"{last}b"])
    get_encoder(model, column).export_with_head(path, output, overwrite)


def _save_language_model(
    model: Scorer, weights: Mapping[str, Array], path: str, overwrite: bool, adapter_only: bool
) -> None:
    kind = get_chat_kind(model.data.spec)
    encoder = kind.get_encoder() if adapter_only else get_encoder(model, None)
    if encoder.is_encoder_decoder:
        encoder = replace(encoder, configs={**encoder.configs, "generation_config.json": kind.describe_settings()})
    else:
        configs = describe_generation(encoder.configs, kind.resolved_max_new_tokens, kind.resolved_temperature)
        encoder = replace(encoder, configs=configs)
    if adapter_only:
        if kind.tune != "lora":
            raise ConfigError(f'adapter_only needs tune="lora"; got {kind.tune!r}. Omit it to write the whole model.')
        (prefix,) = find_encoders(model.model.net, model.data.shape)
        publish_model(path, serialize_adapters(encoder, select_and_strip_prefix(prefix, weights)), overwrite)
        inform(
            log,
            "PEFT takes the dtype and the generation settings from the base model. For this model's answers, load the "
            'adapter with dtype="float32", and set module.get_base_model().generation_config = '
            "GenerationConfig.from_pretrained(%r)",
            path,
        )
        return
    if encoder.configs["config.json"]["model_type"] == "qwen2" and QWEN_SPLIT not in encoder.chat_format.definition:
        raise ConfigError(
            f"AutoTokenizer splits the texts of every merged Qwen2 model by Qwen's rules, but {kind.encoder!r} has "
            "other ones. Pass adapter_only=True, whose export keeps the tokenizer."
        )
    encoder.export(path, overwrite)


def _describe_output(model: Scorer, W: Array, b: Array) -> OutputLayer:
    """Return the `OutputLayer` to export, with its label names. For regression, the target scaling is folded in."""
    loss = model.model.loss
    if model.data.classes:
        return OutputLayer(W, b, model.data.classes, None if model.data.spec.has_steps else SINGLE_LABEL)
    is_named = len(b) == 1 and model.data.train_rows  # a finished model has no label column yet
    labels = model.targets or (model.data.spec.label_columns if is_named else tuple(range(len(b))))
    if model.predicts_probabilities:
        return OutputLayer(W, b, labels, MULTI_LABEL)
    below, shift, above = loss.to_predictions(np.outer([-1.0, 0.0, 1.0], np.ones(len(b)))).reshape(3, -1)
    scale = above - shift
    if not np.allclose(shift - below, scale):
        raise ConfigError(
            f"The regression heads of transformers are linear, but {type(loss).__name__} transforms the outputs. Train "
            'with the loss "mse".'
        )
    return OutputLayer((W * scale).astype(np.float32), (b * scale + shift).astype(np.float32), labels, REGRESSION)
