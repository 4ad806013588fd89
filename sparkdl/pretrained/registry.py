"""The supported families of pretrained models, and the checks of a config.json before any weights are read."""

from __future__ import annotations

import importlib
import pkgutil
import re
from collections.abc import Callable
from dataclasses import fields
from functools import partial

from sparkdl import nn
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layers.transformer_options import TransformerOptions
from sparkdl.pretrained import families
from sparkdl.pretrained.architectures import Architecture, Config, Network, require_supported_options
from sparkdl.pretrained.families.llama import OUTPUTS

ENCODER_SUFFIX = ":encoder"  # after a language model's type, it names the embedding models with that network
ARITHMETIC = re.compile(  # in the name of a key, which then probably changes the outputs
    "rope|rotary|alibi|relative|softcap|scal|multiplier|expert|moe_|window|layer_types|bias|norm|causal|bidirectional"
    "|parallel|quantiz|conv_|clip_qkv|sink|_act$|_activation$|^activation_|embedding_size|head_(size|dim)"
)


def _build_encoder(build_decoder: Callable[[Config], Network], config: Config) -> Network:
    """Build a language model without its output layer, as a `TextEncoder`. Return it with its tensor mappings.

    The mapped tensor names lack the prefix "model.".
    """
    decoder, mappings = build_decoder(config)
    options = {field.name: getattr(decoder, field.name) for field in fields(TransformerOptions)}
    options |= {"pooling": "mean", "causal": not config.get("use_bidirectional_attention")}
    net = nn.TextEncoder(vocabulary=decoder.vocabulary, positions=decoder.positions, learned_positions=False, **options)
    kept = [each for each in mappings if each.sources != (OUTPUTS,)]
    return net, [each._replace(sources=tuple(s.removeprefix("model.") for s in each.sources)) for each in kept]


def _derive_encoder(family: Architecture) -> Architecture:
    """Return the `Architecture` of the embedding models that are built on the language model architecture `family`."""
    return family._replace(
        model_type=family.model_type + ENCODER_SUFFIX,
        model_class=family.encoder_class or family.model_class.replace("ForCausalLM", "Model"),
        prefix="model.",
        modality="text",
        build=partial(_build_encoder, family.build),
        is_strict=True,
    )


# The modules are not listed here, so that a new family is one file.
_MODULES = [
    importlib.import_module(f"{families.__name__}.{each.name}") for each in pkgutil.iter_modules(families.__path__)
]
ARCHITECTURES: dict[str, Architecture] = {each.ARCHITECTURE.model_type: each.ARCHITECTURE for each in _MODULES}
_DERIVED = [
    family.sequence_classifier if family.generator_classes else _derive_encoder(family)
    for family in ARCHITECTURES.values()
    if family.modality == "chat" or family.generator_classes
]
FAMILIES = ARCHITECTURES | {family.model_type: family for family in _DERIVED if family}


def get_family(config: Config) -> Architecture:
    """Return the family of a supported config.json. A language model without its output layer is an encoder."""
    family = ARCHITECTURES[config["model_type"]]
    if family.modality == "audio":
        generates = all(re.search(family.generator_classes, name) for name in config.get("architectures") or ())
        return family if generates else family.sequence_classifier
    if family.generator_classes:
        classifies = "SequenceClassification" in str(config.get("architectures"))
        return (classifies and family.sequence_classifier) or family
    if family.modality == "chat" and any(name.endswith("Model") for name in config.get("architectures") or ()):
        return FAMILIES[family.model_type + ENCODER_SUFFIX]
    return family


def check_config(config: Config) -> None:
    """Raise ValueError if config.json is unsupported."""
    if config.get("model_type") not in ARCHITECTURES:
        name = config.get("architecture") or config.get("model_type")
        raise InvalidValueError(f"the architecture {name!r} is not supported")
    family = get_family(config)
    if config.get("auto_map") and not family.has_own_code:
        raise InvalidValueError("the model needs its own Python code (auto_map), which is never run")
    if family.modality == "chat":
        require_supported_options(config, use_bidirectional_attention=False)
        pattern = f"({family.generator_classes or 'ForCausalLM'})$"
        if others := [name for name in config.get("architectures") or () if not re.search(pattern, name)]:
            outputs = "text" if family.generator_classes else "text or embeddings"
            raise InvalidValueError(f"a model of type {family.model_type} must generate {outputs}; got a {others[0]}")
    family.build(config)
    for key, value in config.items() if family.is_strict else ():
        if value and ARITHMETIC.search(key) and not re.fullmatch(family.settings, key):
            raise InvalidValueError(
                f"{key}={value!r} in config.json is not supported for the type {config['model_type']}. If the setting "
                "has no effect, remove it from a copy of the model"
            )
