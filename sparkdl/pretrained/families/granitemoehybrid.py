"""The Granite 4 models that have neither experts nor Mamba layers: Granite 3 with different tensor names."""

from __future__ import annotations

from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Network,
    require_supported_options,
)
from sparkdl.pretrained.families import granite, llama

BLOCK = llama.BLOCK | {"up": "shared_mlp.input_linear", "down": "shared_mlp.output_linear"}


def _build(config: Config) -> Network:
    require_supported_options({"num_local_experts": 8, **config}, num_local_experts=0)
    for kind in set(config.get("layer_types") or ["mamba"]) - {"full_attention"}:
        require_supported_options({"layer_types": kind}, layer_types="attention")
    positions = config.get("position_embedding_type") or "nope"
    require_supported_options({"position_embedding_type": positions}, position_embedding_type="rope")
    return granite.build({**config, "intermediate_size": config["shared_intermediate_size"]}, BLOCK)


ARCHITECTURE = Architecture(
    "GraniteMoeHybridForCausalLM",
    "",
    "chat",
    _build,
    model_type="granitemoehybrid",
    settings=rf"{granite.SETTINGS}|layer_types|mamba_\w+|normalization_function|num_experts_per_tok",
)
