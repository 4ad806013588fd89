"""The compiled splitting and hashing of n-grams give bitwise the results of Python and NumPy."""

import sys
from hashlib import sha256

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from sparkdl.columns.kinds import pretrained
from sparkdl.columns.text.ngrams import hash_ngrams, split_words
from sparkdl.compiled import use_compiled_kernels
from sparkdl.data import Text

# Spaces, control and formatting characters, combining marks, emoji, and characters that normalization expands.
TRICKY = "aab  \n\r\t\0\x1c\x85\xa0\xad\u200b\u200d\u2028\ufeff\u0301\u093e\ufe0f.'ßİΣя東にᄀ\u1161ก👍🏽ﷺ½¨\U0010ffff"
TEXTS = st.lists(st.text(st.sampled_from(TRICKY), max_size=60) | st.text(), min_size=1, max_size=6)
BUCKETS = st.sampled_from([1, 2, 1000, 1 << 17, 1 << 31]) | st.integers(1, 1 << 31)


def check_stored_words_and_bags(texts, max_words, buckets):
    split = list(map(split_words, texts))
    expected = [" ".join(words[:max_words]).encode() for words in split]
    encoder = pretrained.NgramFeatureEncoder(Text(hash=buckets).resolve_column("text", pa.string()))
    bags = []
    for compiled in (False, True):
        with use_compiled_kernels(compiled):
            stored = pretrained._serialize_normalized_words(texts, max_words)
            bags.append(encoder.encode(np.array(expected, object)).tolist())
        assert stored.payloads == stored.identities == expected
        assert stored.truncated.tolist() == [len(words) > max_words for words in split]
    assert bags[0] == bags[1]


@pytest.mark.long
@given(TEXTS, st.integers(1, 8) | st.just(1000), BUCKETS)
@example([""], 1, 8)
@example(["", "\0", "", "a", "b\xad", "\xadc", ""], 1, 8)
@example(["......"], 1000, 1 << 31)
def test_stored_words_and_bags_do_not_depend_on_the_kernels(texts, max_words, buckets):
    check_stored_words_and_bags(texts, max_words, buckets)


@pytest.mark.long
@given(TEXTS, BUCKETS)
@example([], 8)
def test_texts_with_any_spacing_hash_alike(texts, buckets):
    with use_compiled_kernels(False):
        expected = hash_ngrams(texts, buckets)
    with use_compiled_kernels(True):
        bags = hash_ngrams(texts, buckets)
    assert [(a.dtype, a.tobytes()) for a in bags] == [(a.dtype, a.tobytes()) for a in expected]


@pytest.mark.long
def test_characters_of_all_planes_and_texts_longer_than_a_chunk_are_treated_alike():
    rng = np.random.default_rng(0)
    codes = [*range(0xD800), *range(0xE000, 0x20000), *range(0x20000, sys.maxunicode, 101)]
    texts = ["a".join(map(chr, part)) for part in np.array_split(codes, 200)]
    texts += ["".join(rng.choice(list(TRICKY), 2 * pretrained.CHUNK_BYTES)), "", "x" * 2 * pretrained.CHUNK_BYTES]
    check_stored_words_and_bags(texts, 10_000, 1 << 17)


@pytest.mark.long
@pytest.mark.parametrize("compiled", [False, True])
def test_bags_keep_their_released_bytes_with_keys_of_any_width(compiled):
    texts = ["".join(TRICKY[i * i * n % len(TRICKY)] for i in range(7 * n)) for n in range(20)]
    with use_compiled_kernels(compiled):
        bags = [hash_ngrams(texts, buckets).serialize_vectors() for buckets in (3, 1000, 1 << 17, 10**9, 1 << 31)]
    assert sha256(repr([bag.tolist() for bag in bags]).encode()).hexdigest()[:16] == "78e824ca97aa5720"
