"""Formatting one training row as a pretrained text or language model reads it, with the target in [[ and ]]."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, repeat

import numpy as np

from sparkdl import nn
from sparkdl._base.inputs import BAG_ENTRY
from sparkdl._base.typing import Array
from sparkdl.backends import Backend, Shards
from sparkdl.columns.text.encoders import list_pretrained_features
from sparkdl.data import Chat, DataInfo, Text
from sparkdl.fitting.shards.sample import read_first_rows
from sparkdl.train import FitSpec

CHAT_ROWS = 16  # of which the first that is not too long is shown
MAX_PART_CHARS = 300
MAX_CHARS = 740  # a notebook cell cuts longer lines


def format_training_row(fit_spec: FitSpec, shards: Shards, backend: Backend) -> str:
    """Format one training row from the shards as a truncated line, or return "" for images."""
    kind = list_pretrained_features(fit_spec.info)[0].kind
    if isinstance(kind, Chat):
        x, _ = read_first_rows(shards, backend, CHAT_ROWS)
        parts = _spell_chat(kind, x[x.any(axis=1).argmax()].astype(int))
    elif isinstance(kind, Text):
        x, y = read_first_rows(shards, backend, 1)
        parts = (_spell_tags if fit_spec.info.spec.has_steps else _spell_text)(kind, fit_spec.info, x, y[0])
    else:
        return ""
    texts = [f"[[{_shorten(text)}]]" if is_learned else _shorten(text) for text, is_learned in parts]
    ends = np.cumsum([0, *map(len, texts)])
    if ends[-1] > MAX_CHARS:
        texts[ends.searchsorted(MAX_CHARS // 2) - 1 : ends.searchsorted(ends[-1] - MAX_CHARS // 2)] = [" ... "]
    reading = "".join(_describe_reading(kind)) if isinstance(kind, Chat) else ""
    return f"{reading}example ([[learned]]): {line}" if (line := "".join(texts).strip()) else ""


def _describe_reading(kind: Chat) -> Iterator[str]:
    if kind.prompt_format == "chat":
        yield 'prompts: chats. To read every string as it is written, set model.prompt_format to "text"\n'
    if kind.joined:
        yield f"prompts: joined with {', '.join(kind.joined)}. To choose the columns, list them in features\n"


def _spell_chat(kind: Chat, ids: Array) -> Iterator[tuple[str, bool]]:
    shown = ""
    for end in np.flatnonzero(np.diff(np.sign(ids), append=0)) + 1:
        # A part that is decoded alone would lose its leading space.
        text = kind.get_encoder().chat_format.decode((abs(ids[:end]) - 1).tolist(), keeps_special=True)
        yield text[len(shown) :], ids[end - 1] < 0
        shown = text


def _spell_text(kind: Text, info: DataInfo, x: Array, y: Array) -> Iterator[tuple[str, bool]]:
    tokenizer = kind.get_tokenizer()
    if len(info.spec.features) > 1:
        joiner = nn.PairEncoder(nn.Sequential([]), tokenizer.max_length, tokenizer.describe_pairs()[0])
        x, _ = joiner.forward({"body": {}}, x, nn.Ctx(keep=False))
    yield f"{tokenizer.spell((x[x > 0] - 1).astype(int).tolist())} ", False
    if info.spec.tags:
        yield ", ".join(str(info.spec.tags[k]) for k in np.flatnonzero(y > 0)), True
    else:
        yield ", ".join(str(info.classes[value]) if info.classes else f"{value:g}" for value in y.flat), True


def _spell_tags(kind: Text, info: DataInfo, x: Array, y: Array) -> Iterator[tuple[str, bool]]:
    entries = np.frombuffer(x[0, 0], BAG_ENTRY)
    first_tokens = np.repeat(np.arange(len(entries)), entries["weight"].astype(int))
    tags = [-1, *y[: len(first_tokens)]]  # the special tokens at both ends have none
    for ids, tag in zip(np.split(entries["index"] - 1, [*first_tokens, -1]), chain(tags, repeat(-1)), strict=False):
        yield f" {kind.get_tokenizer().spell(ids.tolist()).strip()}", False
        if tag >= 0:
            yield str(info.classes[tag]), True


def _shorten(text: str) -> str:
    """Escape the control characters, and drop the middle of a long text."""
    text = "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
    return text if len(text) <= MAX_PART_CHARS else f"{text[: MAX_PART_CHARS // 2]} ... {text[-MAX_PART_CHARS // 2 :]}"
