"""The Vision Transformer (Dosovitskiy et al. 2021)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from sparkdl import nn
from sparkdl.pretrained.architectures import (
    CHANNELS_LAST,
    Architecture,
    Config,
    Layout,
    Network,
    TensorMapping,
    map_transformer,
    require_supported_options,
)
from sparkdl.pretrained.families import bert

BLOCK = bert.BLOCK | {
    "qkv": "attention.attention.query attention.attention.key attention.attention.value",
    "norm1": "layernorm_before",
    "norm2": "layernorm_after",
}
RENAMED_MODULES = {  # their names in transformers 5, which only adapters store, and in checkpoints
    r"^layers\.(\d+)\.mlp\.fc1": r"layers.\1.intermediate.dense",
    r"^layers\.(\d+)\.mlp\.fc2": r"layers.\1.output.dense",
    r"^layers\.": "encoder.layer.",
    r"\.attention\.q_proj": ".attention.attention.query",
    r"\.attention\.k_proj": ".attention.attention.key",
    r"\.attention\.v_proj": ".attention.attention.value",
    r"\.attention\.o_proj": ".attention.output.dense",
}


def build(config: Config, block: Mapping[str, str] = BLOCK, **options: Any) -> Network:
    """Build a Vision Transformer from config.json. Return it with its tensor mappings.

    `block` maps each sublayer of a block to its module in transformers. `options` are further arguments of the layer.
    """
    require_supported_options(config, num_channels=3)
    net = nn.VisionTransformer(patch=config["patch_size"], pooling="cls", **bert.read_options(config), **options)
    tokens = 1 + (config["image_size"] // net.patch) ** 2
    patches = "embeddings.patch_embeddings.projection"
    return net, [
        TensorMapping("class_token", ("embeddings.cls_token",), shape=(1, 1, net.width)),
        TensorMapping("positions", ("embeddings.position_embeddings",), shape=(1, tokens, net.width)),
        TensorMapping("patches/W", (f"{patches}.weight",), CHANNELS_LAST, (net.patch, net.patch, 3, net.width)),
        TensorMapping("patches/b", (f"{patches}.bias",)),
        *map_transformer(net, {"norm": "layernorm"}, "encoder.layer", block, (net.patch, net.patch, 3)),
    ]


def _rename(name: str) -> str:
    for pattern, replacement in RENAMED_MODULES.items():
        name = re.sub(pattern, replacement, name)
    return name


ARCHITECTURE = Architecture(
    "ViTModel",
    "vit.",
    "image",
    build,
    model_type="vit",
    classifier=lambda _: Layout(),
    processor="ViT",
    is_strict=False,
    rename=_rename,
)
