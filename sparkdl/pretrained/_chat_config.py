"""The files that say how a language model reads a chat: its tokenizer, its template and the tokens that end answers."""

from __future__ import annotations

import datetime
import re
from collections.abc import Mapping
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.pretrained._tokenizer_config import TOKENIZER_CONFIG, add_tokens_to_definition
from sparkdl.pretrained.chat import ChatFormat, load_tokenizer
from sparkdl.pretrained.source import ModelSource

GENERATION_CONFIG = "generation_config.json"
# For an export. The classes of single architectures replace parts of tokenizer.json with their own rules.
PLAIN_TOKENIZER = {"tokenizer_class": "PreTrainedTokenizerFast", "model_input_names": ["input_ids", "attention_mask"]}
TEMPLATE_DATE = datetime.datetime(2025, 7, 1)  # for every chat, so that a fit and its answers can be repeated
CLOCK_CALL = re.compile(r"""strftime_now\(\s*(['"])(.*?)\1\s*\)""")
TRIAL_CHAT = ({"role": "user", "content": "Why?"}, {"role": "assistant", "content": "Because."})


def read_chat_files(source: ModelSource, config: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Read a language model's tokenizer.json, and its tokenizer and generation configurations by file name.

    The configurations include the chat template and the IDs of all stop tokens.

    Raises:
        ValueError: If the model has no tokenizer.json, or no usable chat template.
    """
    options = (source.read_json("special_tokens_map.json") or {}) | (source.read_json(TOKENIZER_CONFIG) or {})
    template = (source.read("chat_template.jinja") or b"").decode() or options.get("chat_template")
    if isinstance(template, list):
        template = {each["name"]: each["template"] for each in template}.get("default")
    if not template or (content := source.read("tokenizer.json")) is None:
        raise InvalidValueError(
            f"the model has no {'tokenizer.json' if template else 'chat template'}. Choose an instruction-tuned model, "
            'whose name usually ends in "Instruct"'
        )
    definition = _add_listed_tokens(content.decode(), options)
    generation = source.read_json(GENERATION_CONFIG) or {}
    own = load_tokenizer(definition).token_to_id(_list_special_tokens(options).get("eos_token", ""))
    listed = [generation.get("eos_token_id"), config.get("eos_token_id"), own]
    stops = [token for each in listed for token in (each if isinstance(each, list) else [each]) if token is not None]
    configs = {
        TOKENIZER_CONFIG: options | PLAIN_TOKENIZER | {"chat_template": _fix_date(template)},
        GENERATION_CONFIG: generation | {"eos_token_id": list(dict.fromkeys(stops))},
    }
    build_chat_format(definition, configs).encode_example(TRIAL_CHAT)
    return definition, configs


def build_chat_format(definition: str, configs: Mapping[str, Any]) -> ChatFormat:
    """Return the format that the results of `read_chat_files` describe."""
    options = configs[TOKENIZER_CONFIG]
    stops = tuple(configs[GENERATION_CONFIG]["eos_token_id"])
    return ChatFormat(definition, options["chat_template"], _list_special_tokens(options), stops)


def _fix_date(template: str) -> str:
    """Replace a chat template's `strftime_now` calls by TEMPLATE_DATE, unless the template has a fallback date."""
    if re.search(r"strftime_now\s+is\b", template):
        return template
    return CLOCK_CALL.sub(lambda call: call[1] + TEMPLATE_DATE.strftime(call[2]) + call[1], template)


def _add_listed_tokens(definition: str, options: Mapping[str, Any]) -> str:
    """Return a tokenizer.json with the added tokens that only tokenizer_config.json lists, as in transformers."""
    known = {token.content for token in load_tokenizer(definition).get_added_tokens_decoder().values()}
    listed = sorted(options.get("added_tokens_decoder", {}).items(), key=lambda item: int(item[0]))
    missing = [token for _, token in listed if token["content"] not in known]
    return add_tokens_to_definition(definition, missing) if missing else definition


def _list_special_tokens(options: Mapping[str, Any]) -> dict[str, str]:
    tokens = {name: value for name, value in options.items() if name.endswith("_token")}
    texts = {name: value["content"] if isinstance(value, dict) else value for name, value in tokens.items()}
    return {name: text for name, text in texts.items() if isinstance(text, str)}
