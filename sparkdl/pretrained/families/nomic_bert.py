"""The encoder of nomic-embed-text (Nussbaum et al. 2024): BERT with rotary positions, SwiGLU and no biases."""

from __future__ import annotations

from sparkdl.pretrained.architectures import (
    Config,
    Network,
    map_transformer,
    read_rotation,
    require_supported_options,
)
from sparkdl.pretrained.families import bert, llama

MODULES = bert.EMBEDDINGS | {"norm": "emb_ln"}
BLOCK = {
    "qkv": "attn.Wqkv",
    "out": "attn.out_proj",
    "norm1": "norm1",
    "up": "mlp.fc12 mlp.fc11",
    "down": "mlp.fc2",
    "norm2": "norm2",
}
OLDER_KEYS = {  # of the model's own code, by the key of transformers that replaces each
    "hidden_size": "n_embd",
    "num_hidden_layers": "n_layer",
    "num_attention_heads": "n_head",
    "intermediate_size": "n_inner",
    "layer_norm_eps": "layer_norm_epsilon",
    "rope_theta": "rotary_emb_base",
}
TRAINED_POSITIONS = 2048


def _build(config: Config) -> Network:
    config = {key: config[old] for key, old in OLDER_KEYS.items() if config.get(old)} | {"hidden_act": "silu", **config}
    # Dynamic scaling changes the rotation only beyond the trained positions, so texts end there.
    limits = config.get("max_position_embeddings"), config.get("max_trained_positions")
    config["max_position_embeddings"] = min(each or TRAINED_POSITIONS for each in limits)
    if (config.get("rope_parameters") or {}).get("rope_type") == "dynamic":
        config["rope_parameters"] = config["rope_parameters"] | {"rope_type": "default"}
    size = config["hidden_size"] // config["num_attention_heads"]
    require_supported_options(
        config, activation_function="swiglu", rotary_emb_fraction=1, scale_attn_weights=True, head_dim=size
    )
    options = {"learned_positions": False, "gated": True, "bias": False, "has_outliers": True}
    net = bert.build_encoder(config, **options, **read_rotation(config, 1000))
    return net, map_transformer(net, MODULES, "encoder.layers", BLOCK)


ARCHITECTURE = bert.ARCHITECTURE._replace(
    model_type="nomic_bert",
    model_class="NomicBertModel",
    prefix="nomic_bert.",
    build=_build,
    settings=f"{bert.SETTINGS}|{llama.SETTINGS}|activation_function|layer_norm_epsilon|rotary_emb_(base|fraction)"
    "|rotary_scaling_factor|scale_attn_weights|fused_bias_fc",
    is_strict=True,
    has_own_code=True,
)
