"""The example that runs on Spark, against the same rows read by pandas."""

import shutil

import pandas as pd
import pytest

from examples import spark_flights


@pytest.mark.long
def test_flights_train_on_two_workers_and_are_summarized_by_airport(spark, monkeypatch, capsys, tmp_path):
    for day in range(6, 21):
        shutil.copytree(spark_flights.FLIGHTS / f"day=2013-03-{day:02}", tmp_path / f"day=2013-03-{day:02}")
    models = []
    train = spark_flights.train
    monkeypatch.setattr(spark_flights, "train", lambda rows: models.append(train(rows)) or models[0])
    spark_flights.main(spark, str(tmp_path))
    lines = capsys.readouterr().out.splitlines()

    assert len(models[0].history[-1]["compute_s"]) == 2
    assert float(next(line for line in lines if line.startswith("test AUC")).split()[-1]) > 0.6

    flights = pd.read_parquet(tmp_path).dropna(subset="late")
    flights["day"] = pd.to_datetime(flights["day"].astype(str))
    flights = flights[flights["day"] >= spark_flights.FIRST_TEST_DAY]
    flights["weekday"] = flights["day"].dt.strftime("%a")
    flights["predicted"] = models[0].predict(flights)[:, 1]
    printed = {cells[0]: cells[1:] for cells in (line.replace("|", " ").split() for line in lines) if cells}
    assert flights["origin"].nunique() == 3
    for origin, rows in flights.groupby("origin"):
        expected = [len(rows), rows["late"].astype(float).mean(), rows["predicted"].mean()]
        assert list(map(float, printed[origin])) == pytest.approx(expected, rel=1e-4)
