"""Phi-3 and Phi-4-mini (Abdin et al. 2024): Llama with fused tensors, partial rotation and LongRoPE."""

from __future__ import annotations

import math

from sparkdl.pretrained.architectures import (
    Config,
    Network,
    require_supported_options,
)
from sparkdl.pretrained.families import llama, mistral

BLOCK = llama.BLOCK | {"qkv": "self_attn.qkv_proj", "up": "mlp.gate_up_proj"}
LONG_ROPE = ("longrope", "su", "yarn")  # its names in this family


def _build(config: Config) -> Network:
    require_supported_options(config, hidden_act="silu")
    rotary = {**config, **(config.get("rope_scaling") or config.get("rope_parameters") or {})}
    size = config.get("head_dim") or config["hidden_size"] // config["num_attention_heads"]
    pairs = int(size * rotary.get("partial_rotary_factor", 1)) // 2
    options = {"rotary_base": float(rotary.get("rope_theta", 10_000)), "rotary_factors": (1.0,) * pairs}
    if (rotary.get("rope_type") or rotary.get("type")) in LONG_ROPE:
        # Beyond the original length, transformers rotates all tokens again with other factors, so samples end there.
        length = config.get("original_max_position_embeddings", 4096)
        stretch = max(rotary.get("factor") or config["max_position_embeddings"] / length, 1)
        options["rotary_gain"] = rotary.get("attention_factor") or math.sqrt(1 + math.log(stretch) / math.log(length))
        options["rotary_factors"] = tuple(map(float, rotary["short_factor"]))
        config = {**config, "max_position_embeddings": min(length, config["max_position_embeddings"])}
    else:
        require_supported_options(rotary, rope_type="default", type="default")
    return llama.build_decoder({"rms_norm_eps": 1e-5, **config}, BLOCK, **options, **mistral.read_window(config, None))


ARCHITECTURE = mistral.ARCHITECTURE._replace(
    model_type="phi3", model_class="Phi3ForCausalLM", build=_build, has_own_code=True
)
