"""Small programs with default settings: each task, each way of typing a column, a large table, local steps and a CNN.

The rows are always the same, and a seed draws only the training's random numbers, so errors differ little between
seeds. They are computed here, from predictions for new rows. After changing a program, delete its line from each
quality.json, and run record_release.py for each release. Records are never made with later code.
"""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

import sparkdl
from sparkdl import nn
from sparkdl.errors import ConfigError
from tests.support.releases import VERSION

SEEDS = range(3)
MORE_SEEDS = {"tagging": range(5)}  # for a program whose error varies too much for three
DATA_SEED = 1
TRAIN_ROWS, TEST_ROWS = 1500, 4000
LARGE_ROWS = 120_000  # over 100,000 remain for training
REPLICAS = 4
CODES = 60
STORES = 48
USERS = 1500
NOISE = 0.3
ENCODER = Path(__file__).resolve().parents[1] / "golden" / "pretrained" / "bert"
EFFECTS = np.random.default_rng(0).normal(size=(4, CODES))  # of each code, in no order


class Outcome(NamedTuple):
    """A program's test error, its model, rows that the model accepts, and any table that the model has returned."""

    error: float
    model: Any
    rows: pd.DataFrame
    table: pd.DataFrame | None = None


def fit(rows, spec, seed, net="tabular", workers=1, training=(), **options):
    training = dict(training, seed=seed, dashboard=False)
    return sparkdl.fit(rows, net, spec, training=training, workers=workers, **options)


def compute_mse(predicted, expected):
    return float(np.mean((np.reshape(predicted, np.shape(expected)) - np.asarray(expected)) ** 2))


def regress(columns, signal, seed, net="tabular", **options):
    """Learn a noisy signal from the columns. The last rows are the test set."""
    noise = np.random.default_rng((DATA_SEED, 1)).normal(0, NOISE, len(signal))
    rows = pd.DataFrame({**columns, "y": signal + noise})
    model = fit(rows[:-TEST_ROWS], sparkdl.DataSpec(list(columns), "y"), seed, net, loss=nn.MSE(), **options)
    test = rows[-TEST_ROWS:]
    return Outcome(compute_mse(model.predict(test), test["y"]), model, test)


def learn_codes(spellings, seed, net="tabular"):
    """Each column holds codes with unrelated effects. `spellings` maps its name to the value of the i-th code."""
    codes = np.random.default_rng(DATA_SEED).integers(0, CODES, (len(spellings), TRAIN_ROWS + TEST_ROWS))
    columns = {name: list(map(spell, own)) for (name, spell), own in zip(spellings.items(), codes, strict=True)}
    return regress(columns, np.take_along_axis(EFFECTS[: len(codes)], codes, axis=1).sum(axis=0), seed, net)


def learn_quantities(spellings, seed, net="tabular"):
    """Each column holds a quantity that rarely repeats. `spellings` maps its name to a function of x in (0, 1)."""
    x = np.random.default_rng(DATA_SEED).random((len(spellings), TRAIN_ROWS + TEST_ROWS))
    columns = {name: list(map(spell, own)) for (name, spell), own in zip(spellings.items(), x, strict=True)}
    return regress(columns, np.sin(5 * x).sum(axis=0), seed, net)


def learn_days(seed, *, is_test_later):
    """Dates as strings, with a weekly pattern and an effect of each day. Later days can only show the pattern."""
    days = np.random.default_rng(DATA_SEED).integers(0, CODES, TRAIN_ROWS + TEST_ROWS)
    signal = 2.0 * (days % 7 > 4) + EFFECTS[0, days]
    if is_test_later:
        days[TRAIN_ROWS:] = CODES + days[TRAIN_ROWS:] % 14
        signal = 2.0 * (days % 7 > 4)
    dates = pd.Timestamp("2024-01-01") + pd.to_timedelta(days, "D")
    return regress({"day": dates.strftime("%m/%d/%Y")}, signal, seed)


def make_typed_rows():
    """Return rows with a number, a category, a boolean and a timestamp, and two signals that depend on them."""
    rng = np.random.default_rng(DATA_SEED)
    count = TRAIN_ROWS + TEST_ROWS
    x = rng.normal(size=count)
    city = rng.integers(0, 8, count)
    is_member = rng.random(count) < 0.5
    hours = rng.integers(0, 24 * 90, count)
    times = pd.Timestamp("2024-01-01") + pd.to_timedelta(hours, "h")
    rows = pd.DataFrame({"x": x, "city": [f"city {i}" for i in city], "member": is_member, "time": times})
    return rows, np.sin(2 * x) + EFFECTS[0, city], 2 * is_member - 1 + np.cos(hours * 2 * np.pi / 24)


def regress_typed_columns(seed):
    rows, first, second = make_typed_rows()
    return regress(dict(rows.items()), first + second, seed)


def regress_large_table(seed):
    """Each pair of a shop and a product has its own effect, which takes target statistics to learn."""
    rng = np.random.default_rng(DATA_SEED)
    shop, product = rng.integers(0, 80, (2, LARGE_ROWS + TEST_ROWS))
    x, z = rng.normal(size=(2, len(shop)))
    columns = {"x": x, "z": z, "shop": [f"shop {i}" for i in shop], "product": [f"product {i}" for i in product]}
    return regress(columns, np.sin(3 * x * z) + rng.normal(0, 0.5, (80, 80))[shop, product], seed)


def regress_with_local_steps(strategy, seed):
    """A budget of epochs gives one network. Further ones would train without the strategy, and hide its error."""
    codes = np.random.default_rng(DATA_SEED).integers(0, CODES, (len(EFFECTS), REPLICAS * TRAIN_ROWS + TEST_ROWS))
    columns = {name: [f"code {i}" for i in own] for name, own in zip("abcd", codes, strict=True)}
    signal = np.take_along_axis(EFFECTS, codes, axis=1).sum(axis=0)
    options = {"strategy": strategy, "workers": REPLICAS, "backend": "threads", "training": {"epochs": 12}}
    return regress(columns, signal, seed, {"name": "tabular", "hidden": 32}, **options)


def classify_images(seed, **options):
    """Each image of 8 x 8 pixels shows stripes, whose angle gives the probabilities of the classes."""
    rng = np.random.default_rng(DATA_SEED)
    angle, phase = rng.uniform(0, 2 * np.pi, (2, TRAIN_ROWS + TEST_ROWS, 1))
    y, x = np.divmod(np.arange(64), 8)
    pixels = np.sin(y * np.sin(angle) + x * np.cos(angle) + phase)
    scores = 1.5 * np.cos(4 * angle + np.arange(3) * 2 * np.pi / 3)
    classes = (scores + rng.gumbel(size=scores.shape)).argmax(axis=1)
    rows = pd.DataFrame({"pixels": pixels.tolist(), "y": classes})
    model = fit(rows[:TRAIN_ROWS], sparkdl.DataSpec(["pixels"], "y", shape=(8, 8, 1)), seed, "cnn", **options)
    test = rows[TRAIN_ROWS:]
    return Outcome(compute_mse(model.predict(test), np.eye(3)[classes[TRAIN_ROWS:]]), model, test)


def segment(seed):
    """The class of a pixel is the sign of a smooth wave. Noise hides it, unless the neighbors are considered."""
    rng = np.random.default_rng(DATA_SEED)
    angle, phase = rng.uniform(0, 2 * np.pi, (2, 600, 1, 1))
    y, x = np.indices((8, 8)) / 2
    wave = np.sin(y * np.sin(angle) + x * np.cos(angle) + phase)
    rows = pd.DataFrame({"pixels": (wave + rng.normal(size=wave.shape)).tolist(), "y": (wave > 0).astype(int).tolist()})
    model = fit(rows[:200], sparkdl.DataSpec(["pixels"], "y"), seed, {"name": "unet", "filters": [8, 16]})
    return Outcome(compute_mse(model.predict(rows[200:])[..., 1], wave[200:] > 0), model, rows[200:])


def classify(seed):
    rows, first, second = make_typed_rows()
    spec = sparkdl.DataSpec(list(rows), "y")
    scores = 2 * np.column_stack([first, second, np.zeros(len(rows))])
    classes = (scores + np.random.default_rng((DATA_SEED, 1)).gumbel(size=scores.shape)).argmax(axis=1)
    rows["y"] = np.array(["a", "b", "c"])[classes]
    model = fit(rows[:TRAIN_ROWS], spec, seed)
    test = rows[TRAIN_ROWS:]
    return Outcome(compute_mse(model.predict(test), np.eye(3)[classes[TRAIN_ROWS:]]), model, test)


def predict_tags(seed):
    rows, first, second = make_typed_rows()
    spec = sparkdl.DataSpec(list(rows), "y")
    has_tag = 3 * np.column_stack([first, second]) > np.random.default_rng((DATA_SEED, 1)).logistic(size=(len(rows), 2))
    rows["y"] = [["a"] * int(a) + ["b"] * int(b) for a, b in has_tag]
    model = fit(rows[:TRAIN_ROWS], spec, seed)
    test = rows[TRAIN_ROWS:]
    expected = has_tag[TRAIN_ROWS:, ["ab".index(tag) for tag in model.targets]]
    return Outcome(compute_mse(model.predict(test), expected), model, test)


def predict_quantiles(seed):
    rows, first, second = make_typed_rows()
    spec = sparkdl.DataSpec(list(rows), "y")
    rows["y"] = first + np.random.default_rng((DATA_SEED, 1)).normal(0, 0.3 * np.exp(second / 2))
    levels = np.array([0.1, 0.5, 0.9])
    model = fit(rows[:TRAIN_ROWS], spec, seed, loss=nn.Quantile(levels.tolist()))
    test = rows[TRAIN_ROWS:]
    excess = test[["y"]].to_numpy() - model.predict(test)
    return Outcome(float(np.maximum(levels * excess, (levels - 1) * excess).mean()), model, test)


def classify_text(seed):
    rng = np.random.default_rng(DATA_SEED)
    topics = rng.integers(0, 3, TRAIN_ROWS + TEST_ROWS)
    words = np.array(["".join(letters) for letters in np.random.default_rng(0).choice(list("abcdefgh"), (90, 5))])
    is_on_topic = rng.random((len(topics), 8)) < 0.4
    chosen = np.where(is_on_topic, topics[:, None], rng.integers(0, 3, is_on_topic.shape))
    texts = [" ".join(row) for row in words[30 * chosen + rng.integers(0, 30, chosen.shape)]]
    rows = pd.DataFrame({"text": texts, "y": topics})
    model = fit(rows[:TRAIN_ROWS], sparkdl.DataSpec(["text"], "y"), seed)
    test = rows[TRAIN_ROWS:]
    return Outcome(compute_mse(model.predict(test), np.eye(3)[topics[TRAIN_ROWS:]]), model, test)


def match_pairs(seed):
    """A query and its answer share two of three letters. The error is the share of wrong answers that rank higher."""
    rng = np.random.default_rng(DATA_SEED)
    letters = rng.choice(list("abcdefghijkl"), (TRAIN_ROWS + TEST_ROWS, 4))
    texts = {"query": letters[:, :3], "answer": letters[:, :0:-1]}
    rows = pd.DataFrame({name: [" ".join(row) for row in own] for name, own in texts.items()})
    text = {"kind": "text", "encoder": str(ENCODER), "tune": "full"}
    model = fit(rows[:TRAIN_ROWS], sparkdl.DataSpec(list(rows), task="text_pairs", columns={"query": text}), seed)
    test = rows[TRAIN_ROWS:]
    wrong = model.predict(test.assign(answer=np.roll(test["answer"], 1)))
    return Outcome(float(np.mean(wrong.reshape(-1, 1) >= model.predict(test).reshape(1, -1))), model, test)


def tag_words(seed):
    """A letter is an entity if it is among the first three. A tenth of the training tags are random."""
    rng = np.random.default_rng(DATA_SEED)
    letters = rng.integers(0, 8, (600, 6))
    classes = np.where(letters < 3, 1 + letters % 2, 0)
    noisy = np.where(rng.random(classes.shape) < 0.1, rng.integers(0, 3, classes.shape), classes)
    tags = np.array(["O", "B-A", "B-B"])
    rows = pd.DataFrame({"words": np.array(list("abcdefgh"))[letters].tolist(), "y": tags[noisy].tolist()})
    model = fit(rows[:400], {"label": "y"}, seed, {"name": "lstm_classifier", "units": 16})
    expected = tags[classes[400:], None] == np.array(model.classes)
    return Outcome(compute_mse(model.predict(rows[400:]), expected), model, rows[400:])


def answer_prompts(seed):
    """A tiny language model learns to start with the prompt's letter, before random ones. The error is its loss."""
    rng = np.random.default_rng(DATA_SEED)
    prompts = [f"{letter} {number}?" for letter, number in zip(rng.choice(list("abcd"), 500), range(500), strict=True)]
    rows = pd.DataFrame({"prompt": rng.permutation(prompts)})
    rows["y"] = rows["prompt"].str[0] + ["".join(letters) for letters in rng.choice(list("abcd"), (500, 3))]
    model = fit(rows[:400], {"label": "y"}, seed, str(Path(__file__).parents[1] / "golden/pretrained/llama"))
    return Outcome(model.evaluate(rows[400:], 1)["loss"], model, rows[400:])


def make_related_rows():
    """Return four columns that follow from two hidden values."""
    rng = np.random.default_rng(DATA_SEED)
    a, b = rng.normal(size=(2, TRAIN_ROWS + TEST_ROWS))
    values = np.column_stack([a, b, a + b, a - b]) + rng.normal(0, NOISE, (len(a), 4))
    return pd.DataFrame(values, columns=list("abcd"))


def find_anomalies(seed):
    """An anomaly has one value of another row. The error is 1 - AUC."""
    rows = make_related_rows()
    model = fit(rows[:TRAIN_ROWS], sparkdl.DataSpec(list(rows)), seed, "anomaly")
    test = rows[TRAIN_ROWS:]
    anomalies = model.predict(test.assign(c=np.roll(test["c"], 1)))
    return Outcome(float(np.mean(anomalies[:, None] <= model.predict(test))), model, test)


def make_wide_rows():
    """Return so many independent columns that an MLP cannot simply copy them, which would leave an erratic error."""
    return pd.DataFrame(np.random.default_rng(DATA_SEED).normal(size=(TRAIN_ROWS + TEST_ROWS, 100))).add_prefix("x")


def restore_rows(make_rows, net, seed):
    rows = make_rows()
    model = fit(rows[:TRAIN_ROWS], sparkdl.DataSpec(list(rows), task="autoencoder"), seed, net)
    test = rows[TRAIN_ROWS:]
    return Outcome(compute_mse(model.predict(test), test), model, test)


def forecast(seed):
    rng = np.random.default_rng(DATA_SEED)
    store, day = np.divmod(np.arange(STORES * 91), 91)
    sales = 10 + store % 12 + 2 * EFFECTS[store % 4, day % 7] + rng.normal(0, 0.5, len(day))
    rows = pd.DataFrame({"store": store, "day": pd.Timestamp("2024-01-01") + pd.to_timedelta(day, "D"), "y": sales})
    history = rows[day < 84]
    model = fit(history, sparkdl.TimeSeries("store", "day", "y", horizon=7), seed, "forecaster")
    table = model.forecast(history).sort_values(["store", "day"])
    return Outcome(compute_mse(table["prediction"], sales[day >= 84]), model, history, table)


def recommend(seed):
    """Users move through a ring of items in small steps. The error is the share of next items outside the top 3."""
    rng = np.random.default_rng(DATA_SEED)
    items = (rng.integers(0, CODES, (USERS, 1)) + rng.geometric(0.5, (USERS, 7)).cumsum(axis=1)) % CODES
    user, time = np.divmod(np.arange(USERS * 6), 6)
    events = pd.DataFrame({"user": user, "item": items[:, :-1].ravel(), "time": time})
    model = fit(events, sparkdl.Interactions("user", "item", time="time"), seed, "recommender")
    table = model.recommend(events, k=3).sort_values("user")
    best = np.array([[entry["item"] for entry in entries] for entries in table["recommendations"]])
    return Outcome(float(np.mean((best != items[:, -1:]).all(axis=1))), model, events, table)


def learn_several_labels(seed):
    """The error adds the mean squared error of a number and the error rate of a flag."""
    rows, first, second = make_typed_rows()
    spec = sparkdl.DataSpec(list(rows), ["value", "flag"], task="multitask")
    model = fit(rows.assign(value=first, flag=second > 0)[:-TEST_ROWS], spec, seed)
    test = rows[-TEST_ROWS:]
    value, flag = model.predict(test).T
    wrong = np.mean((flag > 0.5) != (second[-TEST_ROWS:] > 0))
    return Outcome(compute_mse(value, first[-TEST_ROWS:]) + float(wrong), model, test)


def learn_events(seed):
    """The signal is the amount of the latest event."""
    rng = np.random.default_rng(DATA_SEED)
    amounts = [rng.normal(size=length) for length in rng.integers(1, 8, TRAIN_ROWS + TEST_ROWS)]
    histories = [[{"amount": amount} for amount in each.tolist()] for each in amounts]
    return regress({"history": histories}, np.array([each[-1] for each in amounts]), seed)


# The programs that need 0.3.0. Those for tasks have the task's name.
NEWER_PROGRAMS = {
    "text_pairs": match_pairs,
    "anomaly": find_anomalies,
    "autoencoder": partial(restore_rows, make_related_rows, "autoencoder"),
    "reconstruction": partial(restore_rows, make_wide_rows, "mlp"),
    "forecasting": forecast,
    "recommendation": recommend,
}
# Programs that no release can run, as name: (program, limit on its error). A release moves them to PROGRAMS.
UNRELEASED_PROGRAMS = {}
FIRST_VERSIONS = {
    **dict.fromkeys(NEWER_PROGRAMS, (0, 3)),
    **dict.fromkeys(("segmentation", "short_cnn"), (0, 6)),
    **dict.fromkeys(("tagging", "generation"), (0, 7)),
    **dict.fromkeys(("multitask", "events"), (0, 10)),
}
PROGRAMS = {
    "classification": classify,
    "regression": regress_typed_columns,
    "multilabel": predict_tags,
    "quantile": predict_quantiles,
    **NEWER_PROGRAMS,
    "segmentation": segment,
    "tagging": tag_words,
    "generation": answer_prompts,
    "multitask": learn_several_labels,
    "events": learn_events,
    "text": classify_text,
    "ids_as_numbers": partial(learn_codes, {"shop_id": lambda i: 7 * i, "user_id": lambda i: 12000.0 + i}),
    "ids_as_float_strings": partial(learn_codes, {"customer": lambda i: f"{17850 + i}.0"}),
    "ids_as_digit_strings": partial(learn_codes, {"store": lambda i: str(5 * i)}),
    "ids_in_an_mlp": partial(learn_codes, {"customer": lambda i: f"{17850 + i}.0"}, net="mlp"),
    "versions_in_an_mlp": partial(learn_codes, {"version": lambda i: f"{i // 30}.{i % 30}"}, net="mlp"),
    "zeros_money_and_percent": partial(
        learn_codes, {"zip": "{:05}".format, "fee": "${}.99".format, "vat": "{}%".format}
    ),
    "numbers_as_text": partial(learn_quantities, {"size": "{:.4f}".format, "price": lambda x: f"{9000 * x:,.2f}"}),
    "ordered_ids": partial(learn_quantities, {"order_id": lambda x: float(round(1e6 * x))}),
    "dates_as_text": partial(learn_days, is_test_later=False),
    "later_dates_as_text": partial(learn_days, is_test_later=True),
    "large_table": regress_large_table,
    "model_averaging": partial(regress_with_local_steps, "model_averaging"),
    "gossip": partial(regress_with_local_steps, "gossip"),
    "cnn": classify_images,
    "short_cnn": partial(classify_images, training={"epochs": 1}),  # a whole fit converges at almost any rate
}


def describe_outputs(outcome, spark):
    """Return the shapes of one row's prediction and embedding, and the names and types of the output columns."""
    if outcome.table is not None:
        return {"columns": list(outcome.table)}
    model = outcome.model
    rows = outcome.rows[list(model.data.spec.features)][:2]
    added = model.transform(spark.createDataFrame(rows)).dtypes[rows.shape[1] :]
    outputs = {"predict": list(model.predict(rows).shape[1:])}
    if VERSION != (0, 10) or model.data.spec.task_name != "multitask":  # whose `embed` fails in that release
        try:
            outputs["embed"] = list(model.embed(rows).shape[1:])
        except ConfigError:  # a language model has none
            outputs["embed"] = None
    return outputs | {"columns": [f"{name} {dtype}" for name, dtype in added]}


def record(folder):
    """Add the running release's results for the programs that it supports and that quality.json lacks."""
    from pyspark.sql import SparkSession

    path = folder / "quality.json"
    results = json.loads(path.read_text())["programs"] if path.exists() else {}
    for name in PROGRAMS:
        if name in results or FIRST_VERSIONS.get(name, VERSION) > VERSION:
            continue
        spark = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false").getOrCreate()
        outcomes = [PROGRAMS[name](seed) for seed in MORE_SEEDS.get(name, SEEDS)]
        errors = [float(f"{outcome.error:.4g}") for outcome in outcomes]
        results[name] = {"errors": errors, "outputs": describe_outputs(outcomes[0], spark)}
        lines = ",\n".join(f"  {json.dumps(key)}: {json.dumps(results[key])}" for key in PROGRAMS if key in results)
        path.write_text(f'{{"version": "{sparkdl.__version__}", "programs": {{\n{lines}\n}}}}\n')
