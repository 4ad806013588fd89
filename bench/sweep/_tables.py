"""The default table model in one process."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import lightgbm
import numpy as np
import pandas as pd

import sparkdl
from bench.data.folder import require_data
from bench.sweep._timing import (
    Times,
    fit,
    race,
    row,
    scratch,
)

CENSUS = [
    "age",
    "workclass",
    "weight",
    "education",
    "years",
    "marital",
    "job",
    "relation",
    "race",
    "sex",
    "gain",
    "loss",
    "hours",
    "country",
    "income",
]


@cache
def census() -> pd.DataFrame:
    return pd.read_csv(require_data("tabular/adult-train.csv"), names=CENSUS, skipinitialspace=True)


def people(count: int, labelled: bool = False) -> pd.DataFrame:
    rows = census().iloc[(5000 + np.arange(count)) % len(census())].reset_index(drop=True)
    return rows if labelled else rows.drop(columns="income")


def categorize(rows: Any) -> pd.DataFrame:
    return rows.astype(dict.fromkeys(rows.select_dtypes("object"), "category"))


@cache
def table_model() -> sparkdl.TrainedModel:
    """The default fit on 5,000 rows, which is also saved as "table"."""
    model = fit(census()[:5000], label="income")
    model.save(scratch("table"))
    return model


@cache
def trees() -> Any:
    """The default LightGBM on the same rows, which is also saved as "trees.txt"."""
    rows = census()[:5000]
    model = lightgbm.LGBMClassifier(n_jobs=1, verbose=-1).fit(categorize(rows[CENSUS[:-1]]), rows.income)
    model.booster_.save_model(scratch("trees.txt"))
    return model


def race_table(ours: Callable[..., Any], rows: Any, **options: Any) -> Times:
    booster = trees().booster_
    return race(ours, {"LightGBM": lambda: booster.predict(categorize(rows), num_threads=1)}, **options)


def build_sklearn_mlp(**options: Any) -> Any:
    from sklearn.compose import make_column_selector, make_column_transformer
    from sklearn.neural_network import MLPClassifier
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    categories = OneHotEncoder(handle_unknown="ignore", sparse_output=False), make_column_selector(dtype_include=object)
    return make_pipeline(make_column_transformer(categories, remainder=StandardScaler()), MLPClassifier(**options))


@row
def fit_small_table() -> Times:
    rows = census()[:2000]
    rival = build_sklearn_mlp()
    sides = {"scikit-learn's MLP": lambda: rival.fit(rows[CENSUS[:-1]], rows.income)}
    return race(lambda: fit(rows, label="income"), sides, turns=1)


@row
def search_small_table() -> Times:
    from sklearn.model_selection import RandomizedSearchCV, ShuffleSplit

    rows, rates, widths = census()[:2000], [3e-4, 1e-3, 3e-3, 1e-2], [[32], [64, 64]]
    space = {"mlpclassifier__learning_rate_init": rates, "mlpclassifier__hidden_layer_sizes": widths}
    mlp = build_sklearn_mlp(max_iter=8, batch_size=32)
    rival = RandomizedSearchCV(mlp, space, n_iter=8, cv=ShuffleSplit(1, test_size=0.2), refit=False)

    def ours() -> None:
        spec = sparkdl.DataSpec(CENSUS[:-1], "income", valid_fraction=0.2)
        options = {"sampler": sparkdl.tuning.GridSearch(), "training": sparkdl.Training(epochs=8, batch_size=32)}
        sparkdl.tuning.search(rows, "mlp", spec, {"optimizer.lr": rates, "model.hidden": widths}, slots=1, **options)

    return race(ours, {"scikit-learn": lambda: rival.fit(rows[CENSUS[:-1]], rows.income)}, turns=1)


@row
def predict_one_dict() -> Times:
    model, rows = table_model(), people(1)
    record = rows.to_dict("records")[0]
    return race_table(lambda: model.predict(record), rows, calls=20)


@row
def predict_two_dicts() -> Times:
    model, rows = table_model(), people(2)
    records = rows.to_dict("records")
    return race_table(lambda: model.predict(records), rows, calls=20)


@row
def predict_one_row_frame() -> Times:
    model, rows = table_model(), people(1)
    return race_table(lambda: model.predict(rows), rows, calls=20)


@row
def predict_million_rows() -> Times:
    model, rows = table_model(), people(1_000_000)
    model.predict(rows[:2000])
    return race_table(lambda: model.predict(rows), rows, turns=0)


@row
def evaluate() -> Times:
    from sklearn.metrics import accuracy_score, log_loss, roc_auc_score

    model, rows = table_model(), people(100_000, labelled=True)

    def rival() -> Any:
        p, y = trees().predict_proba(categorize(rows[CENSUS[:-1]]))[:, 1], (rows.income == ">50K").to_numpy()
        return accuracy_score(y, p > 0.5), log_loss(y, p), roc_auc_score(y, p)

    return race(lambda: model.evaluate(rows, 1), {"LightGBM with scikit-learn": rival}, turns=1)


@row
def explain() -> Times:
    model, rows = table_model(), people(500)
    rivals = {"LightGBM's SHAP": lambda: trees().predict(categorize(rows), pred_contrib=True)}
    return race(lambda: model.explain(rows), rivals, turns=1)


@row
def save_load_and_predict() -> Times:
    model, booster, rows = table_model(), trees().booster_, people(1)

    def ours() -> None:
        model.save(scratch("copy"), overwrite=True)
        sparkdl.load(scratch("copy")).predict(rows)

    def rival() -> None:
        booster.save_model(scratch("copy.txt"))
        lightgbm.Booster(model_file=scratch("copy.txt")).predict(categorize(rows))

    return race(ours, {"LightGBM": rival})


@row
def predict_hundred_rows() -> Times:
    model, rows = table_model(), people(100)
    return race_table(lambda: model.predict(rows), rows, calls=10)
