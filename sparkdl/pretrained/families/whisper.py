"""Whisper (Radford et al. 2022), as a transcriber of speech and as an encoder of sounds."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Network,
    TensorMapping,
    map_encoder_decoder,
    read_activation,
    require_supported_options,
)
from sparkdl.pretrained.families.bart import DECODER_BLOCK, ENCODER_BLOCK
from sparkdl.pretrained.families.llama import OUTPUTS


def _read_options(config: Config, half: str) -> dict[str, Any]:
    return {
        "width": config["d_model"],
        "depth": config[f"{half}_layers"],
        "hidden": config[f"{half}_ffn_dim"],
        "heads": config[f"{half}_attention_heads"],
        "activation": read_activation(config, "activation_function", "gelu"),
        "eps": 1e-5,
        "dropout": float(config.get("dropout", 0)),
    }


def _build_transcriber(config: Config) -> Network:
    require_supported_options(config, scale_embedding=False)
    sizes = {"bands": config.get("num_mel_bins", 80), "positions": config.get("max_source_positions", 1500)}
    options = _read_options(config, "decoder")
    net = nn.SpeechDecoder(
        encoder=nn.AudioEncoder(pooling="none", padding_stride=1, **sizes, **_read_options(config, "encoder")),
        vocabulary=config["vocab_size"],
        positions=config.get("max_target_positions", 448),
        key_heads=options["heads"],
        head_size=options["width"] // options["heads"],
        tied=config.get("tie_word_embeddings", True),
        learned_positions=True,
        gated=False,
        bias=True,
        norm="layer",
        rotary_base=0.0,
        **options,
    )
    outer = {"tokens": "decoder.embed_tokens", "norm": "decoder.layer_norm"}
    mappings = map_encoder_decoder(
        net,
        encoder=({"norm": "encoder.layer_norm"}, "encoder.layers", ENCODER_BLOCK),
        decoder=(outer, "decoder.layers", DECODER_BLOCK),
    )
    mappings.append(TensorMapping("encoder/positions", ("encoder.embed_positions.weight",)))
    mappings.append(TensorMapping("positions", ("decoder.embed_positions.weight",)))
    for layer, module in (("conv1d_0", "conv1"), ("conv1d_2", "conv2")):
        mappings.append(TensorMapping(f"encoder/stem/{layer}/W", (f"encoder.{module}.weight",), (2, 1, 0)))
        mappings.append(TensorMapping(f"encoder/stem/{layer}/b", (f"encoder.{module}.bias",)))
    mappings = [each._replace(sources=tuple(f"model.{name}" for name in each.sources)) for each in mappings]
    return net, mappings + [TensorMapping("head/E", (OUTPUTS,))] * (not net.tied)


def _build_encoder(config: Config) -> Network:
    net, mappings = _build_transcriber(config)
    own = [
        each._replace(
            parameter=each.parameter.removeprefix("encoder/"),
            sources=tuple(name.removeprefix("model.") for name in each.sources),
        )
        for each in mappings
        if each.parameter.startswith("encoder/")
    ]
    return replace(net.encoder, pooling="mean", padding_stride=0), own


def _add_key_biases(config: dict[str, Any], tensors: dict[str, Array], _: int) -> None:
    for name in [name for name in tensors if name.endswith("k_proj.weight")]:
        tensors[name.replace("weight", "bias")] = np.zeros(len(tensors[name]), np.float32)


ENCODER = Architecture(
    "WhisperModel",
    "model.",
    "audio",
    _build_encoder,
    model_type="whisper:encoder",
    settings="activation_(function|dropout)|scale_embedding",
    unused=r"decoder\.|proj_out\.",
    adapt_tensors=_add_key_biases,
    unexported=r".*k_proj\.bias",  # which shifts all scores of a query alike
)
ARCHITECTURE = ENCODER._replace(
    model_type="whisper",
    model_class="WhisperForConditionalGeneration",
    prefix="",
    build=_build_transcriber,
    unused="",
    rename=lambda name: re.sub(r"^proj_out\.weight$", OUTPUTS, name),
    generator_classes="ForConditionalGeneration",
    sequence_classifier=ENCODER,
)
