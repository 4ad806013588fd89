"""ModernBERT (Warner et al. 2024): rotary positions, GeGLU, no biases, and mostly local attention."""

from __future__ import annotations

from sparkdl import nn
from sparkdl.nn.layers.transformer_options import ACTIVATIONS as LAYERS
from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Layout,
    Network,
    map_transformer,
    read_activation,
    read_local_attention,
)

MODULES = {"tokens": "embeddings.tok_embeddings", "embedding_norm": "embeddings.norm", "norm": "final_norm"}
BLOCK = {
    "norm1": "attn_norm",
    "qkv": "attn.Wqkv",
    "out": "attn.Wo",
    "norm2": "mlp_norm",
    "up": "mlp.Wi",
    "down": "mlp.Wo",
}


def _build(config: Config) -> Network:
    depth = config["num_hidden_layers"]
    is_global = [i % config.get("global_attn_every_n_layers", 3) == 0 for i in range(depth)]
    window = config.get("local_attention", 128) // 2 + 1
    global_base = config.get("global_rope_theta", 160_000)
    local_base = config.get("local_rope_theta", 10_000) or global_base
    net = nn.TextEncoder(
        vocabulary=config["vocab_size"],
        positions=config["max_position_embeddings"],
        learned_positions=False,
        width=config["hidden_size"],
        depth=depth,
        heads=config["num_attention_heads"],
        hidden=config["intermediate_size"],
        activation=read_activation(config, "hidden_activation", "gelu"),
        eps=config.get("norm_eps", 1e-5),
        gated=True,
        bias=False,
        norm="layer_without_bias",
        pre_norm=True,
        embedding_norm=True,
        has_outliers=True,
        **read_local_attention(config, is_global, window, global_base, local_base),
    )
    return net, map_transformer(net, MODULES, "layers", BLOCK)


def _describe_classifier(config: Config) -> Layout:
    return Layout(
        pooling=config.get("classifier_pooling", "cls"),
        hidden="head.dense",
        activation=LAYERS[read_activation(config, "classifier_activation", "gelu")],
        has_bias=bool(config.get("classifier_bias")),
        norm="head.norm",
        serves_taggers=True,
        # A probe memorizes the features of the masked language model, and fine-tuning then ends at a higher error.
        is_probed="ModernBertForMaskedLM" not in (config.get("architectures") or ()),
    )


ARCHITECTURE = Architecture(
    "ModernBertModel",
    "model.",
    "text",
    _build,
    model_type="modernbert",
    classifier=_describe_classifier,
    settings="(layer_)?norm_eps|(hidden|classifier)_activation|(classifier|decoder)_bias|layer_types"
    "|(global|local)_rope_theta|rope_(scaling|parameters)",
    unused=r"(decoder|head)\.",
    needs_prefix_space=True,
)
