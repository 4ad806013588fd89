"""The numbers that stand for images, lists and texts in the checks and the monitor."""

import json

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.lake.validation.summaries import summarize_column
from tests.support.pictures import encode

NAN = np.nan


def summarize(content, values):
    return {name: column.to_numpy() for name, column in summarize_column("x", content, values).items()}


def test_an_image_is_measured_alike_in_every_form(tmp_path):
    pixels = np.full((4, 6, 3), 10, np.uint8)
    pixels[2:] = 50
    content = encode(pixels)
    (tmp_path / "a.png").write_bytes(content)
    spark_image = {"origin": "a", "height": 4, "width": 6, "nChannels": 3, "mode": 16, "data": pixels.tobytes()}
    expected = {"x (brightness)": 30, "x (contrast)": 20, "x (height)": 4, "x (width)": 6}
    for value in (content, str(tmp_path / "a.png"), {"bytes": content, "path": "a.png"}, spark_image):
        found = summarize("image", pa.array([value, None]))
        assert {name: numbers[0] for name, numbers in found.items()} == expected
        assert np.isnan([numbers[1] for numbers in found.values()]).all()


def test_a_jpeg_is_decoded_at_a_lower_resolution_but_keeps_its_size():
    found = summarize("image", pa.array([encode(np.full((400, 640, 3), 100, np.uint8), "JPEG")]))
    assert [numbers[0] for numbers in found.values()] == pytest.approx([100, 0, 400, 640], abs=1)


def test_a_damaged_image_has_no_summaries_and_raw_pixels_have_no_size():
    content = encode(np.zeros((4, 4, 3), np.uint8))
    found = summarize("image", pa.array([content[:40], bytes([1, 3])]))
    np.testing.assert_array_equal(list(found.values()), [[NAN, 2], [NAN, 1], [NAN, NAN], [NAN, NAN]])


@pytest.mark.parametrize(
    "values",
    [
        pa.array([[[9.0]], [[1.0, 3.0], [1.0, None], [3.0, NAN]], None, []])[1:],
        pa.array(["[[1, 3], [1, null], [3, NaN]]", "no list", "[]"]),
    ],
    ids=["nested", "request log"],
)
def test_a_list_has_its_length_and_the_moments_of_its_numbers(values):
    np.testing.assert_array_equal(list(summarize("list", values).values()), [[3, NAN, 0], [2, NAN, NAN], [1, NAN, NAN]])


@pytest.mark.parametrize("is_logged", [False, True])
def test_a_list_of_strings_has_its_length_and_any_one_of_its_elements(is_logged):
    lists = [None, [], [None, "a"], *(["first", str(i), "last"] for i in range(300))]
    values = pa.array([json.dumps(each) for each in lists] if is_logged else lists)
    lengths, elements = summarize_column("x", "strings", values).values()
    np.testing.assert_array_equal(lengths[:4], [NAN, 0, 2, 3])
    assert elements[:3].to_pylist() == [None, None, "a"]
    assert [elements.to_pylist().count(each) for each in ("first", "last")] == pytest.approx([100, 100], abs=25)


def test_texts_and_lists_of_words_have_only_a_length():
    np.testing.assert_array_equal(summarize("text", pa.array(["größe", None]))["x (length)"], [5, NAN])
    np.testing.assert_array_equal(list(summarize("list", pa.array([["a", "b"]])).values()), [[2], [NAN], [NAN]])
