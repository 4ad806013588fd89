"""Reshaped series and rated events through retraining, scoring and monitoring."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

from sparkdl.config import from_dict
from sparkdl.lake import Registry, ServedModel, monitor, retrain, score_partition
from sparkdl.tracking.mlflow_pyfunc import MlflowModel

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

DAYS = pd.date_range("2024-01-01", periods=59)  # from a Monday
SCORED = 44  # a Wednesday
RNG = np.random.default_rng(0)
SALES = pd.DataFrame(
    [(day, shop, item, *RNG.normal([10, 50])) for day in DAYS for shop in "ab" for item in (1, 2)],
    columns=["t", "shop", "item", "tea", "rice"],
)


def run_night(spark, folder, rows, section, keys, scored, last, **more):
    """Retrain and predict as of the day `scored`. Return the model, its stored predictions and their observation."""
    rows.to_parquet(folder / "lake", partition_cols=["day"], index=False)
    sections = {
        section: keys,
        "training": {"epochs": 1, "workers": 1},
        "lake": {"path": "lake", "partition": "day"},
        "evaluation": {"holdout": 7 if section == "timeseries" else 1},
        "registry": {"path": "registry", "name": "m"},
        "monitor": {"path": "scored"},
    }
    config = from_dict(sections | more, folder=str(folder))
    as_of = str(DAYS[scored].date())
    assert retrain(config, as_of, spark=spark).decision == "promoted"
    served = ServedModel(Registry.at(folder / "registry", "m"))
    score_partition(served, as_of, str(folder / "scored"), spark=spark)
    (observation,) = monitor(config, str(DAYS[last].date()), spark=spark).observations
    return served.load_production_model()[1], pd.read_parquet(folder / "scored"), observation


@pytest.mark.parametrize("shape", ["wide", "transactions"])
def test_forecasts_are_compared_with_the_reshaped_lake(shape, spark, tmp_path):
    rows = SALES.assign(day=SALES.t.dt.strftime("%Y-%m-%d"), t=SALES.t.dt.strftime("%d/%m/%Y"))
    if shape == "wide":
        rows = rows[::4]
        keys = {"target": ["tea", "rice"]}
        actual = SALES[::4].melt("t", ["tea", "rice"], "series").set_index(["series", "t"]).value
    else:
        keys = {"series": ["shop", "item"], "target": "tea", "frequency": "W", "aggregate": "sum"}
        weeks = SALES.t.dt.to_period("W").dt.start_time
        actual = SALES[SALES.t < DAYS[56]].groupby(["shop", "item", weeks]).tea.sum()
    keys |= {"time": "t", "horizon": 3}
    model, stored, observation = run_night(spark, tmp_path, rows, "timeseries", keys, SCORED, -1)
    forecasts = stored.assign(t=pd.to_datetime(stored.t)).set_index(actual.index.names).prediction.sort_index()
    errors = (forecasts - actual).dropna().abs()
    assert observation.labeled == len(errors) == {"wide": 6, "transactions": 8}[shape]
    assert observation.realized == pytest.approx(errors.mean(), rel=1e-5)
    assert errors.mean() < 5

    history = rows[rows.day <= str(DAYS[SCORED].date())]
    requested = MlflowModel(model).predict(history.astype(str))
    np.testing.assert_allclose(requested.prediction, forecasts, rtol=1e-5)


def test_an_excluded_partition_is_no_day_without_sales(spark, tmp_path):
    rows = SALES.assign(day=SALES.t.dt.strftime("%Y-%m-%d"), t=SALES.t.dt.date)
    keys = {"series": "shop", "time": "t", "target": "rice", "horizon": 7, "frequency": "D", "aggregate": "sum"}
    checks = {"exclude": [str(DAYS[SCORED + i].date()) for i in (-3, -2, 2)]}
    _, stored, observation = run_night(spark, tmp_path, rows, "timeseries", keys, SCORED, -1, checks=checks)
    np.testing.assert_allclose(stored.prediction, 100, rtol=0.05)
    assert observation.labeled == 12
    assert observation.realized < 3


def test_a_low_rating_is_no_hit(spark, tmp_path):
    events = [(user, (user + i) % 12, str(DAYS[i].date()), 5) for user in range(40) for i in range(4)]
    # Each user then rates all other items, and only the even users like any.
    events += [(user, (user + i) % 12, "2024-01-05", 1 if user % 2 else 4) for user in range(40) for i in range(4, 12)]
    events += [(user, 99, "2024-01-05", None) for user in range(1, 20, 2)]
    rows = pd.DataFrame(events, columns=["user", "item", "day", "stars"])
    keys = {"time": "day", "rating": "stars", "min_rating": 4, "width": 8, "window": 4}
    observation = run_night(spark, tmp_path, rows, "interactions", keys, 3, 4)[2]
    assert (observation.labeled, observation.realized) == (30, pytest.approx(20 / 30))
