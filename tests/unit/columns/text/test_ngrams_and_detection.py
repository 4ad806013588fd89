"""Tokenization, n-gram hashing and the detection of free text."""

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.columns.text.detection import detect_text_or_sparse_vector
from sparkdl.columns.text.ngrams import hash_ngrams, split_words
from sparkdl.data import Text

TEXTS = ["my card is lost", "", "lost my card card", "a", "東 京 に", "потерял карту", "is a cardigan lost ?"]


def list_ngrams(text):
    words = text.split()
    chars = {f" {w} "[i : i + n] for w in words for n in (3, 4, 5) for i in range(len(w) + 3 - n)}
    return {tuple(words[i : i + n]) for n in (1, 2) for i in range(len(words) + 1 - n)} | chars


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("Where's  my\nCARD?", "where ' s my card ?"),
        ("Cafe\u0301 Stra\u00adße\u00a0\uff21", "café strasse a"),
        ("東京にATM", "東 京 に atm"),
        ("मेरा कार्ड", "मेरा कार्ड"),
        ("ok👍\x00", "ok 👍"),
    ],
)
def test_words_are_normalized_in_any_script(text, words):
    assert split_words(text) == words.split()


def test_texts_share_exactly_the_buckets_of_their_common_ngrams():
    bags = hash_ngrams(TEXTS, 2**31)
    buckets, ngrams = [set(row) for row in np.split(bags.indices, bags.offsets[1:-1])], list(map(list_ngrams, TEXTS))
    assert [[len(a & b) for a in buckets] for b in buckets] == [[len(a & b) for a in ngrams] for b in ngrams]


def test_a_bag_does_not_depend_on_its_batch():
    assert hash_ngrams(TEXTS, 1000).serialize_vectors().tolist() == [
        hash_ngrams([text], 1000).serialize_vectors()[0] for text in TEXTS
    ]
    assert not len(hash_ngrams([], 1000).serialize_vectors())


def test_hashes_and_weights_that_saved_models_rely_on_do_not_change():
    bags = hash_ngrams(["né 東"], 1 << 17)
    assert bags.indices.tolist() == [30859, 53747, 94597, 13249, 26863, 71224, 112087]
    np.testing.assert_allclose(bags.weights, [0.7 / 3**0.5] * 3 + [0.5] * 4)


@pytest.mark.parametrize(
    ("pattern", "distinct", "expected"),
    [
        ("my card {} has not arrived", 100, Text()),
        ("我的银行卡{}还没有收到", 100, Text()),
        ("บัตรของฉันยังมาไม่ถึง{}", 100, Text()),
        ("Department of Motor Vehicles {}", 25, None),
        ("Fri Dec 25 03:00:{} UTC 2026", 100, None),
        ("a3f1c9e2-77b0-4d1e-9c55-{}", 100, None),
        ("New York {}", 100, None),
    ],
)
def test_sentences_are_text_but_names_and_identifiers_are_not(pattern, distinct, expected):
    values = [pattern.format(i % distinct) for i in range(100)]
    assert detect_text_or_sparse_vector(pa.chunked_array([values, [None, " "] * 100])) == expected
