"""Detection of free text and wide sparse vectors from a sample of rows."""

from __future__ import annotations

import re
import statistics
from collections import Counter
from collections.abc import Sequence

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.columns.kinds.base import Kind
from sparkdl.columns.kinds.pretrained import Text
from sparkdl.columns.kinds.sparse_vectors import SparseVector
from sparkdl.read.io.arrow import get_logical_type, is_ml_vector_type, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings, trim_and_mask_missing

SAMPLE_ROWS = 1000
MIN_PRESENT = 200  # values of a column, which are sought in later rows if the sample has fewer
MIN_VALUES = 20
MIN_TITLES = 100
MIN_TITLE_SHARE = 0.8  # of distinct values
MAX_WORD_SHARE = 0.9  # of the titles
STOCK_SHARE = 0.01  # of the rows, from which a value is a stock answer
MIN_STOCK_ROWS = 5
MAX_CHARS = 200  # of each value that are examined
MIN_SPARSE_SIZE = 1 << 14  # narrower vectors are affordable as dense arrays
# Pairs of (mean words per value, share of distinct values). Short strings that repeat are names of categories.
TEXT_THRESHOLDS = ((4, 0.8), (8, 0.3))
# Stand-ins for a word in scripts without spaces: 2 Chinese or Japanese characters, or 4 of Thai, Lao, Tibetan, Burmese
# or Khmer.
UNSPACED_WORD = re.compile("[\u3040-\u30ff\u3400-\u9fff]{2}|[\u0e00-\u109f\u1780-\u17ff]{4}")


def may_be_text_or_sparse_vector(dtype: pa.DataType) -> bool:
    """Return whether a column of this Arrow type may hold free text or sparse vectors, and so needs sampling."""
    return is_text(get_logical_type(dtype)) or is_ml_vector_type(get_logical_type(dtype))


def detect_text_or_sparse_vector(sample: pa.ChunkedArray, missing: Sequence[str] = ("",)) -> Kind | None:
    """Return `Text` for free text, `SparseVector` for wide sparse vectors, and None for any other column."""
    if not len(sample) or not may_be_text_or_sparse_vector(sample.type):
        return None
    values = pa.concat_arrays([decode_arrow_encodings(chunk) for chunk in sample.chunks])
    if is_ml_vector_type(values.type):
        size = pc.max(values.flatten()[1]).as_py() or 0  # dense vectors store no size
        return SparseVector(size) if size >= MIN_SPARSE_SIZE else None
    texts = trim_and_mask_missing(values, missing).drop_null().to_pylist()
    counts = Counter(texts)
    # Stock answers such as "no comment" say nothing about the other values.
    stock_rows = max(MIN_STOCK_ROWS, STOCK_SHARE * len(texts))
    others = Counter({text: rows for text, rows in counts.items() if rows < stock_rows})
    return Text() if _is_free_text(counts) or _is_free_text(others) else None


def are_titles(sample: pa.Array, missing: Sequence[str] = ("",)) -> bool:
    """Return whether short strings hardly repeat while their words do, as in "Acme red shirt 42".

    A word that nearly all of them have, as in "New order 42", tells no rows apart.
    """
    texts = trim_and_mask_missing(sample, missing).drop_null()
    distinct = texts.unique().to_pylist()
    if len(distinct) < max(MIN_TITLES, MIN_TITLE_SHARE * len(texts)):
        return False
    titles = [{word for word in text[:MAX_CHARS].lower().split() if word[0].isalpha()} for text in distinct]
    counts = Counter(word for title in titles for word in title)
    shared = {word for word, rows in counts.items() if MIN_STOCK_ROWS <= rows <= MAX_WORD_SHARE * len(titles)}
    return 2 * sum(len(title) > 1 and not shared.isdisjoint(title) for title in titles) > len(titles)


def _is_free_text(counts: Counter[str]) -> bool:
    if len(counts) < MIN_VALUES:
        return False
    words = statistics.fmean(map(_count_words, counts))
    share = len(counts) / counts.total()
    return any(words >= min_words and share >= min_share for min_words, min_share in TEXT_THRESHOLDS)


def _count_words(text: str) -> int:
    return sum(word[0].isalpha() for word in UNSPACED_WORD.sub(" w ", text[:MAX_CHARS]).split())
