"""LoRA adapters in the files of PEFT: merging them into a model's tensors, and writing those of a language model."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping
from typing import Any, cast

import numpy as np
from safetensors.numpy import save

from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.nn.layers.transformer_options import LORA_SCALE
from sparkdl.pretrained._hub import ADAPTER_CONFIG, CONFIG
from sparkdl.pretrained._sentence_config import _check_keys
from sparkdl.pretrained.encoder import Encoder
from sparkdl.pretrained.registry import get_family
from sparkdl.pretrained.source import ModelSource
from sparkdl.pretrained.weights import to_transformers

PREFIX = "base_model.model."
# The keys that are applied, or that the stored tensors already reflect. Any other one must be switched off.
KNOWN_KEYS = re.compile(
    r"r|lora_(alpha|dropout)|use_rslora|(rank|alpha|layers)_pattern|(target|exclude)_modules|modules_to_save|bias"
    r"|layers_to_transform|fan_in_fan_out|task_type|auto_mapping|base_model_name_or_path|revision|inference_mode"
    r"|peft_version|megatron_core|qalora_group_size|eva_config"
)
PLAIN_STARTS = (True, "gaussian", "eva", "orthogonal")  # other initializations, such as PiSSA, change the base weights
HEAD_CLASSES = {"SEQ_CLS": "ForSequenceClassification", "TOKEN_CLS": "ForTokenClassification"}


def describe_adapted_model(adapter: Mapping[str, Any]) -> dict[str, Any]:
    """Return the config.json overrides that a PEFT adapter implies. Raise ValueError for an unsupported variant."""
    used = {key: value for key, value in adapter.items() if value and not KNOWN_KEYS.fullmatch(key)}
    free = ["init_lora_weights"] * (used.get("init_lora_weights") in PLAIN_STARTS)
    _check_keys(used, ADAPTER_CONFIG, free, {"peft_type": "LORA"}, "Pass the model after PEFT's merge_and_unload")
    name = HEAD_CLASSES.get(adapter.get("task_type", "")) or (adapter.get("auto_mapping") or {}).get("base_model_class")
    return {"architectures": [name]} if name else {}


def merge_adapter(source: ModelSource, tensors: dict[str, Array], rename: Callable[[str], str] = str) -> None:
    """Merge the source's LoRA adapter, if any, into `tensors` in place. `rename` maps stored names to their keys."""
    adapter = source._adapter
    stored = source.read_weights(folder="adapter_") if adapter else {}
    stored = {name.removeprefix(PREFIX): value for name, value in stored.items()}
    tensors |= {rename(name.replace(".base_layer.", ".")): stored[name] for name in stored if ".lora_" not in name}
    for match in filter(None, [re.fullmatch(r"(.+)\.lora_(embedding_)?A(\.weight)?", name) for name in stored]):
        module, is_table, _ = match.groups()
        A = stored.pop(match[0])
        B = stored.pop("B".join(match[0].rsplit("A", 1)), None)
        W = tensors.get(key := rename(f"{module}.weight"))
        if W is None or B is None or W.shape[is_table is not None] != len(B) or W.size != len(B) * A[0].size:
            raise InvalidValueError(f"the adapter of {module} does not fit the base model. Check {ADAPTER_CONFIG}")
        patterns = (adapter.get("alpha_pattern") or {}).items()
        alpha = next((each for p, each in patterns if re.fullmatch(rf"(.*\.)?({p})", module)), adapter["lora_alpha"])
        change = alpha / len(A) ** (0.5 if adapter.get("use_rslora") else 1) * np.tensordot(B.reshape(len(B), -1), A, 1)
        tensors[key] = W + (change.T if is_table else change)
    tensors |= {name: value for name, value in stored.items() if ".lora_" in name}  # to be reported as unused


def serialize_adapters(encoder: Encoder, weights: Mapping[str, Array]) -> dict[str, bytes]:
    """Return PEFT's files by name. The projections that form one matrix here, such as q, k and v, get the same A."""
    if ADAPTER_CONFIG in encoder.configs:
        raise ConfigError(
            f"adapter_only needs a base model without an adapter; got {encoder.name!r}, whose adapter is merged into "
            "the weights. Omit adapter_only to write the merged model."
        )
    tensors = dict[str, Array]()
    modules = set[str]()
    for mapping in encoder.tensor_mappings:
        path = mapping.parameter.removesuffix("W")
        if f"{path}lora_A" not in weights:
            continue
        for name, B in to_transformers(weights, [mapping._replace(parameter=f"{path}lora_B")]).items():
            module = PREFIX + name.removesuffix(".weight")
            tensors[f"{module}.lora_A.weight"] = np.ascontiguousarray(weights[f"{path}lora_A"].T, np.float32)
            tensors[f"{module}.lora_B.weight"] = B.astype(np.float32)
            modules.add(module.rpartition(".")[2])
    rank = len(next(iter(tensors.values())))
    folder = os.path.abspath(os.path.expanduser(encoder.name))
    config = {
        "peft_type": "LORA",
        **_describe_task(encoder),
        "base_model_name_or_path": folder if os.path.isdir(folder) else encoder.name,
        "revision": None if encoder.revision.startswith("sha256:") else encoder.revision,
        "r": rank,
        "lora_alpha": int(LORA_SCALE * rank),
        "target_modules": sorted(modules),
        "inference_mode": True,
    }
    configs = {name: value for name, value in encoder.configs.items() if name != CONFIG} | {ADAPTER_CONFIG: config}
    return {
        **{name: json.dumps(value, indent=2).encode() for name, value in configs.items()},
        "tokenizer.json": cast(Any, encoder.processor).definition.encode(),
        "adapter_model.safetensors": save(tensors, metadata={"format": "pt"}),
    }


def _describe_task(encoder: Encoder) -> dict[str, Any]:
    """Return the entries of adapter_config.json from which PEFT determines the model's class.

    A speech model gets `auto_mapping` instead of `task_type`, because all of PEFT's task types pass token IDs.
    """
    if encoder.modality == "chat":
        return {"task_type": "SEQ_2_SEQ_LM" if encoder.is_encoder_decoder else "CAUSAL_LM"}
    name = get_family(encoder.configs[CONFIG]).model_class
    return {"auto_mapping": {"base_model_class": name, "parent_library": "transformers"}}
