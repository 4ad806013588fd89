"""Chats as the tokens that a language model reads, by the model's own template."""

from __future__ import annotations

import functools
import itertools
import json
import operator
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NoReturn

import jinja2.sandbox
import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import DataError, MissingDependencyError
from sparkdl.pretrained._extra import import_optional_module
from sparkdl.pretrained.tokenizer import CACHED_TOKENIZERS, SharedDefinition

MARK = "\ue000answer\ue000"  # of private-use characters, which no chat contains
MIN_JINJA = (3, 1, 6)
Message = Mapping[str, str]  # with the keys "role" and "content"


@dataclass(frozen=True)
class ChatFormat(SharedDefinition):
    """A tokenizer with its chat template.

    Args:
        definition: Content of the model's tokenizer.json.
        template: The Jinja template, which is rendered in Jinja's sandbox.
        special_tokens: The template's variables, such as `bos_token`.
        stops: IDs of the tokens that end an answer.
    """

    definition: str = field(repr=False)
    template: str = field(repr=False)
    special_tokens: Mapping[str, str]
    stops: tuple[int, ...]

    def encode_prompt(self, messages: Sequence[Message]) -> list[int]:
        """Return the token IDs of a chat up to the start of the next answer."""
        return self._encode(self._render(messages, awaits_answer=True))

    def encode_example(self, messages: Sequence[Message]) -> Array:
        """Return the input of `TextDecoder`, in which each answer and the token that ends it are marked.

        Each answer starts a new token, as it does in generation. The tokens after the last answer are left out.
        """
        text = self._render(messages, awaits_answer=False)
        ids = list[int]()
        end = 0
        for i, message in enumerate(messages):
            if message["role"] == "assistant":
                start = max(end, self._find_start(text, messages, i))
                ids += [token + 1 for token in self._encode(text[end:start])]
                end = self._find_end(text, start, message["content"].strip())
                ids += [-token - 1 for token in self._encode(text[start:end])]
        if not ids:
            raise DataError('A chat needs a message of the role "assistant" to learn from; got none. Add an answer.')
        return np.array(ids, np.int32)

    def decode(self, ids: Sequence[int]) -> str:
        """Return the text of generated tokens, without special ones."""
        return str(load_tokenizer(self.definition).decode(ids))

    def _find_start(self, text: str, messages: Sequence[Message], index: int) -> int:
        """Return the position in `text` at which generation would begin the answer at `index`.

        A template may end a prompt with markup that earlier answers lack, and that such an answer may resemble.
        """
        prompt = self._render(messages[:index], awaits_answer=True)
        marked = [*messages[:index], {**messages[index], "content": MARK}, *messages[index + 1 :]]
        before = self._render(marked, awaits_answer=False).partition(MARK)[0]
        common = itertools.takewhile(bool, map(operator.eq, text, prompt))
        return min(len(list(common)), len(before))

    def _find_end(self, text: str, start: int, answer: str) -> int:
        """Return the position in `text` after the token that ends the answer."""
        first = text.find(answer, start)
        stops = map(load_tokenizer(self.definition).id_to_token, self.stops)
        ends = [at + len(stop) for stop in stops if (at := text.find(stop, first + len(answer))) >= 0]
        if first < 0 or not ends:
            raise DataError(
                f"The chat template must write each answer and a token that ends it, but does not for {answer[:40]!r}. "
                "Choose an instruction-tuned model, or remove markup such as <think> from the answer."
            )
        return min(ends)

    def _encode(self, text: str) -> list[int]:
        return list(load_tokenizer(self.definition).encode(text, add_special_tokens=False).ids)

    def _render(self, messages: Sequence[Message], *, awaits_answer: bool) -> str:
        _check_sandbox()
        options = {"add_generation_prompt": awaits_answer, "enable_thinking": False, **self.special_tokens}
        try:
            return str(_compile_template(self.template).render(messages=list(messages), **options))
        except (jinja2.TemplateError, TypeError, ArithmeticError) as e:
            raise DataError(f"The model's chat template fails on a chat ({type(e).__name__}: {e}).") from e


@functools.lru_cache(CACHED_TOKENIZERS)
def load_tokenizer(definition: str) -> Any:
    """Return the tokenizer of a tokenizer.json, without truncation and padding."""
    tokenizer = import_optional_module("tokenizers").Tokenizer.from_str(definition)
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


@functools.lru_cache(4)
def _compile_template(template: str) -> Any:
    """Compile a template with the settings of transformers. It gets no clock, so that a fit can be repeated."""
    sandbox = jinja2.sandbox.ImmutableSandboxedEnvironment
    environment = sandbox(trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"])
    environment.filters["tojson"] = functools.partial(json.dumps, ensure_ascii=False)
    template = re.sub(r"(\{%-?\s*(?:end)?)generation\b", r"\1with", template)  # transformers' mark of an answer
    return environment.from_string(template, globals={"raise_exception": _refuse_chat})


def _refuse_chat(reason: str) -> NoReturn:
    raise DataError(f"The model's chat template refuses a chat: {reason}")


def _check_sandbox() -> None:
    """Raise MissingDependencyError if a template can escape from this Jinja's sandbox. --py-files checks no bounds."""
    if tuple(map(int, re.findall(r"\d+", jinja2.__version__)[:3])) < MIN_JINJA:
        raise MissingDependencyError(
            f"Chat templates require Jinja {'.'.join(map(str, MIN_JINJA))} or newer, whose sandbox is safe, but "
            f"{os.uname().nodename} has {jinja2.__version__}. Run pip install --upgrade jinja2 on every host."
        )
