"""BART (Lewis et al. 2020), as a generator of text and as a classifier."""

from __future__ import annotations

import re
from typing import Any

from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Layout,
    Network,
    TensorMapping,
    map_encoder_decoder,
    merge_tied_embeddings,
    read_activation,
    require_supported_options,
)

FIRST_POSITION = 2
# transformers ignores the keys from normalize_before on, which early checkpoints have.
SETTINGS = (
    "activation_(function|dropout)|scale_embedding|normalize_(before|embedding)|add_(bias_logits|final_layer_norm)"
)
ENCODER_BLOCK = {
    "qkv": "self_attn.q_proj self_attn.k_proj self_attn.v_proj",
    "out": "self_attn.out_proj",
    "norm1": "self_attn_layer_norm",
    "up": "fc1",
    "down": "fc2",
    "norm2": "final_layer_norm",
}
DECODER_BLOCK = ENCODER_BLOCK | {
    "cross_query": "encoder_attn.q_proj",
    "cross_kv": "encoder_attn.k_proj encoder_attn.v_proj",
    "cross_out": "encoder_attn.out_proj",
    "cross_norm": "encoder_attn_layer_norm",
}


def _read_options(config: Config, half: str) -> dict[str, Any]:
    """Return the layer arguments of the "encoder" or the "decoder". Those of the decoder include the encoder."""
    require_supported_options(config, tie_word_embeddings=True, is_decoder=False)
    heads = config[f"{half}_attention_heads"]
    scale = config["d_model"] ** 0.5 if config.get("scale_embedding") else 1.0
    inner = {"encoder": nn.TextEncoder(pooling="none", **_read_options(config, "encoder"))} if half == "decoder" else {}
    return inner | {
        "vocabulary": config["vocab_size"],
        "width": config["d_model"],
        "depth": config[f"{half}_layers"],
        "hidden": config[f"{half}_ffn_dim"],
        "heads": heads,
        "key_heads": heads,
        "head_size": config["d_model"] // heads,
        "positions": config.get("max_position_embeddings", 1024) + FIRST_POSITION,
        "first_position": FIRST_POSITION,
        "activation": read_activation(config, "activation_function", "gelu"),
        "embedding_scale": scale,
        "position_scale": 1 / scale,  # BART scales only the embeddings of the tokens
        "eps": 1e-5,
        "dropout": float(config.get("dropout", 0.1)),
    }


def _map_tensors(net: Any, prefix: str) -> list[TensorMapping]:
    mappings = map_encoder_decoder(
        net,
        encoder=({"norm": "encoder.layernorm_embedding"}, "encoder.layers", ENCODER_BLOCK),
        decoder=({"tokens": "shared", "norm": "decoder.layernorm_embedding"}, "decoder.layers", DECODER_BLOCK),
    )
    mappings.append(TensorMapping("encoder/positions", ("encoder.embed_positions.weight",)))
    mappings.append(TensorMapping("positions", ("decoder.embed_positions.weight",)))
    return [each._replace(sources=tuple(prefix + name for name in each.sources)) for each in mappings]


def _build_generator(config: Config) -> Network:
    blocks: dict[str, Any] = {"gated": False, "bias": True, "norm": "layer", "pre_norm": False, "rotary_base": 0.0}
    start = config.get("decoder_start_token_id", 2)
    net = nn.EncoderDecoder(start_token=start, learned_positions=True, **blocks, **_read_options(config, "decoder"))
    return net, _map_tensors(net, "model.")


def _build_classifier(config: Config) -> Network:
    require_supported_options(config, decoder_start_token_id=config.get("eos_token_id", 2))
    net = nn.EncoderDecoderPooler(causal=True, has_outliers=True, **_read_options(config, "decoder"))
    return net, _map_tensors(net, "")


def _adapt_generator(config: dict[str, Any], tensors: dict[str, Array], _: int) -> None:
    merge_tied_embeddings(tensors, "model.shared.weight")
    if "final_logits_bias" in tensors and tensors.pop("final_logits_bias").any():
        raise InvalidValueError("final_logits_bias must be zero, as transformers never trains it. Choose another model")


CLASSIFIER = Architecture(
    "BartModel",
    "model.",
    "text",
    _build_classifier,
    model_type="bart:classifier",
    classifier=lambda _: Layout("lasttoken", "classification_head.out_proj", "classification_head.dense"),
    processor="RobertaTokenizer",
    settings=SETTINGS,
    unused=r"(model\.)?(encoder|decoder)\.version|classification_head\.",
    adapt_tensors=lambda _, tensors, __: merge_tied_embeddings(tensors, "shared.weight"),
)
ARCHITECTURE = CLASSIFIER._replace(
    model_type="bart",
    model_class="BartForConditionalGeneration",
    prefix="",
    modality="chat",
    build=_build_generator,
    classifier=None,
    rename=lambda name: re.sub(r"^(?=shared\.|encoder\.|decoder\.)", "model.", name),
    adapt_tensors=_adapt_generator,
    generator_classes="ForConditionalGeneration|BartModel",
    sequence_classifier=CLASSIFIER,
)
