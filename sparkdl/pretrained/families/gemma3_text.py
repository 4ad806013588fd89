"""Gemma 3 (Gemma Team 2025) and EmbeddingGemma: mostly local attention, GeGLU, and four norms per block."""

from __future__ import annotations

import math

from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Network,
    read_activation,
    read_local_attention,
)
from sparkdl.pretrained.families import llama

BLOCK = llama.BLOCK | {
    "output_norm1": "post_attention_layernorm",
    "norm2": "pre_feedforward_layernorm",
    "output_norm2": "post_feedforward_layernorm",
}
DEFAULTS = {"tie_word_embeddings": True, "head_dim": 256, "num_key_value_heads": 4, "sliding_window": 4096}


def _build(config: Config) -> Network:
    config = DEFAULTS | dict(config)
    period = config.get("sliding_window_pattern", 6)
    is_global = [(i + 1) % period == 0 for i in range(config["num_hidden_layers"])]
    window = config["sliding_window"]
    if config.get("use_bidirectional_attention"):
        window = window // 2 + 1
    bases = config.get("rope_theta", 1_000_000), config.get("rope_local_base_freq", 10_000)
    net, mappings = llama.build_decoder(
        config,
        BLOCK,
        activation=read_activation(config, "hidden_activation", "gelu_pytorch_tanh"),
        head_norms=True,
        output_norms=True,
        embedding_scale=math.sqrt(config["hidden_size"]),
        attention_scale=config.get("query_pre_attn_scalar", 256) ** -0.5,
        **read_local_attention(config, is_global, window, *bases),
    )
    # A norm multiplies by one plus its stored weight.
    return net, [each._replace(offset=1.0) if each.parameter.endswith("gamma") else each for each in mappings]


ARCHITECTURE = Architecture(
    "Gemma3ForCausalLM",
    "",
    "chat",
    _build,
    model_type="gemma3_text",
    settings=f"{llama.SETTINGS}|hidden_activation|layer_types|_?sliding_window(_pattern)?|rope_local_base_freq"
    "|query_pre_attn_scalar|use_bidirectional_attention",
    encoder_class="Gemma3TextModel",
)
