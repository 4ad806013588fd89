"""Text files with one word per line, as in CoNLL. Each sentence becomes one row of lists."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from sparkdl.columns.conventions.tagged_words import ENTITY_TAG, are_entity_tags, are_word_tags
from sparkdl.columns.conventions.word_rows import MIN_SENTENCE_WORDS, are_words
from sparkdl.errors import DataError
from sparkdl.read.io.decoding import TextFileLayout, TextParserState, count_lines, find_offset_after_lines

CONLL_NAME = re.compile(r"(?i).*\.(conll[up]?|iob2?|bio)(\.(gz|bz2|zst))?")
CONLLU_COLUMNS = ("id", "form", "lemma", "upos", "xpos", "feats", "head", "deprel", "deps", "misc")
TAGS_NAME = re.compile("(?i)(pos|(pos_)?tags?|labels?)")
WORDS_NAME = re.compile("(?i)(words?|tokens?|text|lemma)")
NO_WORD = re.compile(r"-DOCSTART-|# ?[\w.]+ ?= |# id |\d+[-.]\d+(\t[^\t]*){9}$")  # the last: a contraction in CoNLL-U
HEAD_LINES = 2000
MAX_LINE_CHARS = 100_000  # below the limit of the module csv
MOST_LINES = 0.9  # share of the lines that must have the same number of fields
MAX_SENTENCE_WORDS = 500  # on average


class TagRequest(NamedTuple):
    """The expected names of the word and tag columns of a CoNLL-style file, and whether the task is tagging."""

    words: str | None = None
    tags: str | None = None
    is_tagger: bool = False


def detect_sentences(
    head: bytes, layout: TextFileLayout, request: TagRequest, state: TextParserState
) -> TextFileLayout | None:
    """Return `layout` adapted to a CoNLL-style file, or None if the first block `head` is an ordinary table."""
    lines = [line.decode() for line in head[: find_offset_after_lines(head, HEAD_LINES)].splitlines()]
    is_named = CONLL_NAME.fullmatch(state.path) is not None
    if not is_named and all(line.strip(" \t,;") for line in lines):
        return None
    if max(map(len, lines), default=0) > MAX_LINE_CHARS:
        return None
    filled = [line for line in lines if line.strip(" \t") and not NO_WORD.match(line)]
    sep = next((each for each in "\t,;" if sum(each in line for line in filled) > MOST_LINES * len(filled)), " ")
    rows = [_split_line(line, sep) for line in lines if not NO_WORD.match(line)]
    sentences = sum(bool(row) and not before for before, row in zip([[], *rows], rows, strict=False))
    rows = [row for row in rows if row]
    width = max(widths := Counter(map(len, rows)), key=widths.__getitem__, default=0)
    has_gaps = sentences > 1 and MIN_SENTENCE_WORDS < len(rows) / sentences < MAX_SENTENCE_WORDS
    uncommented = sum(len(row) == width or not row[0].startswith("#") for row in rows)
    if not (has_gaps or is_named) or widths[width] <= MOST_LINES * uncommented:
        return None
    first, *others = (row for row in rows if len(row) == width)
    columns = list(zip(*others, strict=True)) or [()] * width
    is_new = not any(ENTITY_TAG.fullmatch(name) or name in values for name, values in zip(first, columns, strict=True))
    is_new |= str(request.tags).lower() in (name.strip().lower() for name in first)
    tagged = [i for i, values in enumerate(columns) if are_word_tags(values)]
    is_certain = is_named or request.is_tagger
    if is_new and first is rows[0] and (width > 1 or first == [request.words]):
        names = [_respell(name.strip(), request) or f"_c{i}" for i, name in enumerate(first)]
        labels = next((columns[i] for i in tagged if names[i] == request.tags), ())
        texts = [values for name, values in zip(names, columns, strict=True) if name == (request.words or name)]
        if not (labels or is_certain) or not any(map(are_words, texts)) or len(set(names)) < width:
            return None
        # The label of an ordinary table may also be mostly "O".
        if not (is_certain or are_entity_tags(labels) or any(map(WORDS_NAME.fullmatch, names))):
            raise DataError(
                f"{state.path} may be a table or tagged sentences, so it needs a task; got none. If its blank lines "
                'end sentences, set task="tagging". For a table, set task="classification".'
            )
        header = next(number for number, line in enumerate(lines, 1) if _split_line(line, sep) == first)
        return replace(layout, word_sep=sep, names=tuple(names), skip_lines=header, splittable=False)
    # A label such as "_c2" names a column of a table without a header.
    has_tags = any(map(are_entity_tags, columns)) if re.fullmatch(r"_c\d+", request.tags or "") else tagged
    if not (is_named or ((has_tags or request.is_tagger) and any(map(are_words, columns)))):
        return None
    return replace(layout, word_sep=sep, names=_name_columns(columns, tagged, request), splittable=False)


def _respell(name: str, request: TagRequest) -> str:
    return next((each for each in (request.words, request.tags) if each and each.lower() == name.lower()), name)


def _name_columns(columns: Sequence[Sequence[str]], tagged: Sequence[int], request: TagRequest) -> tuple[str, ...]:
    """Name the columns of a file without a header. The word and tag columns get the names in `request`."""
    is_numbered = len(columns) > 2 and all(map(str.isdigit, columns[0]))
    is_conllu = is_numbered and len(columns) == len(CONLLU_COLUMNS)
    names = (
        [_respell(name, request) for name in CONLLU_COLUMNS] if is_conllu else [f"_c{i}" for i in range(len(columns))]
    )
    words = next((i for i in range(is_numbered, len(columns)) if i not in tagged), 0)
    # Entities follow the chunks in CoNLL-2003, and precede the nested entities in files that number their words.
    candidates = [i for i in tagged if are_entity_tags(columns[i])] or tagged or [len(columns) - 1]
    tags = CONLLU_COLUMNS.index("upos") if is_conllu else candidates[0 if is_numbered else -1]
    is_misspelled = is_conllu and not request.is_tagger and not TAGS_NAME.fullmatch(request.tags or "")
    if request.tags not in names and tags != words and not is_misspelled:
        names[tags] = request.tags or "tags"
    if request.words not in names:
        names[words] = request.words or "words"
    return tuple(names)


def _split_line(line: str, sep: str) -> list[str]:
    """Split a line into fields, or return [] if it is blank. With tabs, quoting applies only if a quote is doubled."""
    if not line.strip(f" \t{sep}"):
        return []
    if sep == " " or len(line) > MAX_LINE_CHARS:
        return re.split("[ \t]+", line.strip(" \t"))
    if sep == "\t" and not re.search(r'(^|\t)"[^\t]*""[^\t]*"(\t|$)', line):
        return line.rstrip(" \t").split(sep)
    return next(csv.reader([line], delimiter=sep))


def parse_sentences(
    blocks: Iterable[bytes], layout: TextFileLayout, state: TextParserState, skips_malformed: bool
) -> Iterator[pa.RecordBatch]:
    """Parse a whole CoNLL-style file into batches with one row per sentence and a list of strings in each cell."""
    schema = pa.schema(dict.fromkeys(layout.names, pa.list_(pa.string())))
    width = len(layout.names)
    sentences: list[list[list[str]]] = [[]]

    def convert(complete: list[list[list[str]]]) -> pa.RecordBatch:
        columns = [[[fields[i] for fields in words] for words in complete if words] for i in range(width)]
        return pa.record_batch(columns, schema)

    for block in blocks:
        for number, line in enumerate(map(bytes.decode, block.splitlines()), state.line):
            if number <= layout.skip_lines or NO_WORD.match(line):
                continue
            if not (fields := _split_line(line, layout.word_sep)):
                sentences.append([])
            elif len(fields) == width:
                sentences[-1].append(fields)
            elif skips_malformed:
                state.dropped += not line.startswith("#")
            elif not line.startswith("#"):
                raise DataError(
                    f"{state.path}, line {number}: each line of a file with one word per line must have {width} "
                    f"fields; got {len(fields)}: {line[:80]!r}. Fix the line."
                )
        state.line += count_lines(block)
        yield convert(sentences[:-1])
        del sentences[:-1]
    yield convert(sentences)
