"""Sentences as lists of words. Saved models depend on how this module splits them."""

from __future__ import annotations

import re

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.columns.text.ngrams import split_words

# Thai, Lao, Tibetan, Burmese and Khmer have no spaces between words. `split_words` separates the wide scripts.
UNSPACED = re.compile("[\u0e00-\u109f\u1780-\u17ff]")


def split_sentences(values: pa.Array | pa.ChunkedArray) -> pa.Array:
    """Split each string into lowercase words and punctuation, or into characters in scripts without spaces."""
    texts = values.cast(pa.large_string()).fill_null("").to_pylist()
    return pa.array([split_words(UNSPACED.sub(r" \g<0> ", text)) for text in texts], pa.large_list(pa.string()))


def count_words(values: pa.Array | pa.ChunkedArray) -> Array:
    """Return the number (N,) of words that `split_sentences` finds in each string."""
    return np.diff(np.asarray(split_sentences(values).offsets))
