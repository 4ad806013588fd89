"""A model of an earlier release passes on how values are encoded, and nothing about which rows are read."""

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.data.reading import ENCODINGS, ReadingOptions
from tests.support.releases import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")


@pytest.fixture
def path(tmp_path):
    rows = pd.DataFrame(np.random.default_rng(0).uniform(0, 2, (60, 3)).round(4), columns=["a", "b", "value"])
    totals = "Total," + ",".join(f"{total:.4f}" for total in rows.sum()) + "\n"
    rows.insert(0, "shop", list("ABC") * 20)
    (tmp_path / "rows.csv").write_text(rows.to_csv(index=False) + totals)
    return tmp_path / "rows.csv"


@pytest.mark.parametrize("release", ["f2e516a", "83669e3f"])
def test_fine_tuning_keeps_only_the_encodings(release, path):
    parent = sparkdl.load(GOLDEN / release / "regression/model")
    data = sparkdl.fit(path, weights=parent, epochs=1, workers=1).data
    assert data.train_rows + data.valid_rows == 60
    kept = {name: getattr(parent.data.spec.reading, name) for name in ENCODINGS}
    assert data.spec.reading == ReadingOptions(**kept)


def test_a_new_fit_with_a_stored_spec_has_the_default_options(path):
    spec = sparkdl.load(GOLDEN / "f2e516a/regression/model").data.spec
    data = sparkdl.fit(path, "mlp", spec, epochs=1, workers=1).data
    assert (data.train_rows + data.valid_rows, data.spec.reading) == (60, ReadingOptions())
