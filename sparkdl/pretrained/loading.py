"""Loading and validation of a pretrained encoder."""

from __future__ import annotations

import functools
import logging
import math
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.fields import PretrainedName
from sparkdl._base.limits import format_bytes
from sparkdl._base.logs import inform
from sparkdl._base.resources import available_memory
from sparkdl._base.text import format_names
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.nn.layers.audio import AudioEncoder
from sparkdl.nn.layers.decoder import TextDecoder
from sparkdl.nn.layers.encoder_decoder import EncoderDecoder, EncoderDecoderPooler
from sparkdl.nn.layers.encoders import ImageEncoder, TextEncoder
from sparkdl.nn.layers.speech import SpeechDecoder
from sparkdl.nn.layers.text_readers import TOKEN_TABLE
from sparkdl.pretrained import _sentence_config, heads, timm
from sparkdl.pretrained._advice import advise
from sparkdl.pretrained._chat_config import GENERATION_CONFIG, read_chat_files
from sparkdl.pretrained._generation_config import read_generation_config
from sparkdl.pretrained._hub import ADAPTER_CONFIG, CONFIG
from sparkdl.pretrained._image_config import PREPROCESSOR, read_image_settings
from sparkdl.pretrained._speech_config import read_audio_files, read_transcript_files
from sparkdl.pretrained._tokenizer_config import (
    TOKENIZER_CONFIG,
    add_prefix_space,
    build_basic_definition,
    build_definition,
    fit_to_embeddings,
)
from sparkdl.pretrained.adapters import describe_adapted_model, merge_adapter
from sparkdl.pretrained.architectures import Architecture
from sparkdl.pretrained.decoders import ANSWERS
from sparkdl.pretrained.encoder import Encoder
from sparkdl.pretrained.families.llama import OUTPUTS
from sparkdl.pretrained.registry import ENCODER_SUFFIX, FAMILIES, check_config, get_family
from sparkdl.pretrained.source import ModelSource
from sparkdl.pretrained.spectrograms import AudioProcessor
from sparkdl.pretrained.tokenizer import Tokenizer
from sparkdl.pretrained.weights import _get_folder, from_transformers

log = logging.getLogger(__name__)

WEIGHT_COPIES = 2  # that the driver holds at least: the loaded weights, and the parameter vector
CHAT_LENGTH = 8192  # the largest default max_length of a language model, to which every row is padded
SOUNDS = "sounds"  # the `Encoder.head` of a classifier of recordings, which only averages
MIN_LENGTH = 3  # two special tokens and one of the text
BUFFERS = r".*\.(position_ids|token_type_ids|inv_freq|num_batches_tracked)$"
PRETRAINING_LAYERS = r"(cls|lm_head|vocab_\w+|pooler)\.|embeddings\.mask_token"


def load(
    name: str | os.PathLike[str],
    revision: str | None = None,
    max_length: int | None = None,
    image_size: int | None = None,
    *,
    prompt: str | None = None,
) -> Encoder:
    """Load a text, image or audio model of a supported family, such as BERT, ResNet or Whisper, as an encoder.

    The folder may hold a LoRA adapter of PEFT, which is merged into its base model.
    Only JSON, vocabulary and safetensors files are read. No code of the model is run. A classifier loses its head, with
    a warning; `sparkdl.from_pretrained` keeps the head.

    An adapter is merged into the weights in its own folder, or, if there are none, into the model that
    `adapter_config.json` names. Heads in `modules_to_save`, rsLoRA, and rank and alpha patterns are supported. Other
    variants, such as DoRA and PiSSA, are rejected, and so are adapters that transformers 5 wrote for nomic-embed-text.
    An adapter stores no class names, so the classes of its head are numbered.

    For a model that consists of Transformer, Pooling, Dense and Normalize modules, the embeddings equal those of
    `SentenceTransformer.encode`. The exceptions are that whitespace around a text is removed, and that a blank text
    gives zeros. nomic-embed-text reads at most 2,048 tokens. Images are resized as by transformers' Pillow backend. A
    timm model from `sparkdl.from_pretrained` crops as timm does, which can differ by one pixel.

    Args:
        name: A local folder, the URL of a folder such as "hdfs:///models/minilm", or a name on the Hugging Face Hub
            such as "sentence-transformers/all-MiniLM-L6-v2".
        revision: Branch, tag or commit on the Hub. Defaults to the main branch.
        max_length: Token count at which text is truncated. Defaults to the model's own limit.
        image_size: Side in pixels of the images of a ResNet or DINOv2. Defaults to the model's own size.
        prompt: Text to put before each text, such as "query: " for E5. Defaults to the model's default prompt, if it
            has one. "" adds none.

    Returns:
        The encoder, with its weights and preprocessing.

    Raises:
        ConfigError: If the model is unknown, unsupported or damaged, or cannot be downloaded.
        MissingDependencyError: If the `pretrained` extra is not installed.
    """
    encoder = load_from_source(ModelSource(os.fspath(name), revision), max_length, image_size, prompt)
    encoder.warn_of_dropped_head()
    return encoder


def load_from_source(
    source: ModelSource,
    max_length: int | None = None,
    image_size: int | None = None,
    prompt: str | None = None,
    *,
    head: str = "",
) -> Encoder:
    """Load the encoder whose files `source` provides. `head` is that of `Encoder`, and the rest is as in `load`."""
    with _explain_failure(source):
        return _load_encoder(source, max_length, image_size, prompt, head)


def read_model_config(name: str, revision: str = "", *, call: str = "fit") -> dict[str, Any]:
    """Return a model's config.json. Raise ConfigError, with advice for `call`, if it is not found or unsupported."""
    source = ModelSource(name, revision or None)
    with _explain_failure(source):
        return dict(_read_config(source, None, call=call)[CONFIG])


def read_architecture(name: str, revision: str = "") -> Architecture:
    """Return the `Architecture` of a pretrained model, from its config.json.

    Each Hub lookup is cached per process. A `PretrainedName` that has its `model_type` needs no lookup.
    """
    if isinstance(name, PretrainedName) and name.model_type:
        return FAMILIES[name.model_type]
    read = read_model_config if os.path.isdir(name) else _read_cached_config
    return get_family(read(name, revision))


_read_cached_config = functools.cache(read_model_config)


@contextmanager
def _explain_failure(source: ModelSource) -> Iterator[None]:
    try:
        yield
    except ConfigError:
        raise
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, OSError) as e:
        problem = f"its configuration has no {e}" if isinstance(e, KeyError) else str(e).rstrip(".")
        raise ConfigError(f"Cannot use the model {source.name!r}: {problem}.{source._describe_offline_gaps()}") from e


def _load_encoder(
    source: ModelSource, max_length: int | None, image_size: int | None, prompt: str | None, head: str
) -> Encoder:
    """Load an encoder, validating its configuration first so that unsupported weights are never downloaded."""
    configs = _read_config(source, image_size, head)
    architecture = get_family(configs[CONFIG])
    if architecture.modality == "audio" and head != ANSWERS:
        architecture = architecture.sequence_classifier or architecture
        configs[CONFIG]["architectures"] = [architecture.model_class]
    body, _ = architecture.build(configs[CONFIG])
    if isinstance(body, TextDecoder) and head == ANSWERS:
        return _load_language_model(source, configs, body, max_length)
    if architecture.modality == "audio" and head == ANSWERS:
        raise InvalidValueError("it has no decoder, which a transcriber needs. Choose another model")
    if isinstance(body, TextDecoder):
        raise InvalidValueError("it is a language model. Pass it to sparkdl.fit as the network, or to from_pretrained")
    if isinstance(body, EncoderDecoderPooler) and head == "words":
        raise InvalidValueError(
            "an encoder-decoder model can classify texts, but not words. Choose a model such as BERT"
        )
    if layout := heads.get_layout(configs[CONFIG], head):
        body = heads.add_head(body, layout)
    elif head not in ("", "texts", SOUNDS):
        raise InvalidValueError(f"an embedding model can classify texts, but not {head}. Choose a model such as BERT")
    text_options = {"max_length": max_length, "prompt": prompt}
    image_options = {"image_size": image_size}
    own = {"text": [*text_options], "image": [*image_options]}.get(architecture.modality, [])
    for option, value in (text_options | image_options).items():
        if value is not None and option not in own:
            raise InvalidValueError(f"{option} does not apply to {architecture.modality} models")
    if isinstance(body, TextEncoder):
        encoder = _read_text_encoder(source, configs, body, max_length, prompt, head)
    elif isinstance(body, AudioEncoder):
        audio = AudioProcessor.for_layer(body)
        encoder = Encoder(source.name, "", body, audio, configs | read_audio_files(source, audio), head=head)
    else:
        configs[PREPROCESSOR] = configs.get(PREPROCESSOR) or source.read_json(PREPROCESSOR)
        processor, mean, std = read_image_settings(
            configs[CONFIG], configs[PREPROCESSOR], image_size, architecture.processor
        )
        image_net = ImageEncoder(body, processor.size, mean, std)
        image_net.out_shape((processor.size, processor.size, 3))  # checks the size
        encoder = Encoder(source.name, "", image_net, processor, configs, head=head)
    if isinstance(body, TextEncoder) and not head:
        source._check_offline_gaps(configs[CONFIG], _sentence_config.MODULES in configs)
    rename = functools.partial(_normalize_tensor_name, family=architecture)
    tensors = {rename(name): value for name, value in source.read_weights().items()}
    merge_adapter(source, tensors, rename)
    for folder in sorted({_get_folder(mapping.sources[0]) for mapping in encoder.tensor_mappings} - {""}):
        tensors |= {folder + name: value for name, value in source.read_weights(folder=folder).items()}
    if architecture.adapt_tensors:
        architecture.adapt_tensors(configs[CONFIG], tensors, encoder.in_shape[0])
    output_layer = heads.read_output_layer(configs[CONFIG], head, tensors)
    weights = from_transformers(tensors, encoder.tensor_mappings, encoder.net.declare_params(encoder.in_shape))
    pooler = {name: value for name, value in tensors.items() if name.startswith(("pooler.", "embeddings.mask_token"))}
    _check_unused_tensors(source, encoder, tensors)
    return replace(encoder, revision=source.revision, weights=weights, pooler=pooler, output_layer=output_layer)


def _load_language_model(
    source: ModelSource, configs: dict[str, Any], net: TextDecoder, max_length: int | None
) -> Encoder:
    family = get_family(configs[CONFIG])
    positions = net.positions - getattr(net, "first_position", 0)
    max_length = max_length or min(CHAT_LENGTH, positions)
    if max_length > positions:
        raise InvalidValueError(f"max_length must be at most the model's {positions} positions; got {max_length}")
    nbytes = 4 * sum(math.prod(spec.shape) for spec in net.declare_params((max_length,)).values())
    with suppress(OSError):  # the platform does not report free memory
        if WEIGHT_COPIES * nbytes > (free := available_memory()):
            raise ConfigError(
                f"Loading {source.name!r} needs {format_bytes(WEIGHT_COPIES * nbytes)} of memory on the driver, but "
                f"{format_bytes(free)} is available. Raise spark.driver.memoryOverhead, or choose a smaller model."
            )
    if isinstance(net, SpeechDecoder):
        net, definition, speech_configs = read_transcript_files(source, net)
        configs |= speech_configs
        tokenizer = Tokenizer(definition, max_length)
    elif isinstance(net, EncoderDecoder):
        configs[GENERATION_CONFIG] = read_generation_config(source, configs[CONFIG])
        net = replace(net, start_token=configs[GENERATION_CONFIG].get("decoder_start_token_id", net.start_token))
        tokenizer = _read_tokenizer(source, configs, positions, max_length, ANSWERS)
    else:
        definition, chat_configs = read_chat_files(source, configs[CONFIG])
        configs |= chat_configs
        tokenizer = Tokenizer(definition, max_length)
    tokenizer = replace(tokenizer, definition=fit_to_embeddings(tokenizer.definition, net.vocabulary))
    tensors = {family.rename(name): value for name, value in source.read_weights().items()}
    if family.adapt_tensors:
        family.adapt_tensors(configs[CONFIG], tensors, max_length)
    (table,) = next(each.sources for each in family.build(configs[CONFIG])[1] if each.parameter == TOKEN_TABLE)
    if net.tied and table in tensors:  # an adapter may change only one of the two
        tensors.setdefault(OUTPUTS, tensors[table])
    merge_adapter(source, tensors, family.rename)
    if net.tied and table in tensors and not np.array_equal(tensors[OUTPUTS], tensors[table]):
        configs[CONFIG]["tie_word_embeddings"] = False
        net = replace(net, tied=False)
    encoder = Encoder(source.name, "", net, tokenizer, configs, head=ANSWERS)
    weights = from_transformers(tensors, encoder.tensor_mappings, net.declare_params((max_length,)))
    _check_unused_tensors(source, encoder, [name for name in tensors if name != OUTPUTS])
    return replace(encoder, revision=source.revision, weights=weights)


def _check_unused_tensors(source: ModelSource, encoder: Encoder, names: Iterable[str]) -> None:
    """Reject the checkpoint tensors in `names` that belong to the model's body, and report those of unknown heads.

    The tensors of a classification head are not reported here, because `warn_of_dropped_head` reports an unused head.
    """
    config = encoder.configs[CONFIG]
    family = get_family(config)
    head = r"(pre_)?classifier\." if heads.find_head(config) else ""
    expected = "|".join(filter(None, [BUFFERS, PRETRAINING_LAYERS * (family.modality != "chat"), family.unused, head]))
    unused = sorted(name for name in names if not re.match(expected, name))
    body = {mapping.sources[0].partition(".")[0] for mapping in encoder.tensor_mappings}
    if not source.stored_version and (lost := [name for name in unused if name.partition(".")[0] in body]):
        raise InvalidValueError(
            f"{CONFIG} must describe all stored layers, but has no place for {format_names(lost)}. Correct its number "
            "of layers and its options for biases"
        )
    if unused:
        inform(log, "%s stores tensors that its architecture does not use: %s", source.name, format_names(unused))


def _normalize_tensor_name(name: str, family: Architecture) -> str:
    """Convert a checkpoint's tensor name to the standard Hugging Face name for the base model.

    This handles timm models, models with a task head and early BERT checkpoints.
    """
    name = family.rename(name.removeprefix(family.prefix))
    return re.sub(r"\.beta$", ".bias", re.sub(r"\.gamma$", ".weight", name))


def _read_config(source: ModelSource, image_size: int | None, head: str = "", call: str = "") -> dict[str, Any]:
    """Read config.json, check that the architecture is supported, and return the configurations by file name."""
    adapted = describe_adapted_model(source._adapter)
    if (config := source.read_json(CONFIG)) is None:
        raise InvalidValueError(f"the model has no {CONFIG}. Check the model's name or folder")
    config |= adapted
    if config.get("architecture") in timm.RESNETS:
        return dict(zip((CONFIG, PREPROCESSOR), timm.convert_config(config, image_size=image_size), strict=True))
    # An embedding model may name the class of the language model that it was trained from.
    encoder = FAMILIES.get(f"{config.get('model_type')}{ENCODER_SUFFIX}")
    if encoder and head != ANSWERS and not adapted and _sentence_config.has_pooling(source):
        config["architectures"] = [encoder.model_class]
    try:
        check_config(config)
    except ValueError as e:
        raise InvalidValueError(f"{str(e).rstrip('.')}. {advise(config, call)}") from e
    return {CONFIG: config} | ({ADAPTER_CONFIG: source._adapter} if source._adapter else {})


def _read_text_encoder(
    source: ModelSource,
    configs: dict[str, Any],
    body: TextEncoder,
    max_length: int | None,
    prompt: str | None,
    head: str,
) -> Encoder:
    """Build a text encoder without weights, and add the files of its tokenizer and pooling to `configs`."""
    has_own_pooling = heads.get_layout(configs[CONFIG], head) is None
    configs |= _sentence_config.read_configs(source) if has_own_pooling else {}
    # In a decoder, only the last token has seen the whole text.
    pools_last = body.causal and _sentence_config.MODULES not in configs and source.stored_version not in (1, 2)
    configs |= _sentence_config.describe_pooling(body.width, "pooling_mode_lasttoken") if pools_last else {}
    prompt = _sentence_config.choose_prompt(configs, prompt, body.width)
    tokenizer = _read_tokenizer(source, configs, body.positions - body.first_position, max_length, head)
    tokenizer = replace(tokenizer, prompt=prompt, definition=fit_to_embeddings(tokenizer.definition, body.vocabulary))
    tokenizer = replace(tokenizer, version=3) if pools_last else tokenizer
    if has_own_pooling:
        body = replace(body, **_sentence_config.build_output_arguments(configs, tokenizer._count_prompt_tokens()))
    if head:  # the values of a unit vector are too small for the learning rate of an output layer
        body = replace(body, normalize=False, output_dim=0)
    return Encoder(source.name, "", body, tokenizer, configs, head=head)


def _read_tokenizer(
    source: ModelSource, configs: dict[str, Any], limit: int, max_length: int | None, head: str
) -> Tokenizer:
    """Build the tokenizer for texts of at most `limit` tokens, and add its configuration to `configs`."""
    options = configs[TOKENIZER_CONFIG] = source.read_json(TOKENIZER_CONFIG) or {}
    sentence = configs.get(_sentence_config.SENTENCE_CONFIG, {})
    lengths = [sentence.get("max_seq_length"), options.get("model_max_length")]
    if not source._skips_options:
        overrides = sentence.pop("tokenizer_args", sentence.pop("processor_kwargs", None)) or {}
        options |= overrides
        lengths = [overrides.get("model_max_length"), *lengths, options.get("max_len")]
    if max_length is None:
        max_length = int(min(next(filter(None, lengths), limit), limit))
    if not isinstance(max_length, int) or not MIN_LENGTH <= max_length <= limit:
        raise InvalidValueError(f"max_length must be an integer from {MIN_LENGTH} to {limit}; got {max_length!r}")
    options["model_max_length"] = sentence["max_seq_length"] = max_length
    lowercase = bool(sentence.get("do_lower_case"))
    if source._skips_options:
        return Tokenizer(build_basic_definition(source, options), max_length, lowercase)
    # Without a space before every word, transformers cannot give a list of words the tokens of their text.
    is_new_tagger = head == "words" != heads.find_head(configs[CONFIG]) and source.stored_version not in (1, 2)
    adds_space = is_new_tagger and get_family(configs[CONFIG]).needs_prefix_space
    options |= {"add_prefix_space": True} if adds_space else {}
    definition = build_definition(source, options, configs[CONFIG], lowercase)
    return Tokenizer(
        add_prefix_space(definition) if adds_space else definition,
        max_length,
        truncation_side=options["truncation_side"],
        split_special_tokens=bool(options.get("split_special_tokens")),
        version=3 if adds_space else 2,
    )
