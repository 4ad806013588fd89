"""The configuration files of an exported language model, which make transformers generate the same text as sparkdl."""

from __future__ import annotations

from typing import Any

from sparkdl.nn.search import TOP_K
from sparkdl.pretrained._chat_config import GENERATION_CONFIG, PLAIN_TOKENIZER, _list_special_tokens
from sparkdl.pretrained._tokenizer_config import TOKENIZER_CONFIG
from sparkdl.pretrained.architectures import Config

ANSWERS = "answers"  # the `Encoder.head` of a language model
OMITTED_OPTIONS = ("auto_map", "additional_special_tokens")  # which could override tokenizer.json
TEMPLATE_DEFAULTS = {  # which make transformers render a template as `ChatFormat` does
    "enable_thinking": "{% set enable_thinking = enable_thinking | default(false) %}\n",
    "strftime_now": "{% set strftime_now = undefined %}\n",
}


def describe_generation(configs: Config, max_new_tokens: int, temperature: float) -> dict[str, Any]:
    """Return `configs` with tokenizer and generation settings that make transformers generate as sparkdl does."""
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
