"""SmolLM3 (Bakouch et al. 2025): Llama in which some blocks have no rotary position embeddings."""

from __future__ import annotations

from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Network,
    read_rotation,
    require_supported_options,
)
from sparkdl.pretrained.families import llama, qwen2


def _build(config: Config) -> Network:
    depth = config["num_hidden_layers"]
    require_supported_options(config, layer_types=["full_attention"] * depth)
    # Despite its name, no_rope_layers has 1 for a block that rotates.
    rotates = config.get("no_rope_layers") or [(i + 1) % config.get("no_rope_layer_interval", 4) for i in range(depth)]
    base = read_rotation(config, 2_000_000)["rotary_base"]
    bases = tuple(base if each else 0.0 for each in rotates[:depth])
    return llama.build({"tie_word_embeddings": True, **config}, rotary_bases=bases)


ARCHITECTURE = Architecture(
    "SmolLM3ForCausalLM",
    "",
    "chat",
    _build,
    model_type="smollm3",
    settings=f"{qwen2.ARCHITECTURE.settings}|no_rope_layers|no_rope_layer_interval",
)
