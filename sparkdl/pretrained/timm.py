"""Translation of timm's ResNet checkpoints to the format of transformers."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

__all__ = ["RESNETS", "convert_config", "convert_tensor_name"]

RESNETS = {
    "resnet18": ("basic", [2, 2, 2, 2]),
    "resnet34": ("basic", [3, 4, 6, 3]),
    "resnet50": ("bottleneck", [3, 4, 6, 3]),
    "resnet101": ("bottleneck", [3, 4, 23, 3]),
    "resnet152": ("bottleneck", [3, 8, 36, 3]),
}
MODULES = {"conv": "convolution", "bn": "normalization"}
FILTERS = {"bilinear": 2, "bicubic": 3}


def convert_config(config: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Convert a timm configuration to the config.json and preprocessor_config.json that `transformers` uses."""
    (block, depths), inputs = RESNETS[config["architecture"]], config["pretrained_cfg"]
    widths = [(64 if block == "basic" else 256) << stage for stage in range(4)]
    model = {"model_type": "resnet", "layer_type": block, "depths": depths, "hidden_sizes": widths}
    return model | {"embedding_size": 64}, {
        "image_processor_type": "ConvNextImageProcessor",
        "size": {"shortest_edge": inputs["input_size"][-1]},
        "crop_pct": inputs["crop_pct"],
        "resample": FILTERS[inputs["interpolation"]],
        "image_mean": inputs["mean"],
        "image_std": inputs["std"],
    }


def convert_tensor_name(name: str) -> str:
    """Return the transformers name of a timm tensor. Other names, such as the classifier's, are unchanged."""
    match = re.fullmatch(r"(?:layer(\d)\.(\d+)\.)?(conv|bn|downsample\.)(\d)\.(\w+)", name)
    if match is None:
        return name
    stage, block, kind, number, tensor = match.groups()
    if stage is None:
        return f"embedder.embedder.{MODULES[kind]}.{tensor}"
    if kind in MODULES:
        module = f"layer.{int(number) - 1}.{MODULES[kind]}"
    else:
        module = f"shortcut.{MODULES['conv' if number == '0' else 'bn']}"
    return f"encoder.stages.{int(stage) - 1}.layers.{block}.{module}.{tensor}"
