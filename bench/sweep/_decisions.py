"""Event histories, thresholds and several labels."""

from __future__ import annotations

import lightgbm
import numpy as np
import pandas as pd
from sklearn.metrics import precision_recall_curve

import sparkdl
from bench.sweep._tables import categorize, census, people, table_model, trees
from bench.sweep._timing import Times, fit, race, row
from bench.tables.events import gather, load_orders


@row
def attach_events() -> Times:
    rows, events = load_orders()
    rows = rows.sort_values("time", kind="stable").reset_index(drop=True)
    rivals = {"pandas' merge_asof with NumPy": lambda: gather(rows, events)}
    return race(lambda: sparkdl.attach_events(rows, events, key="key", time="time"), rivals)


@row
def choose_threshold() -> Times:
    rows = people(25_000, labelled=True)
    model, booster = table_model(), trees().booster_

    def rival() -> float:
        scores = booster.predict(categorize(rows.drop(columns="income")), num_threads=1)
        precisions, _, thresholds = precision_recall_curve(rows.income == model.classes[1], scores)
        return thresholds[np.argmax(precisions >= 0.8)]

    return race(lambda: model.with_threshold(rows, precision=0.8), {"LightGBM with scikit-learn": rival})


@row
def predict_two_labels() -> Times:
    train = census()[:5000]
    rows = people(25_000).drop(columns="age")
    model = fit(train, label=["income", "age"])
    features = categorize(train[rows.columns])
    classifier = lightgbm.LGBMClassifier(n_jobs=1, verbose=-1).fit(features, train.income)
    regressor = lightgbm.LGBMRegressor(n_jobs=1, verbose=-1).fit(features, train.age)

    def rival() -> pd.DataFrame:
        x = categorize(rows)
        return pd.DataFrame({"income": classifier.predict_proba(x)[:, 1], "age": regressor.predict(x)})

    return race(lambda: model.predict(rows), {"two LightGBM models": rival})
