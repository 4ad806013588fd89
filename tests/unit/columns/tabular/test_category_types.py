"""Equal numbers are the same category, whatever their physical type."""

from __future__ import annotations

from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.errors import DataError
from tests.contract.rotation import in_rotation

pytestmark = pytest.mark.usefixtures("one_core")

TEXTS = ["0", "1.5", "-20", "0.25"]
DECIMALS = [pa.array(map(Decimal, TEXTS), pa.decimal128(12, scale)) for scale in (2, 3, 8)]
NUMBERS = [*DECIMALS, DECIMALS[0].cast(pa.decimal256(50, 4)), *(pa.array(TEXTS).cast(t) for t in ("float", "double"))]


def make_rows(values):
    return pa.table({"c": values, "y": np.arange(len(values)) / 2})


def fit(values, kind="category", **options):
    spec = sparkdl.DataSpec(["c"], "y", columns={"c": kind}, task="regression", min_category_count=1)
    return sparkdl.fit(make_rows(values), "mlp", spec, training={"epochs": 1, "dashboard": False}, workers=1, **options)


@in_rotation(
    kind=[pytest.param("category", id="vocabulary"), pytest.param({"kind": "category", "hash": 1000}, id="hashed")],
    trained=[pytest.param(DECIMALS[0], id="scale 2"), pytest.param(DECIMALS[2], id="scale 8")],
)
@pytest.mark.quick_sample
def test_decimals_match_other_scales_floats_integers_and_strings(trained, kind, tmp_path):
    fit(trained, kind).save(tmp_path / "m")
    model = sparkdl.load(tmp_path / "m")
    expected = model.predict(pa.table({"c": trained}))
    assert len(np.unique(expected)) == len(TEXTS)
    for values in (*NUMBERS, pa.array(TEXTS)):
        np.testing.assert_array_equal(model.predict(pa.table({"c": values})), expected, err_msg=str(values.type))
    np.testing.assert_allclose(model.predict({"c": [0, -20]}), expected[::2], rtol=1e-5)
    np.testing.assert_allclose(model.predict({"c": Decimal("1.5")}), expected[1:2], rtol=1e-5)
    assert not np.isclose(model.predict({"c": Decimal("1.500000001")}), expected[1])


@pytest.mark.parametrize("texts", [TEXTS, ["0.0", "1.5", "-20.0", "0.25"], ["0.00", "1.50", "-20.00", "0.25"]], ids=str)
@pytest.mark.quick_sample
def test_numbers_match_strings_with_a_regular_spelling(texts):
    model = fit(pa.array(texts))
    for values in NUMBERS:
        np.testing.assert_array_equal(model.predict(pa.table({"c": values})), model.predict({"c": texts}))
    with pytest.raises(DataError, match="not exact as a float"):
        model.predict({"c": 2.0**60})


def test_strings_stay_different_from_each_other():
    model = fit(pa.array(["1.1", "1.10"]))
    assert len(np.unique(model.predict({"c": ["1.1", "1.10", "1.100"]}))) == 3
    with pytest.raises(DataError, match="a number instead of a string"):
        model.predict({"c": 1.1})


def test_validation_and_fine_tuning_at_another_scale_add_no_categories(tmp_path):
    model = fit(DECIMALS[0], valid=make_rows(DECIMALS[1]))
    assert model.history[-1]["val_loss"] == fit(DECIMALS[0], valid=make_rows(DECIMALS[0])).history[-1]["val_loss"]
    model.save(tmp_path / "m")
    assert fit(DECIMALS[2], weights=tmp_path / "m").data.preprocess.to_json() == model.data.preprocess.to_json()


def test_lists_of_decimals_match_another_scale():
    first, second = (pa.ListArray.from_arrays([0, 1, 4], values) for values in DECIMALS[:2])
    model = fit(first, {"kind": "categories", "length": 3})
    np.testing.assert_array_equal(model.predict(pa.table({"c": second})), model.predict(pa.table({"c": first})))
