"""Forecast two weeks of daily sales for 30 stores with planned promotions."""

import numpy as np
import pandas as pd

import sparkdl

rng = np.random.default_rng(0)
days = pd.date_range("2024-01-01", periods=194)
table = pd.MultiIndex.from_product([range(30), days], names=["store", "day"]).to_frame(index=False)
table["promotion"] = rng.random(len(table)) < 0.15
is_weekend = table.day.dt.day_of_week >= 5
table["sales"] = rng.poisson((40 + 3 * table.store) * (1 + 0.4 * is_weekend + 0.5 * table.promotion))
sales = table[table.day < days[-14]]
planned = table[table.day >= days[-14]].drop(columns="sales")

spec = sparkdl.TimeSeries("store", "day", "sales", horizon=14, future=("promotion",))
model = sparkdl.fit(sales, "forecaster", spec, training={"epochs": 5})
print(model.verdict)
print(model.forecast(sales, quantiles=[0.1, 0.9], future=planned).head())

results = sparkdl.backtest(sales, spec, cutoffs=2, training={"epochs": 5})
errors = results[["prediction", "seasonal_naive"]].sub(results["actual"], axis=0).abs()
print("MASE by cutoff:", errors.div(results["scale"], axis=0).groupby(results["cutoff"]).mean(), sep="\n")
