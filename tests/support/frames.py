"""Calls of every function that takes a frame, to compare the frames of other libraries with an Arrow table."""

import functools

import numpy as np
import pyarrow as pa

import sparkdl
from sparkdl import config
from sparkdl.tuning import OneOf, distill, search
from tests.support.task_cases import CASES

QUICK = {"training": {"epochs": 1}, "workers": 1}
SPEC = sparkdl.DataSpec(["x", "side", "shop", "at", "tags"], "y", columns={"tags": {"kind": "categories", "length": 2}})


def make_rows():
    x = np.random.default_rng(0).normal(size=60)
    i = np.arange(60)
    return pa.table(
        {
            "x": x,
            "side": [None if abs(v) < 0.2 else "left" if v > 0 else "longer than an inline view" for v in x],
            "shop": pa.array(np.array(["c", "b", "a"])[i % 3]).dictionary_encode(),
            "at": np.datetime64("2024-01-01", "us") + i * np.timedelta64(7, "h"),
            "tags": [["new", "sale"][: 1 + n % 2] for n in i],
            "unused": [{"note": "a"}] * 60,
            "y": np.where(x > 0, "up", "down"),
        }
    )


def make_histories(task):
    rows = CASES[task].make_rows(120, 0)
    return rows.set_column(0, "key", rows["key"].cast(pa.string()))


def use_classifier(wrap):
    rows = make_rows()
    model = sparkdl.fit(wrap(rows), {"name": "mlp", "hidden": [4]}, SPEC, valid=wrap(rows[:20]), **QUICK)
    methods = ("predict", "predict_labels", "predict_top_k", "embed", "measure_unseen_categories", "evaluate")
    return [
        model.params,
        *(getattr(model, name)(wrap(rows)) for name in methods),
        model.explain(wrap(rows[5:8]), permutations=2).values,
        str(model.importance(wrap(rows), repeats=1, workers=1)),
        str(model.calibration(wrap(rows), workers=1)),
        model.report(wrap(rows)).fits[0].keys() == model.report(rows).fits[0].keys(),
        distill(model, wrap(rows.drop_columns("y")), "mlp", valid=wrap(rows), **QUICK).model.params,
    ]


def use_search_and_plan(wrap):
    rows = make_rows()
    result = search(wrap(rows), "mlp", SPEC, {"optimizer.lr": OneOf([0.1])}, sampler="grid", valid=wrap(rows), **QUICK)
    data = {"train": "unread", "features": ["x"], "label": "y"}
    settings = {"data": data, "model": {"name": "mlp"}, "simulate": {"compute_s": 0.1}}
    plan = sparkdl.plan(config.from_dict(settings), wrap(rows), valid=wrap(rows), workers=[1])
    return [result.model.params, plan.samples]


def use_autoencoder(wrap):
    rows = make_rows()
    model = sparkdl.fit(wrap(rows), "autoencoder", sparkdl.DataSpec(["x", "side", "shop"]), **QUICK)
    return model.reconstruct(wrap(rows)).to_pydict()


def use_forecaster(wrap):
    rows = make_histories("forecasting")
    spec = CASES["forecasting"].spec
    model = sparkdl.fit(wrap(rows), "forecaster", spec, **QUICK)
    forecast = model.forecast(wrap(rows), future=wrap(rows[:0]))
    backtest = sparkdl.backtest(wrap(rows), spec, 1, **QUICK)
    return [
        forecast.to_pydict(),
        model.evaluate(wrap(rows)),
        backtest.to_pydict(),
    ]


def use_recommender(wrap):
    rows = make_histories("recommendation")
    model = sparkdl.fit(wrap(rows), "recommender", CASES["recommendation"].spec, **QUICK)
    return [
        model.recommend(wrap(rows), users=wrap(rows[:1]), items=wrap(rows[50:])).to_pydict(),
        model.evaluate_recommendations(wrap(rows[:100]), wrap(rows[100:])),
        model.similar_items(wrap(rows[:2])).to_json(),
        model.item_embeddings(wrap(rows[:2])).to_json(),
    ]


USES = (use_classifier, use_search_and_plan, use_autoencoder, use_forecaster, use_recommender)


@functools.cache
def compute_expected(use):
    return use(lambda rows: rows)
