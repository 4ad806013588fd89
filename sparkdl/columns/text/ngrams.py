"""Hashed word and character n-grams for text in any script, after fastText (Joulin et al. 2016, arXiv:1607.01759).

Saved models depend on the tokens, hashes and weights that this module computes.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from sparkdl._base.inputs import SparseVectorBatch
from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.data.shards.hashing import GOLDEN, mix64

SHORTEST, LONGEST = 3, 5  # lengths of character n-grams
WORD_NORM = 0.7  # Euclidean norm of a text's word n-grams; that of its character n-grams is 1
SPACE = ord(" ")


class _TokenizerTranslationTable(dict[int, str]):
    """A `str.translate` table that surrounds punctuation, emoji and CJK characters with spaces, for tokenization."""

    def __missing__(self, code: int) -> str:
        char = chr(code)
        category = unicodedata.category(char)
        is_ideograph = category == "Lo" and unicodedata.east_asian_width(char) == "W"
        if category in ("Cc", "Cf"):  # control and formatting characters, such as the soft hyphen
            self[code] = " " if char.isspace() or char == "\u200b" else ""
        else:
            self[code] = char if category[0] in "LMN" and not is_ideograph else f" {char} "
        return self[code]


SPACING = _TokenizerTranslationTable()


def fold_text(text: str) -> str:
    """Normalize the Unicode form and the case of a text."""
    return unicodedata.normalize("NFKC", text).casefold()


def split_words(text: str) -> list[str]:
    """Split text into lowercase words. Punctuation, emoji and Chinese, Japanese and Korean characters stand alone."""
    return fold_text(text).translate(SPACING).split()


@dispatch_to("sparkdl.columns.text._ngram_kernels")
def join_words(texts: Sequence[str], spacing: Mapping[int, str], max_words: int) -> tuple[list[bytes], Array]:
    """Return each text's first `max_words` words, space-separated in UTF-8, and a mask (N,) of the truncated texts."""
    split = [text.translate(spacing).split() for text in texts]
    return [" ".join(words[:max_words]).encode() for words in split], np.fromiter(map(len, split), int) > max_words


def hash_ngrams(texts: Sequence[str], buckets: int) -> SparseVectorBatch:
    """Convert space-separated texts to sparse bag-of-n-grams vectors of length `buckets`, using the hashing trick.

    The n-grams are words, word bigrams, and character 3- to 5-grams of each space-padded word. An n-gram that repeats
    within a text counts once.
    """
    padded = [f" {text} " for text in texts]
    codes = np.frombuffer("".join(padded).encode("utf-32-le"), "<u4").astype(np.int64)
    rows = np.repeat(np.arange(len(texts)), np.fromiter(map(len, padded), np.intp))
    # A key is (row, word or character n-gram, bucket), so one sort groups the rows and reveals repeated n-grams.
    bases = (np.arange(2 * len(texts) + 1) * buckets).astype(np.min_scalar_type(2 * len(texts) * buckets))
    keys = np.sort(list_keys(codes, rows, buckets).astype(bases.dtype))  # 32 bits sort twice as fast as 64
    keys = np.delete(keys, np.flatnonzero(keys[1:] == keys[:-1]))
    counts = np.diff(np.searchsorted(keys, bases))
    keys -= np.repeat(bases[:-1], counts)
    weights = np.tile([WORD_NORM, 1.0], len(texts)) / np.sqrt(np.maximum(counts, 1))
    return SparseVectorBatch(np.append(0, counts.cumsum()[1::2]), keys, np.repeat(weights, counts))


@dispatch_to("sparkdl.columns.text._ngram_kernels")
def list_keys(codes: Array, rows: Array, buckets: int) -> Array:
    """Hash the word and character n-grams of padded texts to keys, which are unordered and may repeat.

    `codes` holds the code points of all texts, and `rows` the row of each. A key combines row, n-gram type and bucket.
    """
    chars = codes.view(np.uint64)
    keys = [
        (2 * rows[starts] + family) * buckets + (mix64(hashes) % np.uint64(buckets)).view(np.int64)
        for family, ngrams in enumerate((_hash_words_and_bigrams(chars, rows), _hash_character_ngrams(chars)))
        for starts, hashes in ngrams
    ]
    return np.concatenate(keys)


def _hash_words_and_bigrams(chars: Array, row_of_char: Array) -> Iterator[tuple[Array, Array]]:
    """Yield the start positions and hashes of all words, and then those of all word pairs."""
    in_word, positions = chars != SPACE, np.arange(len(chars), dtype=np.uint64)
    starts = np.flatnonzero(in_word[1:] & ~in_word[:-1]) + 1
    position_in_word = positions - np.maximum.accumulate(positions * ~in_word)
    words = np.add.reduceat(mix64(position_in_word * GOLDEN + chars) * in_word, starts)
    yield starts, words.copy()
    same_row = row_of_char[starts[:-1]] == row_of_char[starts[1:]]
    yield starts[:-1][same_row], (words[:-1] * GOLDEN + words[1:])[same_row]


def _hash_character_ngrams(chars: Array) -> Iterator[tuple[Array, Array]]:
    """For each length, yield the start positions and hashes of the character n-grams without an inner space."""
    hashes, in_word = chars[:-1] * GOLDEN + chars[1:], chars != SPACE
    valid = np.ones(len(hashes), bool)
    for length in range(SHORTEST, LONGEST + 1):
        hashes, valid = hashes[:-1] * GOLDEN + chars[length - 1 :], valid[:-1] & in_word[length - 2 : -1]
        yield np.flatnonzero(valid), hashes[valid]
