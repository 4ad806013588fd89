"""Detection of word tags in other formats than lists: entity offsets, lists as strings, and one word per row."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from sparkdl.columns.conventions.tagged_words import are_entity_tags, are_word_tags, read_spans, read_tags, read_words
from sparkdl.columns.conventions.word_rows import are_words, find_sentence_column
from sparkdl.columns.conventions.written import parse_written
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.columns.labels.strings import repeat_items
from sparkdl.errors import DataError
from sparkdl.guesses.selection import Selection
from sparkdl.nn.zoo.families import SEQUENCE_NETWORKS
from sparkdl.read.io.arrow import get_logical_type, is_list, is_text

MAX_WORD_TAGS = 50


def find_annotated_text(sample: pa.Table, label: str, names: Sequence[str]) -> str | None:
    """Return the column of texts that the label's offsets fit best, if the label holds entities.

    Raises:
        DataError: If the label holds the answers of extractive question answering, or the offsets have no text.
    """
    kind = get_logical_type(sample[label].type)
    labels = sample[label].to_pylist() if is_text(unnest(kind)[1]) or pa.types.is_nested(unnest(kind)[1]) else []
    if any("answer_start" in str(each) for each in labels[:1]):
        raise DataError(
            f"Extractive question answering is not supported; got answer_start in column {label!r}. Train a language "
            "model on the texts of the answers."
        )
    entities = {row: spans for row, each in enumerate(labels) if (spans := read_spans(read_tags(each))) is not None}
    ends = {row: max(span.end for span in spans) for row, spans in entities.items() if spans}
    if not ends or 2 * len(entities) <= len(labels):
        return None
    texts = {name: sample[name].to_pylist() for name in names if is_text(get_logical_type(sample[name].type))}
    if not texts:
        raise DataError(
            f"Entities as offsets need a column of texts; got none beside {label!r}. For lists of words, give each "
            "word one tag."
        )
    return max(texts, key=lambda name: sum(end <= len(texts[name][row] or "") for row, end in ends.items()))


def decode_lists(sample: pa.Table, label: str, names: Sequence[str], is_told: bool) -> pa.Table | None:
    """Return a table with the string columns parsed into lists of words and the label parsed into lists of tags.

    Return None if the labels cannot be word tags. `is_told` is true if the user has set the task "tagging".
    """
    tags = [read_tags(each) for each in sample[label].to_pylist()]
    tags = [row if isinstance(row, list) else [] for row in tags]
    if not any(len(row) > 1 for row in tags) or not all(isinstance(tag, str | int) for row in tags for tag in row):
        return None
    # Names of classes such as the genotypes "A A" and "A G" have one length.
    may_tag = len(set(map(len, tags))) > 1 or are_word_tags([tag for row in tags for tag in row])
    if not (is_told or (may_tag and repeat_items(list(filter(None, tags))))):
        return None
    if any(isinstance(tag, str) for row in tags for tag in row):
        tags = [list(map(str, row)) for row in tags]
    columns = {name: sample[name] for name in names}
    for name in (name for name in names if is_text(get_logical_type(sample[name].type))):
        columns[name] = pa.array(map(_split_words, sample[name].to_pylist()), pa.list_(pa.string()))
    return pa.table(columns | {label: tags})


def _split_words(text: Any) -> list[str]:
    words = read_words(text)
    return words if isinstance(words, list) else words.split() if parse_written(words) is None else []


def find_word_column(sample: pa.Table, label: str, names: Sequence[str], given: Selection, is_told: bool) -> str | None:
    """Return the word column of a table with one word per row, if the words should be tagged as sentences.

    Raises:
        DataError: If a pretrained model would classify single words into the tags of entities, or if words
            with sentence IDs have unusual tags.
    """
    if is_list(sample[label].type):
        return None
    values = {name: sample[name].to_pylist() for name in names if is_text(get_logical_type(sample[name].type))}
    single = [name for name in values if are_words(values[name])]
    words = max(single, key=lambda name: len(set(values[name])), default="")
    tags = sample[label].to_pylist()
    if not words or not (is_told or all(isinstance(tag, str | int) for tag in tags)):
        return None
    sentence = find_sentence_column(sample, words)
    is_open = given.network is None and len(given.features) <= 1  # otherwise the user has described a table
    may_read_context = is_open or given.modality or given.network in SEQUENCE_NETWORKS
    if sentence and (is_told or (may_read_context and are_word_tags(tags))):
        return words
    # A column "sent" may also say whether or when something was sent.
    if sentence and may_read_context and sentence.lower() != "sent" and len(set(tags)) <= MAX_WORD_TAGS:
        raise DataError(
            f"The words of column {words!r} may be tagged or classified, so they need a task; got none. To read the "
            f'sentences of column {sentence!r}, set task="tagging". To read each row alone, set task="classification".'
        )
    if not sentence and given.modality and not is_told and len(single) == len(values) and are_entity_tags(tags):
        raise DataError(
            f"Tagging needs the sentences of the words; got one word per row of column {words!r}. Add a column "
            '"sentence_id", or a blank line after each sentence. To classify each word alone, set the task '
            '"classification".'
        )
    return None
