"""Mistral (Jiang et al. 2023): Llama with an optional sliding window."""

from __future__ import annotations

from typing import Any

from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
)
from sparkdl.pretrained.families import llama


def read_window(config: Config, default: int | None) -> dict[str, Any]:
    """Return the `windows` argument that applies config.json's `sliding_window` to every block, or {} if unset."""
    window = config.get("sliding_window", default)
    return {"windows": (window,) * config["num_hidden_layers"]} if window else {}


ARCHITECTURE = Architecture(
    "MistralForCausalLM",
    "",
    "chat",
    lambda config: llama.build(config, **read_window(config, 4096)),
    model_type="mistral",
    settings=f"{llama.SETTINGS}|sliding_window",
)
