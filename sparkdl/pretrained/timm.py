"""Translation of timm's ResNet checkpoints to the format of transformers.

`DEFAULTS` and `REQUIRED` list the keys of `pretrained_cfg` that matter. The others describe the classifier, the
origin of the weights, limits of other architectures, or the test-time size and crop, which timm uses only on request.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.pretrained._image_config import ROUND_OFFSET
from sparkdl.pretrained.images import UNCROPPED_SIZE

RESNETS = {
    "resnet18": ("basic", [2, 2, 2, 2]),
    "resnet34": ("basic", [3, 4, 6, 3]),
    "resnet50": ("bottleneck", [3, 4, 6, 3]),
    "resnet101": ("bottleneck", [3, 4, 23, 3]),
    "resnet152": ("bottleneck", [3, 8, 36, 3]),
}
MODULES = {"conv": "convolution", "bn": "normalization"}
FILTERS = {"nearest": 0, "lanczos": 1, "bilinear": 2, "bicubic": 3, "box": 4, "hamming": 5}
DEFAULTS: dict[str, Any] = {
    "input_size": [3, 224, 224],
    "interpolation": "bicubic",
    "crop_pct": 0.875,
    "crop_mode": "center",
    "mean": [0.485, 0.456, 0.406],
    "std": [0.229, 0.224, 0.225],
}
REQUIRED = {
    "interpolation": tuple(FILTERS),
    "crop_mode": ("center", "squash"),
    "custom_load": (False,),
    "hf_hub_filename": ("model.safetensors", "pytorch_model.bin"),
}
# Arguments of the model that affect only its initialization, its training or its classifier.
IGNORED_ARGUMENTS = ("num_classes", "zero_init_last", "drop_rate", "drop_path_rate", "drop_block_rate")
DEFAULT_ARGUMENTS = {"in_chans": 3, "global_pool": "avg", "output_stride": 32}


def convert_config(
    config: Mapping[str, Any], *, image_size: int | None = None
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Convert a timm configuration to the config.json and preprocessor_config.json that `transformers` uses."""
    for key, value in (config.get("model_args") or {}).items():
        if key not in IGNORED_ARGUMENTS and (key, value) not in DEFAULT_ARGUMENTS.items():
            raise InvalidValueError(
                f"model_args must not change the network; got {key}={value!r}. Choose another model"
            )
    block, depths = RESNETS[config["architecture"]]
    widths = [(64 if block == "basic" else 256) << stage for stage in range(4)]
    model: dict[str, Any] = {"model_type": "resnet", "layer_type": block, "depths": depths, "hidden_sizes": widths}
    stored = config.get("pretrained_cfg", config)  # early releases of timm wrote one flat table
    inputs = DEFAULTS | {key: value for key, value in stored.items() if value}
    if config.get("num_classes", stored.get("num_classes")):
        names = config.get("label_names") or ()
        model["architectures"] = ["ResNetForImageClassification"]
        model["id2label"] = names if isinstance(names, dict) else {str(i): name for i, name in enumerate(names)}
    return model | {"embedding_size": 64}, _convert_inputs(inputs, image_size)


def _convert_inputs(inputs: Mapping[str, Any], image_size: int | None) -> dict[str, Any]:
    for key, allowed in REQUIRED.items():
        if inputs.get(key, allowed[0]) not in allowed:
            raise InvalidValueError(
                f"{key} in pretrained_cfg must be one of {allowed}; got {inputs[key]!r}. Choose another model"
            )
    channels, height, width = inputs["input_size"]
    if channels != 3 or height != width:
        raise InvalidValueError(
            f"input_size in pretrained_cfg must be a square with 3 channels; got {inputs['input_size']}. Choose "
            "another model"
        )
    size = image_size if isinstance(image_size, int) else width
    options = {
        "resample": FILTERS[inputs["interpolation"]],
        "image_mean": inputs["mean"] * 3 if len(inputs["mean"]) == 1 else inputs["mean"],
        "image_std": inputs["std"] * 3 if len(inputs["std"]) == 1 else inputs["std"],
        ROUND_OFFSET: True,
    }
    if inputs["crop_mode"] == "center" and size < UNCROPPED_SIZE:
        sizes = {"size": {"shortest_edge": size}, "crop_pct": inputs["crop_pct"]}
        return {"image_processor_type": "ConvNextImageProcessor", **sizes, **options}
    sides = ("shortest_edge",) if inputs["crop_mode"] == "center" else ("height", "width")
    sizes = {"size": dict.fromkeys(sides, int(size / inputs["crop_pct"])), "crop_size": {"height": size, "width": size}}
    return {"image_processor_type": "BitImageProcessor", **sizes, **options}


def convert_tensor_name(name: str) -> str:
    """Return the transformers name of a timm tensor. Other names are unchanged."""
    match = re.fullmatch(r"(?:layer(\d)\.(\d+)\.)?(conv|bn|downsample\.)(\d)\.(\w+)", name)
    if match is None:
        return re.sub(r"^fc\.", "classifier.1.", name)
    stage, block, kind, number, tensor = match.groups()
    if stage is None:
        return f"embedder.embedder.{MODULES[kind]}.{tensor}"
    if kind in MODULES:
        module = f"layer.{int(number) - 1}.{MODULES[kind]}"
    else:
        module = f"shortcut.{MODULES['conv' if number == '0' else 'bn']}"
    return f"encoder.stages.{int(stage) - 1}.layers.{block}.{module}.{tensor}"
