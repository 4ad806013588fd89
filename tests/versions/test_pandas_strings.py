"""Results that must not change with the string dtype of pandas 3."""

import pytest

import sparkdl
from sparkdl.tuning import OneOf, search
from tests.support.frames import QUICK, make_rows

pytestmark = pytest.mark.versions


def test_a_successful_trial_has_no_error_beside_a_failed_one():
    spec = sparkdl.DataSpec("x", "y", valid_fraction=0.3)
    result = search(make_rows(), "mlp", spec, {"optimizer.lr": OneOf([0.1, 1e38])}, sampler="grid", **QUICK)
    assert [bool(error) for error in result.results["error"]] == [False, True]


def test_an_autoencoder_reads_strings_and_categoricals():
    rows = make_rows().to_pandas().astype({"y": "category"})[["x", "side", "y"]]
    model = sparkdl.fit(rows, "autoencoder", sparkdl.DataSpec(list(rows)), **QUICK)
    assert model.reconstruct(rows).shape == rows.shape
