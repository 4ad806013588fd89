"""The LoRA adapters of a language model, as the files that PEFT loads."""

from __future__ import annotations

import json
from collections.abc import Mapping

import numpy as np
from safetensors.numpy import save

from sparkdl._typing import Array
from sparkdl.nn.layers.packed_transformer import LORA_SCALE
from sparkdl.pretrained.encoder import ADAPTER_CONFIG, Encoder
from sparkdl.pretrained.weights import to_transformers


def serialize_adapters(encoder: Encoder, weights: Mapping[str, Array]) -> dict[str, bytes]:
    """Return PEFT's files by name. The projections that form one matrix here, such as q, k and v, get the same A."""
    tensors = dict[str, Array]()
    modules = set[str]()
    for mapping in encoder.tensor_mappings:
        path = mapping.parameter.removesuffix("W")
        if f"{path}lora_A" not in weights:
            continue
        for name, B in to_transformers(weights, [mapping._replace(parameter=f"{path}lora_B")]).items():
            module = f"base_model.model.{name.removesuffix('.weight')}"
            tensors[f"{module}.lora_A.weight"] = np.ascontiguousarray(weights[f"{path}lora_A"].T, np.float32)
            tensors[f"{module}.lora_B.weight"] = B.astype(np.float32)
            modules.add(module.rpartition(".")[2])
    rank = len(next(iter(tensors.values())))
    config = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": encoder.name,
        "revision": None if encoder.revision.startswith("sha256:") else encoder.revision,
        "r": rank,
        "lora_alpha": int(LORA_SCALE * rank),
        "target_modules": sorted(modules),
        "inference_mode": True,
    }
    return {
        ADAPTER_CONFIG: json.dumps(config, indent=2).encode(),
        "adapter_model.safetensors": save(tensors, metadata={"format": "pt"}),
    }
