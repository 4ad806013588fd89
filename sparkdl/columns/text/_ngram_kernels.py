"""Numba kernels for `sparkdl.columns.text.ngrams`, which give bitwise the same words and bags."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, inline, kernel

GOLDEN = np.uint64(0x9E3779B97F4A7C15)
SPACE, NEWLINE = b" \n"


def join_words(texts: Sequence[str], spacing: Mapping[int, str], max_words: int) -> Any:
    """Translate and split the texts in one pass over their code points."""
    chars = np.frombuffer("".join(texts).encode("utf-32-le"), "<u4").astype(np.int64)
    forms = np.bincount(chars)
    for code in np.flatnonzero(forms).tolist():
        forms[code] = -1 if spacing[code].isspace() else len(spacing[code])
    joined, counts = _join_words(chars, np.cumsum([0, *map(len, texts)]), forms, int(max_words))
    return str(joined.data, "utf-32-le").encode().splitlines(), counts > max_words


@kernel
def _join_words(chars: Index1, offsets: Index1, forms: Index1, max_words: int) -> tuple[Array, Array]:
    """Return the code points of one line of words per text, and the numbers of words, up to `max_words + 1`.

    `forms[char]` is -1 for white space, 0 for a dropped character, 1 for a part of a word and 3 for a whole word.
    """
    counts = np.zeros(len(offsets) - 1, np.int64)
    joined = np.full(2 * len(chars) + len(counts), SPACE, np.uint32)
    size = previous = 0
    for n in range(len(counts)):
        for char in chars[offsets[n] : offsets[n + 1]].view(np.uint64):
            if forms[char] > 0:
                starts_word = (forms[char] != 1) | (previous != 1)
                counts[n] += starts_word
                if counts[n] > max_words:
                    break
                size += 1 + (starts_word & (counts[n] > 1))
                joined[np.uint64(size - 1)] = char
            previous = forms[char] or previous
        joined[size] = NEWLINE
        size, previous = size + 1, 0
    return joined[:size], counts


@inline
def _mix64(z: Any) -> Any:
    z = (z ^ z >> 30) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ z >> 27) * np.uint64(0x94D049BB133111EB)
    return z ^ z >> 31


@inline
def _append_key(keys: Any, size: int, recent: Any, group: int, ngram: Any, buckets: Any) -> Any:
    """Store an n-gram's key at `keys[size]`, and return the new size, which excludes a key that is in `recent`."""
    # A mask is many times faster than a division, and an unsigned index needs no check for wraparound.
    bucket = _mix64(ngram) % np.uint64(buckets) if buckets & buckets - 1 else _mix64(ngram) & np.uint64(buckets - 1)
    keys[np.uint64(size)] = key = group * buckets + np.int64(bucket)
    is_new = recent[key & len(recent) - 1] != key
    recent[key & len(recent) - 1] = key
    return size + is_new


@kernel
def list_keys(codes: Index1, rows: Index1, buckets: int) -> Array:
    """Hash all kinds of n-grams in one pass. A small cache of recent keys keeps most repetitions out of the sort."""
    chars = codes.view(np.uint64)
    keys = np.empty(4 * len(chars), np.int64)  # three n-grams per character, and two per word with its space
    recent = np.full(1 << 13, -1, np.int64)
    word = previous = np.uint64(0)
    size, last_space, previous_row = 0, 0, -1
    for i, row in enumerate(rows):
        if chars[i] == SPACE:
            last_space = i
            continue
        ngram = chars[i - 1] * GOLDEN + chars[i]
        for j in range(i + 1, i + 4):
            ngram = ngram * GOLDEN + chars[j]
            size = _append_key(keys, size, recent, 2 * row + 1, ngram, buckets)
            if chars[j] == SPACE:
                break
        word += _mix64(np.uint64(i - last_space) * GOLDEN + chars[i])
        if chars[i + 1] == SPACE:
            size = _append_key(keys, size, recent, 2 * row, word, buckets)
            if row == previous_row:
                size = _append_key(keys, size, recent, 2 * row, previous * GOLDEN + word, buckets)
            previous, previous_row, word = word, row, np.uint64(0)
    return keys[:size]
