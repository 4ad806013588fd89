"""Llama (Touvron et al. 2023), with the builders that the other language model families reuse."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sparkdl import nn
from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Network,
    map_transformer,
    read_rotation,
    require_supported_options,
)

SETTINGS = "hidden_act|head_dim|rms_norm_eps|rope_(theta|scaling|parameters)|partial_rotary_factor|is_causal"
OUTPUTS = "lm_head.weight"
MODULES = {"tokens": "model.embed_tokens", "norm": "model.norm", "head": "lm_head"}
BLOCK = {
    "norm1": "input_layernorm",
    "qkv": "self_attn.q_proj self_attn.k_proj self_attn.v_proj",
    "query_norm": "self_attn.q_norm",
    "key_norm": "self_attn.k_norm",
    "out": "self_attn.o_proj",
    "norm2": "post_attention_layernorm",
    "up": "mlp.gate_proj mlp.up_proj",
    "down": "mlp.down_proj",
}


def build_decoder(config: Config, block: Mapping[str, str], **options: Any) -> Network:
    """Build a `TextDecoder` from Llama's config.json keys and further `options`.

    `block` maps each sublayer to its module in transformers.
    """
    switched_off = dict.fromkeys(("attention_bias", "mlp_bias", "use_sliding_window", "rope_interleaved"), False)
    require_supported_options(config, is_causal=True, quantization_config={}, **switched_off)
    heads = config["num_attention_heads"]
    net = nn.TextDecoder(
        vocabulary=config["vocab_size"],
        width=config["hidden_size"],
        depth=config["num_hidden_layers"],
        hidden=config["intermediate_size"],
        heads=heads,
        key_heads=config.get("num_key_value_heads") or heads,
        head_size=config.get("head_dim") or config["hidden_size"] // heads,
        positions=config["max_position_embeddings"],
        eps=config.get("rms_norm_eps", 1e-6),
        tied=config.get("tie_word_embeddings", False),
        **options,
    )
    return net, map_transformer(net, MODULES, "model.layers", block)


def build(config: Config, block: Mapping[str, str] = BLOCK, **options: Any) -> Network:
    """Build a decoder with Llama's SiLU activation and rotary position embeddings. Return it with its tensor mappings.

    `block` maps each sublayer of a block to its module in transformers. `options` are further arguments of
    `TextDecoder`, and may override the rotary options.
    """
    require_supported_options(config, hidden_act="silu")
    return build_decoder(config, block, **read_rotation(config) | options)


ARCHITECTURE = Architecture(
    "LlamaForCausalLM", "", "chat", build, model_type="llama", settings=SETTINGS, is_strict=False
)
