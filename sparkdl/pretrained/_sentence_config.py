"""The files with which sentence-transformers describes the steps before and after the transformer.

Every key is applied, or listed here as having no effect on `SentenceTransformer.encode`, or rejected.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from sparkdl import nn
from sparkdl.errors import InvalidValueError
from sparkdl.pretrained.architectures import TensorMapping
from sparkdl.pretrained.source import ModelSource

Options = dict[str, Any]

MODULES = "modules.json"
MODEL_CONFIG = "config_sentence_transformers.json"
SENTENCE_CONFIG = "sentence_bert_config.json"
OLDER_SENTENCE_CONFIGS = [f"sentence_{name}_config.json" for name in ("roberta", "distilbert", "xlm-roberta")]
POOLING_FLAGS = {  # in the order in which they are concatenated
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}
ACTIVATIONS = {"Tanh": nn.Tanh(), "ReLU": nn.ReLU(), "GELU": nn.GELU(), "Sigmoid": nn.Sigmoid(), "SiLU": nn.SiLU()}

# Keys that are applied or have no effect, and keys that must have one value.
SENTENCE_KEYS = ("max_seq_length", "do_lower_case", "tokenizer_args", "processor_kwargs", "model_args", "model_kwargs")
SENTENCE_KEYS_WITHOUT_EFFECT = ("backend", "unpad_inputs", "query_length", "document_length", "query_expansion")
SENTENCE_VALUES = {
    "transformer_task": "feature-extraction",
    "modality_config": {"text": {"method": "forward", "method_output_name": "last_hidden_state"}},
    "module_output_name": "token_embeddings",
}
LOADING_KEYS_WITHOUT_EFFECT = ("dtype", "torch_dtype", "attn_implementation", "add_pooling_layer", "trust_remote_code")
POOLING_KEYS = ("embedding_dimension", "word_embedding_dimension", "pooling_mode", "include_prompt", *POOLING_FLAGS)
DENSE_KEYS = ("in_features", "out_features", "bias", "activation_function", "use_residual")
VECTOR_VALUES = {"module_input_name": "sentence_embedding", "module_output_name": "sentence_embedding"}


def has_pooling(source: ModelSource) -> bool:
    """Return whether the model is a sentence-transformers model with a Pooling module."""
    return any(kind == "Pooling" for kind, _ in _list_modules({MODULES: source.read_json(MODULES) or ()}))


def read_configs(source: ModelSource) -> Options:
    """Read and check the files of a sentence-transformers model. Return them by name, or none for another model."""
    if (modules := source.read_json(MODULES)) is None:
        return {}
    older = (source._read_added_json(name) for name in OLDER_SENTENCE_CONFIGS)
    configs = {MODULES: modules, SENTENCE_CONFIG: source.read_json(SENTENCE_CONFIG) or next(filter(None, older), {})}
    for kind, filename in _list_modules(configs):
        if kind in ("Pooling", "Dense"):
            configs[filename] = source.read_json(filename)
            if not configs[filename]:
                raise InvalidValueError(f"the model has no {filename}, which {MODULES} refers to. Copy the model again")
        elif kind in ("Normalize", "Dropout") and (options := source._read_added_json(filename)):
            configs[filename] = options
    if options := source._read_added_json(MODEL_CONFIG):
        configs[MODEL_CONFIG] = options
    if not source._skips_options:
        _check_configs(configs)
    return configs


def choose_prompt(configs: Options, prompt: str | None, width: int) -> str:
    """Return `prompt` or else the model's default one. Make it the default in `configs`, in place, for export."""
    options = configs.get(MODEL_CONFIG, {})
    prompts = {"query": "", "document": ""} | options.get("prompts", {})
    if prompt is None:
        if (name := options.get("default_prompt_name")) not in (None, *prompts):
            raise InvalidValueError(
                f"default_prompt_name in {MODEL_CONFIG} must be one of {list(prompts)}; got {name!r}. Correct the file"
            )
        return str(prompts.get(name) or "")
    if not isinstance(prompt, str):
        raise InvalidValueError(f"prompt must be a string, such as 'query: '; got {prompt!r}")
    if prompt:
        name = next((name for name, text in prompts.items() if text == prompt), "default")
        configs[MODEL_CONFIG] = options | {"prompts": prompts | {name: prompt}, "default_prompt_name": name}
        if MODULES not in configs:  # sentence-transformers reads prompts only from its own models
            configs |= describe_pooling(width)
    elif options:
        options["default_prompt_name"] = None
    return prompt


def name_prompts(configs: Mapping[str, Any], prompts: Mapping[str, str], default: str, width: int) -> Options:
    """Return a copy of `configs` whose export has `prompts` under their names, and `default` as its default prompt."""
    if MODULES not in configs and not any(prompts.values()):
        return dict(configs)
    named = dict(configs) if MODULES in configs else {**configs, **describe_pooling(width)}
    options = named.get(MODEL_CONFIG, {})
    named[MODEL_CONFIG] = options | {"prompts": {**options.get("prompts", {}), **prompts}}
    choose_prompt(named, default, width)
    return named


def build_output_arguments(configs: Mapping[str, Any], prompt_tokens: int) -> Options:
    """Return the arguments of `TextEncoder` for pooling and the later modules."""
    arguments: Options = {"output_dim": configs.get(MODEL_CONFIG, {}).get("truncate_dim") or 0}
    for kind, filename in _list_modules(configs):
        if kind == "Pooling":
            options = configs[filename]
            modes = options.get("pooling_mode") or [mode for flag, mode in POOLING_FLAGS.items() if options.get(flag)]
            arguments["pooling"] = modes if isinstance(modes, str) else "+".join(modes) or "mean"
            arguments["prompt_tokens"] = 0 if options.get("include_prompt", True) else prompt_tokens
        elif kind == "Normalize":
            arguments["normalize"] = True
    layers, _ = build_head(configs)
    return arguments | {"head": nn.Sequential(layers) if layers else None}


def build_head(configs: Mapping[str, Any]) -> tuple[list[nn.Layer], list[TensorMapping]]:
    """Return a layer for each Dense module, and the mappings to its tensors, which are named "<folder>/<tensor>"."""
    layers = list[nn.Layer]()
    mappings = list[TensorMapping]()
    for filename in [filename for kind, filename in _list_modules(configs) if kind == "Dense"]:
        options = configs[filename]
        folder = filename.rpartition("/")[0]
        dense = nn.Dense(options["out_features"], bias=options.get("bias", True))
        layer: nn.Layer = nn.Sequential([dense, *_build_activation(options, filename)])
        path = f"head/sequential_{len(layers)}"
        if options.get("use_residual"):
            is_resized = options["in_features"] != dense.units
            layer = nn.Residual(layer, nn.Dense(dense.units, bias=False) if is_resized else None)
            path = f"head/residual_{len(layers)}/body"
            if is_resized:
                shortcut = f"head/residual_{len(layers)}/shortcut/W"
                mappings.append(TensorMapping(shortcut, (f"{folder}/residual.weight",), (1, 0)))
        mappings.append(TensorMapping(f"{path}/dense_0/W", (f"{folder}/linear.weight",), (1, 0)))
        if dense.bias:
            mappings.append(TensorMapping(f"{path}/dense_0/b", (f"{folder}/linear.bias",)))
        layers.append(layer)
    return layers, mappings


def _build_activation(options: Options, filename: str) -> list[nn.Layer]:
    path = options.get("activation_function", "torch.nn.Tanh")
    name = path.rpartition(".")[2]
    if not path.startswith("torch.") or name not in ("Identity", *ACTIVATIONS):
        raise InvalidValueError(
            f"activation_function in {filename} must be PyTorch's Identity, {', '.join(ACTIVATIONS)}; got {path!r}. "
            "Choose another model"
        )
    return [] if name == "Identity" else [ACTIVATIONS[name]]


def _list_modules(configs: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each module's class name and configuration file."""
    for module in configs.get(MODULES, ()):
        yield module["type"].rpartition(".")[2], f"{module['path']}/config.json"


def _check_configs(configs: Options) -> None:
    modules = configs[MODULES]
    if foreign := [module["type"] for module in modules if not module["type"].startswith("sentence_transformers.")]:
        raise InvalidValueError(f"the module {foreign[0]} is the model's own code, which is never run")
    kinds = [kind for kind, _ in _list_modules(configs) if kind != "Dropout"]
    expected = ["Transformer", "Pooling", *["Dense"] * kinds.count("Dense")]
    if kinds not in (expected, [*expected, "Normalize"]) or modules[0]["path"] not in ("", "."):
        raise InvalidValueError(
            f"{MODULES} must list a Transformer in the top folder, Pooling, any Dense modules and optionally "
            f"Normalize; got {', '.join(kinds)}. Choose another model"
        )
    model_type = {"model_type": configs.get(MODEL_CONFIG, {}).get("model_type")}
    _check_keys(model_type, MODEL_CONFIG, (), {"model_type": "SentenceTransformer"})
    sentence = configs[SENTENCE_CONFIG]
    _check_keys(sentence, SENTENCE_CONFIG, SENTENCE_KEYS + SENTENCE_KEYS_WITHOUT_EFFECT, SENTENCE_VALUES)
    for key in ("model_args", "model_kwargs"):
        _check_keys(sentence.get(key) or {}, f"{key} of {SENTENCE_CONFIG}", LOADING_KEYS_WITHOUT_EFFECT, {})
    for kind, filename in _list_modules(configs):
        if kind == "Pooling":
            _check_keys(configs[filename], filename, POOLING_KEYS, {})
        elif kind in ("Dense", "Normalize"):
            _check_keys(configs.get(filename, {}), filename, DENSE_KEYS, VECTOR_VALUES)


def _check_keys(
    options: Options, filename: str, free: Collection[str], fixed: Mapping[str, Any], fix: str = "Choose another model"
) -> None:
    """Reject each option that is set, unless it is in `free` or has the value in `fixed`."""
    for key, value in options.items():
        if key not in free and value not in (None, {}, fixed.get(key)):
            raise InvalidValueError(f"{key}={value!r} in {filename} is not supported. {fix}")


def describe_pooling(width: int, flag: str = "pooling_mode_mean_tokens") -> Options:
    """Return the configuration files of a sentence-transformers model that pools by a `flag` of `POOLING_FLAGS`."""
    modules = [
        {"idx": i, "name": str(i), "path": path, "type": f"sentence_transformers.models.{kind}"}
        for i, (path, kind) in enumerate([("", "Transformer"), ("1_Pooling", "Pooling")])
    ]
    pooling = {"word_embedding_dimension": width, "pooling_mode_mean_tokens": False, flag: True}
    return {MODULES: modules, SENTENCE_CONFIG: {}, "1_Pooling/config.json": pooling}
