"""Granite 3 (Granite Team 2024): Llama with scaled embeddings, attention scores, residuals and logits."""

from __future__ import annotations

from collections.abc import Mapping

from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Network,
)
from sparkdl.pretrained.families import llama

SETTINGS = f"{llama.SETTINGS}|(embedding|attention|residual)_multiplier|logits_scaling"


def build(config: Config, block: Mapping[str, str] = llama.BLOCK) -> Network:
    """Build a Llama-style decoder with Granite's scaling multipliers. Return it with its tensor mappings.

    `block` maps each sublayer of a block to its module in transformers.
    """
    names = ("embedding", "attention", "residual")
    scales = {f"{name}_scale": float(config.get(f"{name}_multiplier", 1)) for name in names}
    return llama.build(config, block, **scales, logit_scale=1 / config.get("logits_scaling", 1))


ARCHITECTURE = Architecture("GraniteForCausalLM", "", "chat", build, model_type="granite", settings=SETTINGS)
