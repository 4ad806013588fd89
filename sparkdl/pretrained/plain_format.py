"""Prompts and answers as the tokens of an encoder-decoder model, which has no chat template."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import DataError
from sparkdl.pretrained._chat_config import GENERATION_CONFIG
from sparkdl.pretrained._generation_config import read_search
from sparkdl.pretrained._tokenizer_config import TOKENIZER_CONFIG
from sparkdl.pretrained.architectures import Config
from sparkdl.pretrained.chat import ChatFormat, Message, load_tokenizer
from sparkdl.pretrained.tokenizer import MAX_CHARS_PER_TOKEN, Tokenizer

CUT = "the prompt has over {:,} tokens (max_length), and the model reads only that many."
# What transformers' `clean_up_tokenization_spaces` removes.
LOOSE_SPACE = re.compile(r" (?=[.?!,]|n't|'m|'s|'ve|'re)| (') ")


@dataclass(frozen=True, kw_only=True)
class PlainFormat(ChatFormat):
    """Joins the messages of a prompt by blank lines, and tokenizes the prompt and the answer separately.

    Args:
        tokenizer: Tokenizes and truncates a prompt.
        max_answer_tokens: Largest token count of an answer in training.
        cleans_spaces: Whether decoding removes the spaces before punctuation.
    """

    tokenizer: Tokenizer
    max_answer_tokens: int
    cleans_spaces: bool

    def encode_prompt(self, messages: Sequence[Message]) -> list[int]:
        text = "\n\n".join(message["content"] for message in messages)
        chars = MAX_CHARS_PER_TOKEN * self.tokenizer.max_length
        kept = text[:chars] if self.tokenizer.truncation_side == "right" else text[-chars:]
        encoding = self.tokenizer._backend.encode(kept)
        if encoding.overflowing or len(text) > chars:
            self.notices[CUT.format(self.tokenizer.max_length)] += 1
        return list(encoding.ids)

    def encode_example(self, messages: Sequence[Message]) -> Array:
        *prompt, last = messages
        if not prompt or last["role"] != "assistant":
            raise DataError("An example needs a prompt and then an answer. Name the column of answers in label=.")
        answer = load_tokenizer(self.definition).encode(last["content"]).ids
        if len(answer) > self.max_answer_tokens:
            raise DataError(f"An answer must have at most {self.max_answer_tokens:,} tokens; got {len(answer):,}.")
        return np.concatenate([np.add(self.encode_prompt(prompt), 1), -np.add(answer, 1)], dtype=np.int32)

    def check_example(self, messages: Sequence[Message]) -> None:
        """Accept every example, since there is no template that could be wrong."""

    def decode(self, ids: Sequence[int], *, keeps_special: bool = False) -> str:
        text = super().decode(ids, keeps_special=keeps_special)
        return LOOSE_SPACE.sub(r"\1", text) if self.cleans_spaces else text

    def find_answer_markup(self) -> str:
        return ""


def build_plain_format(tokenizer: Tokenizer, configs: Config, max_answer_tokens: int) -> PlainFormat:
    """Return the format of a model with this tokenizer and these configuration files."""
    is_bpe = type(load_tokenizer(tokenizer.definition).model).__name__ == "BPE"  # which transformers never cleans
    cleans = bool(configs[TOKENIZER_CONFIG].get("clean_up_tokenization_spaces")) and not is_bpe
    stops = read_search(configs[GENERATION_CONFIG]).stops
    return PlainFormat(
        tokenizer.definition,
        "",
        {},
        stops,
        tokenizer=tokenizer,
        max_answer_tokens=max_answer_tokens,
        cleans_spaces=cleans,
    )
