"""Conversion of tagging data to words with one tag each, from lists, list literals, or texts with entity offsets."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from sparkdl.columns.conventions.written import parse_written
from sparkdl.errors import DataError

OUTSIDE = "O"
ENTITY_TAG = re.compile(r"O|[BIESLU][-_].+")
NOUN_TAGS = {"noun", "nn"}
MOST_TAGS = 0.9  # share of a column's values that must follow the scheme of entities
START_KEYS = ("start", "start_offset", "start_char", "begin")
END_KEYS = ("end", "end_offset", "end_char")
TYPE_KEYS = ("label", "labels", "type", "entity", "entity_group", "tag")


class Span(NamedTuple):
    """An entity at the character offsets [start, end) of a text. `text` is the entity's string, if the data has it."""

    start: int
    end: int
    type: str
    text: str | None = None


def are_entity_tags(values: Collection[object]) -> bool:
    """Return whether most values are entity tags of a scheme such as IOB: B-PER, I-PER and O."""
    tags = [value for value in values if isinstance(value, str) and ENTITY_TAG.fullmatch(value)]
    return len(tags) > MOST_TAGS * len(values) and any(tag[0] in "BI" for tag in tags)


def are_word_tags(values: Collection[object]) -> bool:
    """Return whether the values look like entity tags, with or without IOB prefixes, or like part-of-speech tags."""
    counts = Counter(map(str, values))
    # Blood types and the French O and N have no longer names.
    is_mostly_outside = 2 * counts[OUTSIDE] > len(values) and any(re.fullmatch(r"[A-Z_]{3,}", tag) for tag in counts)
    has_nouns = 2 * len(counts) < len(values) and not NOUN_TAGS.isdisjoint(map(str.lower, counts))
    return are_entity_tags(values) or is_mostly_outside or has_nouns


def read_words(value: Any) -> str | list[Any]:
    """Return the word list in a cell that holds a list or a list literal. Keep other text, and return "" for null."""
    if not isinstance(value, str):
        return value if isinstance(value, list) else ""
    words = parse_written(value)
    return words if isinstance(words, list) and all(isinstance(word, str) for word in words) else value


def read_tags(label: Any) -> Any:
    """Parse a string label as a list or dict literal, or as space-separated tags. Keep other labels unchanged."""
    if not isinstance(label, str):
        return label
    if (tags := parse_written(label)) is not None:
        return tags
    return [int(tag) if re.fullmatch(r"-?[0-9]{1,9}", tag) else tag for tag in label.split()]


def read_spans(label: Any) -> list[Span] | None:
    """Parse a label as entity spans, or return None if it has another form.

    The label is a list of [start, end, type] triples or of dicts, or a dict with such a list under "entities".
    """
    entities: Any = label.get("entities") if isinstance(label, Mapping) else label
    with suppress(TypeError, ValueError, LookupError):
        return list(map(_read_span, entities))
    return None


def _read_span(entity: Any) -> Span:
    if isinstance(entity, list | tuple):
        start, end, kind = entity
        if str(kind).isdigit():
            raise ValueError(kind)
        return Span(int(start), int(end), str(kind))
    given = {key: value for key, value in dict(entity).items() if value is not None}
    start, end, kind = (given[min(given.keys() & keys, key=keys.index)] for keys in (START_KEYS, END_KEYS, TYPE_KEYS))
    return Span(int(start), int(end), str(kind[0] if isinstance(kind, list) else kind), given.get("text"))


def read_tagged_words(value: Any, label: Any) -> tuple[list[Any], list[Any]]:
    """Convert one row to its words and their tags. A text that has a list of tags is split at white space.

    Raises:
        DataError: If the label holds neither tags nor entities, or an entity does not fit the text.
    """
    words = read_words(value)
    tags = read_tags(label)
    spans = read_spans(tags)
    if isinstance(words, str) and spans is not None:
        return _tag_text(words, spans)
    if spans:
        raise DataError("offsets count the characters of a text; got a list of words. Give each word one tag")
    if not isinstance(tags, list) or not all(isinstance(tag, str | int | float | None) for tag in tags):
        raise DataError(f"a label must list tags, or entities as [start, end, type]; got {label!r:.80}")
    return words.split() if isinstance(words, str) else words, tags


def _tag_text(text: str, spans: Sequence[Span]) -> tuple[list[str], list[str]]:
    """Split a text into words, and convert its spans to IOB tags. Of spans that share a word, the longest wins."""
    from sparkdl.pretrained.tokenizer import find_words

    offsets = find_words(text)
    tags = np.full(len(offsets), OUTSIDE, object)
    for start, end, kind, quoted in sorted(spans, key=lambda span: (span.start - span.end, span.start)):
        is_quoted = quoted is None or str(quoted).strip() == text[start:end].strip()
        if not (0 <= start < end <= len(text) and is_quoted):
            raise DataError(
                f"the entity {quoted or kind!r} at [{start}, {end}] does not fit the text, which has {len(text)} "
                f"characters and {text[start:end]!r:.40} there. Offsets count characters, and exclude the end"
            )
        covered = np.flatnonzero((offsets[:, 0] < end) & (offsets[:, 1] > start))
        if (tags[covered] == OUTSIDE).all():
            tags[covered] = f"I-{kind}"
            tags[covered[:1]] = f"B-{kind}"
    return [text[start:end] for start, end in offsets], tags.tolist()
