"""Numbers in sparse vectors without ML attributes are told from words by their values."""

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.columns.text.vector_numbers import find_numbers
from sparkdl.data import SparseVector

ROWS = 200
WORDS = 2000


def count_words(length):
    frequencies = 1 / np.arange(1, WORDS + 1)
    return np.random.default_rng(0).multinomial(length, frequencies / frequencies.sum(), ROWS)


def find(*columns):
    return find_numbers(pa.array(list(np.column_stack(columns))), {})


@pytest.mark.parametrize("length", [5, 30, 1000])
@pytest.mark.quick_sample
def test_words_are_no_numbers(length):
    counts = count_words(length)
    tf_idf = counts * np.log((ROWS + 1) / ((counts > 0).sum(axis=0) + 1))
    for x in (counts, counts > 0, tf_idf, tf_idf / np.linalg.norm(tf_idf, axis=1, keepdims=True)):
        assert find(x * 1.0) == ()


@pytest.mark.parametrize("length", [5, 100])
@pytest.mark.quick_sample
def test_dense_and_large_entries_are_numbers(length):
    rng = np.random.default_rng(0)
    rare_amount = 5000.0 * (rng.random(ROWS) < 0.1)
    for number in (rng.integers(1, 6, ROWS), rng.normal(size=ROWS), rng.random(ROWS), rare_amount, np.full(ROWS, 1990)):
        assert find(count_words(length), number) == (WORDS,)


def test_a_frequent_indicator_is_no_number():
    x = np.column_stack([count_words(5), np.ones(ROWS)])
    assert find(x) == find(x / np.linalg.norm(x, axis=1, keepdims=True)) == find(0 * x) == ()


def test_declared_numbers_must_be_indices():
    with pytest.raises(ValueError, match=r"numbers=\[3\].*0 to 2"):
        SparseVector(3, numbers=[3])
