"""Loading and validation of a pretrained encoder."""

from __future__ import annotations

import json
import os
import re
from dataclasses import replace
from typing import Any

from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.nn.layers.encoders import ImageEncoder, TextEncoder
from sparkdl.pretrained import _dinov2, timm
from sparkdl.pretrained._image_config import PREPROCESSOR, read_image_settings
from sparkdl.pretrained.architectures import ARCHITECTURES
from sparkdl.pretrained.encoder import CONFIG, Encoder
from sparkdl.pretrained.source import ModelSource, import_optional_module
from sparkdl.pretrained.tokenizer import Tokenizer
from sparkdl.pretrained.weights import from_transformers

__all__ = ["load"]

SENTENCE_CONFIG = "sentence_bert_config.json"
TOKENIZER_CONFIG, MODULES = "tokenizer_config.json", "modules.json"
POOLING_MODES = {"mean_tokens": "mean", "cls_token": "cls", "max_tokens": "max"}
MIN_LENGTH = 3  # two special tokens and one of the text


def load(
    name: str | os.PathLike[str],
    revision: str | None = None,
    max_length: int | None = None,
    image_size: int | None = None,
) -> Encoder:
    """Load a BERT, DistilBERT, RoBERTa, XLM-RoBERTa, ResNet, ViT or DINOv2 model as an encoder.

    Only JSON, vocabulary and safetensors files are read. No code of the model is run.

    Args:
        name: A local folder, the URL of a folder such as "hdfs:///models/minilm", or a name on the Hugging Face Hub
            such as "sentence-transformers/all-MiniLM-L6-v2".
        revision: Branch, tag or commit on the Hub. Defaults to the main branch.
        max_length: Token count at which text is truncated. Defaults to the model's own limit.
        image_size: Side in pixels of the images of a ResNet or DINOv2. Defaults to the model's own size.

    Returns:
        The encoder, with its weights and preprocessing.

    Raises:
        ConfigError: If the model is unknown, unsupported or damaged, or cannot be downloaded.
        MissingDependencyError: If the `pretrained` extra is not installed.
    """
    return _load_from_source(ModelSource(os.fspath(name), revision), max_length, image_size)


def _load_from_source(source: ModelSource, max_length: int | None, image_size: int | None) -> Encoder:
    try:
        return _load_encoder(source, max_length, image_size)
    except ConfigError:
        raise
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, OSError) as e:
        problem = f"its configuration has no {e}" if isinstance(e, KeyError) else str(e).rstrip(".")
        raise ConfigError(f"Cannot use the encoder {source.name!r}: {problem}.") from e


def _load_encoder(source: ModelSource, max_length: int | None, image_size: int | None) -> Encoder:
    """Load an encoder, validating its configuration first so that unsupported weights are never downloaded."""
    configs = _read_config(source, image_size)
    architecture = ARCHITECTURES[configs[CONFIG]["model_type"]]
    body, _ = architecture.build(configs[CONFIG])
    option, value = ("image_size", image_size) if architecture.modality == "text" else ("max_length", max_length)
    if value is not None:
        raise InvalidValueError(f"{option} does not apply to {architecture.modality} models")
    if isinstance(body, TextEncoder):
        net = replace(body, **_read_pooling_options(source, configs))
        encoder = Encoder(source.name, "", net, _read_tokenizer(source, configs, net, max_length), configs)
    else:
        configs[PREPROCESSOR] = configs.get(PREPROCESSOR) or source.read_json(PREPROCESSOR)
        processor, mean, std = read_image_settings(configs[CONFIG], configs[PREPROCESSOR], image_size)
        image_net = ImageEncoder(body, processor.size, mean, std)
        image_net.out_shape((processor.size, processor.size, 3))  # checks the size
        encoder = Encoder(source.name, "", image_net, processor, configs)
    tensors = {
        _normalize_tensor_name(name, architecture.prefix): value for name, value in source.read_weights().items()
    }
    if configs[CONFIG]["model_type"] == "dinov2":
        _dinov2.adapt_to_image_size(configs[CONFIG], tensors, encoder.in_shape[0])
    weights = from_transformers(tensors, encoder.tensor_mappings, encoder.net.declare_params(encoder.in_shape))
    pooler = {name: value for name, value in tensors.items() if name.startswith(("pooler.", _dinov2.MASK_TOKEN))}
    return replace(encoder, revision=source.revision, weights=weights, pooler=pooler)


def _normalize_tensor_name(name: str, prefix: str) -> str:
    """Convert a checkpoint's tensor name to the standard Hugging Face name for the base model.

    This handles timm models, models with a task head and early BERT checkpoints.
    """
    name = timm.convert_tensor_name(name).removeprefix(prefix)
    return re.sub(r"\.beta$", ".bias", re.sub(r"\.gamma$", ".weight", name))


def _read_config(source: ModelSource, image_size: int | None) -> dict[str, Any]:
    """Read config.json, check that the architecture is supported, and return the configurations by file name."""
    if (config := source.read_json(CONFIG)) is None:
        raise InvalidValueError(f"the model has no {CONFIG}. Check the model's name or folder")
    if config.get("architecture") in timm.RESNETS:
        return dict(zip((CONFIG, PREPROCESSOR), timm.convert_config(config, image_size=image_size), strict=True))
    if config.get("model_type") not in ARCHITECTURES:
        raise InvalidValueError(
            f"the architecture {config.get('architecture') or config.get('model_type')!r} is not supported. Choose a "
            f"model of type {', '.join(ARCHITECTURES)}, or timm's {', '.join(timm.RESNETS)}"
        )
    if config.get("auto_map"):
        raise InvalidValueError(
            "the model needs its own Python code (auto_map), which is never run. Choose another model"
        )
    return {CONFIG: config}


def _read_pooling_options(source: ModelSource, configs: dict[str, Any]) -> dict[str, Any]:
    """Return the pooling arguments of a sentence-transformers model, and add its files to `configs`."""
    arguments = dict[str, Any]()
    if (modules := source.read_json(MODULES)) is None:
        return arguments
    configs |= {MODULES: modules, SENTENCE_CONFIG: source.read_json(SENTENCE_CONFIG) or {}}
    for module in modules:
        kind, filename = module["type"].rpartition(".")[2], f"{module['path']}/{CONFIG}"
        if kind == "Pooling":
            options = configs[filename] = source.read_json(filename) or {}
            flags = [key.removeprefix("pooling_mode_") for key in options if "pooling_mode_" in key and options[key]]
            mode = str(options.get("pooling_mode") or " and ".join(POOLING_MODES.get(flag, flag) for flag in flags))
            if mode not in POOLING_MODES.values():
                raise InvalidValueError(f"{filename} must select one of mean, cls and max pooling; got {mode!r}")
            arguments["pooling"] = mode
        elif kind == "Normalize":
            arguments["normalize"] = True
        elif kind != "Transformer":
            raise InvalidValueError(f"the sentence-transformers module {kind} is not supported. Choose another model")
    return arguments


def _read_tokenizer(
    source: ModelSource, configs: dict[str, Any], net: TextEncoder, max_length: int | None
) -> Tokenizer:
    """Build the tokenizer, and add its configuration to `configs`."""
    options, sentence = source.read_json(TOKENIZER_CONFIG) or {}, configs.get(SENTENCE_CONFIG, {})
    limit = net.positions - net.first_position
    if max_length is None:
        max_length = int(min(sentence.get("max_seq_length") or options.get("model_max_length") or limit, limit))
    if not isinstance(max_length, int) or not MIN_LENGTH <= max_length <= limit:
        raise InvalidValueError(f"max_length must be an integer from {MIN_LENGTH} to {limit}; got {max_length!r}")
    configs[TOKENIZER_CONFIG], sentence["max_seq_length"] = options | {"model_max_length": max_length}, max_length
    definition = source.read_json("tokenizer.json") or _build_tokenizer_json_from_vocab(source, options)
    if (normalizer := definition.get("normalizer")) and normalizer["type"] == "BertNormalizer":
        normalizer["lowercase"] = options.get("do_lower_case", normalizer["lowercase"])  # as transformers does
    tokenizer = Tokenizer(json.dumps(definition), max_length, bool(sentence.get("do_lower_case")))
    if (size := tokenizer.vocabulary_size) > net.vocabulary:
        raise InvalidValueError(
            f"the tokenizer has {size:,} tokens, but the model embeds only {net.vocabulary:,}. The tokenizer and the "
            "weights must come from the same model"
        )
    return tokenizer


def _build_tokenizer_json_from_vocab(source: ModelSource, options: dict[str, Any]) -> Any:
    """Build the content of tokenizer.json for an older BERT model that has only vocab.txt."""
    is_wordpiece = re.fullmatch(r"(Distil)?BertTokenizer(Fast)?", options.get("tokenizer_class") or "BertTokenizer")
    if not is_wordpiece or (data := source.read("vocab.txt")) is None:
        raise InvalidValueError(
            "the model has no tokenizer.json. Write one with the tokenizer's save_pretrained method"
        )
    tokenizer = import_optional_module("tokenizers").BertWordPieceTokenizer(
        {line.decode(): i for i, line in enumerate(data.splitlines())},
        handle_chinese_chars=options.get("tokenize_chinese_chars", True),
        strip_accents=options.get("strip_accents"),
    )
    return json.loads(tokenizer.to_str())
