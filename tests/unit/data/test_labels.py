"""Encoding, decoding and validation of class labels."""

from __future__ import annotations

import json

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sparkdl.columns.labels.indices import LabelMap, find_label_typos
from sparkdl.errors import DataError

BIG = 2**53 + 1  # no float64 equals it
CASES = {
    "int": ([7, -3, 7, BIG], (-3, 7, BIG)),
    "float": ([2.5, 1.0, 2.5], (1.0, 2.5)),
    "str": (["no", "Yes", "no", "é"], ("Yes", "no", "é")),
    "bool": ([True, False, True], (False, True)),
}


@pytest.fixture(params=CASES, name="case")
def _case(request):
    return request.param, *CASES[request.param]


def test_labels_are_sorted_and_round_trip(case):
    name, raw, classes = case
    labels = LabelMap.fit(raw)
    assert labels.classes == classes
    assert labels.type.__name__ == name
    array = np.array(raw, object if name == "str" else None)
    index = labels.encode(array)
    assert index.dtype == np.int64
    assert index.tolist() == [classes.index(v) for v in raw]
    assert labels.decode(index).tolist() == raw


def test_json_keeps_type_and_value(case):
    _, raw, _ = case
    labels = LabelMap.fit(raw)
    again = LabelMap.from_json(json.loads(json.dumps(labels.to_json())))
    assert again == labels
    assert [type(c) for c in again.classes] == [type(c) for c in labels.classes]


def test_a_float_map_of_whole_numbers_stays_float():
    again = LabelMap.from_json(json.loads(json.dumps(LabelMap.fit([0.0, 1.0]).to_json())))
    assert again.decode(np.array([1, 0])).dtype == np.float64
    assert LabelMap.fit([0, 1]).decode(np.array([1, 0])).dtype == np.int64


@settings(max_examples=30)
@given(st.sets(st.integers(-(2**63), 2**63 - 1), min_size=2, max_size=40), st.randoms())
def test_integers_are_exact(values, random):
    labels, raw = LabelMap.fit(values), list(values)
    random.shuffle(raw)
    assert labels.encode(np.array(raw, np.int64)).tolist() == [sorted(values).index(v) for v in raw]


def test_integer_and_float_labels_match():
    whole, real = LabelMap((1, 3)), LabelMap((1.0, 3.0))
    assert whole.encode(np.array([3.0, 1.0])).tolist() == [1, 0]
    assert real.encode(np.array([3, 1])).tolist() == [1, 0]
    assert whole.encode(np.array([3.0, 3.5, np.nan, np.inf, 1e300]), unknown=-1).tolist() == [1, -1, -1, -1, -1]
    near = LabelMap((0, BIG))
    assert near.encode(np.array([float(BIG)]), unknown=-1).tolist() == [-1]  # rounds to 2^53, which is no class
    assert near.encode(np.array([BIG])).tolist() == [1]


def test_narrow_integers_and_booleans_encode():
    labels = LabelMap((0, 1))
    assert labels.encode(np.array([1, 0], np.int8)).tolist() == [1, 0]
    assert labels.encode(np.array([True, False])).tolist() == [1, 0]
    assert LabelMap((False, True)).encode(np.array([1, 0])).tolist() == [1, 0]


@pytest.mark.parametrize(
    ("classes", "raw", "words"),
    [
        ((0, 1), [0, 7, 9, 7], r"label 7 is not one of the 2 classes 0, 1 \(3 of 4 rows have unknown labels\)"),
        (("a", "b"), ["a", "c"], "label 'c' is not one of the 2 classes 'a', 'b'"),
        ((0.5, 1.0), [0.25], "label 0.25 is not"),
        (tuple(range(20)), [20], r"0, 1, 2, 3, 4, \.\.\. \(20 in total\)"),
        ((0, 1), ["0"], "holds strings, but the classes are integers: 0, 1"),
        (("0", "1"), [0], "holds numbers of type int64, but the classes are strings"),
    ],
)
def test_unknown_labels_are_named(classes, raw, words):
    labels, array = LabelMap(classes), np.array(raw, object if isinstance(raw[0], str) else None)
    with pytest.raises(DataError, match=words):
        labels.encode(array)
    with pytest.raises(DataError, match=words.split(r" \(")[0].split(r"\.")[0]):
        labels.extend(dict.fromkeys(raw, 1))


def test_unknown_labels_may_map_to_a_value():
    assert LabelMap(("a", "b")).encode(np.array(["b", "x"], object), unknown=-1).tolist() == [1, -1]
    assert LabelMap((5, 9)).encode(np.array([4, 5, 7, 9, 10]), unknown=-1).tolist() == [-1, 0, -1, 1, -1]


def test_empty_labels_encode_to_an_empty_array():
    assert LabelMap(("a", "b")).encode(np.array([], object)).tolist() == []
    assert LabelMap((1, 2)).encode(np.array([], np.int64)).tolist() == []


@pytest.mark.parametrize(
    ("classes", "words"),
    [
        ((4,), "at least two classes; the label column holds 4 only"),
        ((), "holds none only"),
        ((1, 1), "distinct"),
        ((1, "a"), "one type"),
        ((1, True), "one type"),
        ((None, 1), "one type"),
    ],
)
def test_invalid_class_lists_are_rejected(classes, words):
    with pytest.raises(DataError, match=words):
        LabelMap(classes)


def test_explicit_class_order_is_kept():
    """A saved mapping keeps its order regardless of later label frequencies."""
    labels = LabelMap(("small", "large"))
    assert labels.encode(np.array(["large"] * 3 + ["small"], object)).tolist() == [1, 1, 1, 0]
    assert LabelMap((9, 2, 5)).encode(np.array([2, 5, 9, 5])).tolist() == [1, 2, 0, 2]


def test_fine_tuning_appends_new_classes() -> None:
    labels = LabelMap(("b", "a"), grows=True)
    assert labels.extend({"a": 1, "d": 1, "c": 1}) == LabelMap(("b", "a", "c", "d"))
    assert labels.extend({"a": 1}) == LabelMap(("b", "a"))
    assert LabelMap((2, 1), grows=True).extend({1.0: 1, 3.0: 1}) == LabelMap((2, 1, 3))
    for wrong in ({1.5: 1}, {"a": 1}):
        with pytest.raises(DataError):
            LabelMap((2, 1), grows=True).extend(wrong)


def test_misspelled_labels_give_a_warning() -> None:
    (slip,) = find_label_typos({" <=50K": 24_720, " >50K": 7_841, " <=5OK": 1})
    assert slip.startswith("class ' <=5OK' (1 row) looks like a misspelling of ' <=50K' (24,720 rows).")
    assert [*find_label_typos({"fraud": 492, "no fraud": 284_315})] == []  # rare, but not a typo
    assert [*find_label_typos({"cat": 5, "dog": 9_000})] == []
    assert [*find_label_typos({1: 1, 11: 5_000})] == []


def test_unknown_label_error_suggests_the_closest_class() -> None:
    with pytest.raises(DataError, match=r"Did you mean '<=50K'\? Labels must be spelled"):
        LabelMap(("<=50K", ">50K")).extend({"<=50K$": 3, ">50K$": 2})
