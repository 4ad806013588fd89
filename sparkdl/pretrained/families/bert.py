"""BERT (Devlin et al. 2019), with the builders that related encoder families reuse."""

from __future__ import annotations

from typing import Any

from sparkdl import nn
from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Layout,
    Network,
    map_transformer,
    read_activation,
    require_supported_options,
)

SETTINGS = "hidden_act|layer_norm_eps|qkv_bias"
EMBEDDINGS = {
    "tokens": "embeddings.word_embeddings",
    "positions": "embeddings.position_embeddings",
    "types": "embeddings.token_type_embeddings",
    "norm": "embeddings.LayerNorm",
}
BLOCK = {
    "qkv": "attention.self.query attention.self.key attention.self.value",
    "out": "attention.output.dense",
    "norm1": "attention.output.LayerNorm",
    "up": "intermediate.dense",
    "down": "output.dense",
    "norm2": "output.LayerNorm",
}


def read_options(config: Config) -> dict[str, Any]:
    """Return the layer arguments from config.json that the BERT and ViT encoders share, such as width and depth."""
    require_supported_options(
        config, position_embedding_type="absolute", is_decoder=False, qkv_bias=True, pruned_heads={}
    )
    return {
        "width": config["hidden_size"],
        "depth": config["num_hidden_layers"],
        "heads": config["num_attention_heads"],
        "hidden": config["intermediate_size"],
        "activation": read_activation(config, "hidden_act", "gelu"),
        "eps": config.get("layer_norm_eps", 1e-12),
        "dropout": float(config.get("hidden_dropout_prob", 0.0)),
    }


def build_encoder(config: Config, **options: Any) -> nn.TextEncoder:
    """Build a `TextEncoder` from a BERT-style config.json. `options` add to or override the layer's arguments."""
    sizes = {"vocabulary": config["vocab_size"], "positions": config["max_position_embeddings"]}
    sizes["token_types"] = config.get("type_vocab_size", 2)
    return nn.TextEncoder(**sizes | read_options(config) | options)


def build(config: Config, **options: Any) -> Network:
    """Build a BERT encoder. Return it with the mapping from its parameters to the checkpoint's tensors."""
    net = build_encoder(config, **options)
    return net, map_transformer(net, EMBEDDINGS, "encoder.layer", BLOCK)


ARCHITECTURE = Architecture(
    "BertModel",
    "bert.",
    "text",
    build,
    model_type="bert",
    classifier=lambda _: Layout(hidden="pooler.dense", is_in_encoder=True),
    processor="BertTokenizer",
    is_strict=False,
)
