"""The supported language models: how their files in transformers map to `TextDecoder` and to its generation."""

from __future__ import annotations

from typing import Any

from sparkdl.nn.generation import TOP_K
from sparkdl.nn.layers.decoder import TextDecoder
from sparkdl.nn.layers.text_readers import TOKEN_TABLE
from sparkdl.pretrained._chat_config import GENERATION_CONFIG, PLAIN_TOKENIZER, _list_special_tokens
from sparkdl.pretrained._tokenizer_config import TOKENIZER_CONFIG
from sparkdl.pretrained.architectures import Architecture, Config, TensorMapping, require_supported_options

ANSWERS = "answers"  # the `Encoder.head` of a language model
EMBEDDINGS = "model.embed_tokens.weight"
OUTPUTS = "lm_head.weight"
OMITTED_OPTIONS = ("auto_map", "additional_special_tokens")  # which could override tokenizer.json
TEMPLATE_DEFAULTS = {  # which make transformers render a template as `ChatFormat` does
    "enable_thinking": "{% set enable_thinking = enable_thinking | default(false) %}\n",
    "strftime_now": "{% set strftime_now = undefined %}\n",
}
LLAMA_3_SCALING = ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings")
DENSE_MODULES = {
    "qkv": ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"),
    "out": ("self_attn.o_proj",),
    "up": ("mlp.gate_proj", "mlp.up_proj"),
    "down": ("mlp.down_proj",),
}
NORM_MODULES = {"norm1": "input_layernorm", "norm2": "post_attention_layernorm"}
HEAD_NORM_MODULES = {"query_norm": "self_attn.q_norm", "key_norm": "self_attn.k_norm"}


def build_decoder(config: Config) -> tuple[TextDecoder, list[TensorMapping]]:
    """Return the network of a config.json, and its tensors. Raise ValueError for a setting that is not supported."""
    switched_off = dict.fromkeys(("attention_bias", "mlp_bias", "use_sliding_window", "rope_interleaved"), False)
    require_supported_options(config, hidden_act="silu", quantization_config={}, **switched_off)
    rotary = {**config, **(config.get("rope_scaling") or {}), **(config.get("rope_parameters") or {})}
    is_scaled = rotary.get("rope_type") == "llama3"
    require_supported_options(rotary, partial_rotary_factor=1, type="default")
    require_supported_options(rotary, rope_type="llama3" if is_scaled else "default")
    heads = config["num_attention_heads"]
    net = TextDecoder(
        vocabulary=config["vocab_size"],
        width=config["hidden_size"],
        depth=config["num_hidden_layers"],
        hidden=config["intermediate_size"],
        heads=heads,
        key_heads=config.get("num_key_value_heads") or heads,
        head_size=config.get("head_dim") or config["hidden_size"] // heads,
        positions=config["max_position_embeddings"],
        eps=config.get("rms_norm_eps", 1e-6),
        rotary_base=float(rotary.get("rope_theta", 10_000)),
        rotary_scaling=tuple(float(rotary[key]) for key in LLAMA_3_SCALING if is_scaled),
        tied=config.get("tie_word_embeddings", False),
        qkv_bias=config["model_type"] == "qwen2",
        head_norms=config["model_type"] == "qwen3",
    )
    return net, _map_tensors(net)


def describe_generation(configs: Config, max_new_tokens: int, temperature: float) -> dict[str, Any]:
    """Return a language model's configurations, with which the default calls of transformers generate as it does."""
    options = {key: value for key, value in configs[TOKENIZER_CONFIG].items() if key not in OMITTED_OPTIONS}
    template = options["chat_template"]
    lines = [line for name, line in TEMPLATE_DEFAULTS.items() if name in template and line not in template]
    options |= PLAIN_TOKENIZER | _list_special_tokens(options) | {"chat_template": "".join(lines) + template}
    options |= {"clean_up_tokenization_spaces": False, "split_special_tokens": False}
    stops = configs[GENERATION_CONFIG]["eos_token_id"]
    generation = {"eos_token_id": stops, "pad_token_id": stops[0], "max_new_tokens": int(max_new_tokens)}
    generation["do_sample"] = bool(temperature)  # a pipeline samples unless it is told not to
    generation |= {"temperature": float(temperature), "top_k": TOP_K} if temperature else {}
    return {**configs, TOKENIZER_CONFIG: options, GENERATION_CONFIG: generation}


def _map_tensors(net: TextDecoder) -> list[TensorMapping]:
    mappings = [
        TensorMapping(TOKEN_TABLE, (EMBEDDINGS,)),
        TensorMapping("norm/gamma", ("model.norm.weight",)),
    ]
    if not net.tied:
        mappings.append(TensorMapping("head/E", (OUTPUTS,)))
    norms = NORM_MODULES | HEAD_NORM_MODULES if net.head_norms else NORM_MODULES
    head_counts = net.heads, net.key_heads, net.key_heads
    for i in range(net.depth):
        for name, module in norms.items():
            mappings.append(TensorMapping(f"block_{i}/{name}/gamma", (f"model.layers.{i}.{module}.weight",)))
        for name, modules in DENSE_MODULES.items():
            weights, biases = (tuple(f"model.layers.{i}.{m}.{kind}" for m in modules) for kind in ("weight", "bias"))
            shares = head_counts if name == "qkv" else ()
            mappings.append(TensorMapping(f"block_{i}/{name}/W", weights, (1, 0), shares=shares))
            if name == "qkv" and net.qkv_bias:
                mappings.append(TensorMapping(f"block_{i}/qkv/b", biases, shares=shares))
    return mappings


DECODERS = {  # by the model_type in config.json
    family.lower(): Architecture(f"{family}ForCausalLM", "", "chat", build_decoder)
    for family in ("Llama", "Qwen2", "Qwen3")
}
