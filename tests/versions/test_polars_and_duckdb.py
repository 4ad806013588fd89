"""The frames of Polars and DuckDB, which only the environments of `make test-versions` have."""

import duckdb
import numpy as np
import polars as pl
import pytest

import sparkdl
from sparkdl.errors import DataError
from tests.support.frames import QUICK, USES, compute_expected, make_histories
from tests.support.task_cases import CASES

pytestmark = [pytest.mark.versions, pytest.mark.usefixtures("one_core")]

FRAMES = {
    "polars": pl.from_arrow,
    "lazy": lambda rows: pl.from_arrow(rows).lazy(),
    "duckdb": lambda rows: duckdb.connect().from_arrow(rows),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("library", FRAMES)
def test_frames_give_the_results_of_a_table(library, use):
    np.testing.assert_equal(use(FRAMES[library]), compute_expected(use))


def test_two_queries_of_one_connection_train_and_validate():
    query = "SELECT range / 9 AS x, (range > 9)::INT::TEXT::ENUM('1', '0') AS y FROM range({})"
    with duckdb.connect() as connection:
        rows, valid = (connection.sql(query.format(count)) for count in (30, 20))
        model = sparkdl.fit(rows, "mlp", sparkdl.DataSpec("x", "y"), valid=valid, **QUICK)
        assert model.classes == ("0", "1")
        assert model.evaluate(valid)["loss"] == pytest.approx(model.history[-1]["val_loss"])


def test_a_series_lists_users():
    rows = pl.from_arrow(make_histories("recommendation"))
    model = sparkdl.fit(rows, "recommender", CASES["recommendation"].spec, **QUICK)
    assert model.recommend(rows, users=rows["key"][-1:])["key"].to_pylist() == ["2"]


def test_a_type_that_arrow_lacks_is_an_error():
    with pytest.raises(DataError, match="cast or drop"):
        sparkdl.fit(pl.DataFrame({"x": [1], "y": [1]}).cast(pl.Int128), "mlp", sparkdl.DataSpec("x", "y"))
