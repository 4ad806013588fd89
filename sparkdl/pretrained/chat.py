"""Chats as the tokens that a language model reads, by the model's own template."""

from __future__ import annotations

import functools
import itertools
import json
import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NoReturn

import jinja2.sandbox
import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import DataError, MissingDependencyError
from sparkdl.pretrained._extra import import_optional_module
from sparkdl.pretrained.tokenizer import CACHED_TOKENIZERS, SharedDefinition

MARK = "\ue000answer\ue000"  # of private-use characters, which no chat contains
QUESTION = "\ue000question\ue000"
MARKUP = re.compile(r"<[^<>\s]+>|\[/?[A-Z_]+\]")  # such as <|im_start|> or [INST]
CONTEXT_CHARS = 100  # before a text, which may affect its tokens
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
        is_verbatim: Whether a prompt that already contains the template's markup is treated as ordinary text.
        reads_whole_text: Whether a training example is built by rendering the whole chat and locating the answers in
            it, instead of appending the last answer to its generation prompt.
        notices: Maps the text of each warning to the number of prompts that encoding has changed for that reason.
    """

    definition: str = field(repr=False)
    template: str = field(repr=False)
    special_tokens: Mapping[str, str]
    stops: tuple[int, ...]
    is_verbatim: bool = field(default=False, kw_only=True)
    reads_whole_text: bool = field(default=False, kw_only=True)
    notices: Counter[str] = field(default_factory=Counter, kw_only=True, compare=False)

    def encode_prompt(self, messages: Sequence[Message]) -> list[int]:
        """Return the token IDs of a chat up to the start of the next answer."""
        return self._encode(self._write_prompt(messages))

    def encode_example(self, messages: Sequence[Message]) -> Array:
        """Encode a chat as a training input of `TextDecoder`: token ids plus 1, negated for the tokens to learn.

        The tokens to learn are those of each answer and its stop token. The last answer continues the prompt of
        `encode_prompt`, and the messages after it are left out. Each answer starts a new token, as it does in
        generation.
        """
        ids = list[int]()
        text = ""
        write = self._split_whole_chat if self.reads_whole_text else self._write_example
        for sign, part in zip(itertools.cycle((1, -1)), write(messages)):
            tokens = self._encode(part) if self.reads_whole_text else self._encode_after(text[-CONTEXT_CHARS:], part)
            ids += [sign * (token + 1) for token in tokens]
            text += part
        return np.array(ids, np.int32)

    def check_example(self, messages: Sequence[Message]) -> None:
        """Raise DataError if the chat template cannot turn `messages` into a correct training example.

        The loss must cover only answers, and the prompt before the last answer must be the same as in generation.
        """
        last = _find_answers(messages)[-1]
        if not last or self.reads_whole_text:
            return
        ids = self.encode_example(messages)
        trained = abs(ids[: np.flatnonzero(ids > 0).max(initial=-1) + 1]) - 1
        probe = [{**each, "content": QUESTION} if each["role"] == "user" else each for each in messages]
        parts = self._write_example(probe)
        if QUESTION in "".join(parts[1::2]):
            fault = "a question would be learned as part of an answer"
        elif self.decode(trained.tolist()) != self.decode(self.encode_prompt(messages[:last])):
            fault = "training and generation would read different prompts"
        elif messages[last - 1]["role"] == "user" and QUESTION not in parts[-2]:
            fault = "it leaves out the question"
        else:
            return
        raise DataError(f"The model's chat template cannot be trained: {fault}. Correct it, or choose another model.")

    def decode(self, ids: Sequence[int], *, keeps_special: bool = False) -> str:
        """Return the text of generated tokens, by default without the special ones."""
        return str(load_tokenizer(self.definition).decode(ids, skip_special_tokens=not keeps_special))

    def find_answer_markup(self) -> str:
        """Return the decoded markup that the template writes between a prompt and its answer, such as </think>."""
        chat = [{"role": "user", "content": QUESTION}, {"role": "assistant", "content": MARK}]
        markup = self._write_answer(chat).partition(MARK)[0]
        return self.decode(self._encode(markup)) if MARKUP.search(markup) else ""

    def _write_example(self, messages: Sequence[Message]) -> list[str]:
        """Return the text of an example in parts, which alternate between context and an answer to learn."""
        *earlier, last = _find_answers(messages)
        prompt = self._write_prompt(messages[:last]) if last else self._split_at(messages[:1], 0)[0]
        bounds = [0]
        for i in earlier:
            before, mark, _ = self._split_at(messages[:last], i, awaits_answer=True)
            own = self._render(messages[:i], awaits_answer=True) if i else before
            # A template may write an earlier turn differently from its prompt. A space then belongs to the answer.
            start = _count_common(prompt, own if before.startswith(own) else before.rstrip(" "))
            if mark and start >= bounds[-1]:
                bounds += [start, self._find_end(prompt, start, messages[i]["content"].strip())]
        parts = [prompt[start:end] for start, end in itertools.pairwise([*bounds, len(prompt)])]
        return [*parts, self._write_answer(messages[: last + 1])]

    def _split_whole_chat(self, messages: Sequence[Message]) -> list[str]:
        text = self._render(messages, awaits_answer=False)
        bounds = [0]
        for i in _find_answers(messages):
            common = _count_common(text, self._render(messages[:i], awaits_answer=True))
            start = max(bounds[-1], min(common, len(self._split_at(messages, i)[0])))
            bounds += [start, self._find_end(text, start, messages[i]["content"].strip())]
        return [text[start:end] for start, end in itertools.pairwise(bounds)]

    def _write_prompt(self, messages: Sequence[Message]) -> str:
        """Render a chat up to its next answer. A prompt that already has the template's markup is only completed."""
        text = messages[0]["content"].strip()
        if len(messages) == 1 and not self.is_verbatim and (markup := MARKUP.match(text)):
            before, _, after = self._split_at(messages, 0, awaits_answer=True)
            written = next((after[:n] for n in range(len(after), 0, -1) if text.endswith(after[:n])), "")
            if MARKUP.search(written) and (markup[0] in before or markup[0] in self.template):
                bos = self.special_tokens.get("bos_token", "")
                return bos * (before.startswith(bos) and not text.startswith(bos)) + text + after[len(written) :]
        return self._render(messages, awaits_answer=True)

    def _write_answer(self, messages: Sequence[Message]) -> str:
        """Return the text that continues the prompt with the last message, up to the token that ends the answer.

        A template may end a prompt with markup that it omits from a whole chat, such as <think>, or shorten the
        answer. The answer then follows the prompt as it is, without repeating that markup.
        """
        last = len(messages) - 1
        answer = messages[last]["content"]
        before, mark, after = self._split_at(messages, last)
        # Only the text after the question is compared, because Mistral drops the system prompt from a whole chat.
        opening = self._split_at(messages[:last], last - 1, awaits_answer=True)[2] if last else before
        turn = self._split_at(messages, last - 1)[2] if last else self._render(messages, awaits_answer=False)
        text = turn[len(opening) :]
        if not (turn.startswith(opening) and answer.strip() in text):
            prompt = self._render(messages[:last], awaits_answer=True) if last else before
            opened = prompt[_count_common(prompt, before) :]
            answer = answer.removeprefix(opened if answer.startswith(opened) else opened.strip())
            text = answer + after if mark else ""
        return text[: self._find_end(text, 0, answer.strip())]

    def _split_at(
        self, messages: Sequence[Message], index: int, *, awaits_answer: bool = False
    ) -> tuple[str, str, str]:
        """Render a chat with MARK as the content of one message, and partition the text at that mark."""
        marked = [*messages[:index], {**messages[index], "content": MARK}, *messages[index + 1 :]]
        return self._render(marked, awaits_answer=awaits_answer).partition(MARK)

    def _find_end(self, text: str, start: int, answer: str) -> int:
        """Return the position in `text` after the token that ends the answer, which may itself end in that token."""
        first = text.find(answer, start)
        stops = filter(None, map(load_tokenizer(self.definition).id_to_token, self.stops))
        after = start if first < 0 else first + len(answer)
        earliest = after if self.reads_whole_text else max(start, first)
        ends = [at + len(stop) for stop in stops if (at := text.find(stop, max(earliest, after - len(stop)))) >= 0]
        if not ends:
            raise DataError(
                f"The chat template must write each answer and a token that ends it, but does not for {answer[:40]!r}. "
                "Choose an instruction-tuned model."
            )
        return min(ends)

    def _encode_after(self, context: str, text: str) -> list[int]:
        """Tokenize `text` as the continuation of `context`, and return only the token ids of `text`.

        Tokenizing `text` alone could differ, because some tokenizers prepend a space. If `text` would merge with the
        last token of `context`, it starts a new token instead.
        """
        for before in (context, "\n"):
            known = self._encode(before)
            ids = self._encode(before + text)
            if ids[: len(known)] == known:
                return ids[len(known) :]
        return self._encode(text)

    def _encode(self, text: str) -> list[int]:
        return list(load_tokenizer(self.definition).encode(text, add_special_tokens=False).ids)

    def _render(self, messages: Sequence[Message], *, awaits_answer: bool) -> str:
        _check_sandbox()
        options = {"add_generation_prompt": awaits_answer, "enable_thinking": False, **self.special_tokens}
        options |= {} if self.reads_whole_text else {"tools": None, "documents": None}
        try:
            return str(_compile_template(self.template).render(messages=list(messages), **options))
        except (jinja2.TemplateError, TypeError, ArithmeticError) as e:
            raise DataError(f"The model's chat template fails on a chat ({type(e).__name__}: {e}).") from e


def _count_common(first: str, second: str) -> int:
    return len(os.path.commonprefix([first, second]))  # noqa: RUF071


def _find_answers(messages: Sequence[Message]) -> list[int]:
    indices = [i for i, message in enumerate(messages) if message["role"] == "assistant"]
    if not indices:
        raise DataError('A chat needs a message of the role "assistant" to learn from; got none. Add an answer.')
    return indices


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
    """Raise MissingDependencyError if the installed Jinja is too old to have a safe sandbox.

    The check runs at run time, because a package shipped with --py-files does not enforce its version requirements.
    """
    if tuple(map(int, re.findall(r"\d+", jinja2.__version__)[:3])) < MIN_JINJA:
        raise MissingDependencyError(
            f"Chat templates require Jinja {'.'.join(map(str, MIN_JINJA))} or newer, whose sandbox is safe, but "
            f"{os.uname().nodename} has {jinja2.__version__}. Run pip install --upgrade jinja2 on every host."
        )
