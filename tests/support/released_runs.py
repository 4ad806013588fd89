"""A fit and a search of each task, which a release leaves unfinished and today's code continues.

The functions run in a scratch working directory, and use relative paths, because the stored files hold them.
"""

from __future__ import annotations

import inspect
import shutil
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import pyarrow as pa

import sparkdl
from sparkdl import tuning
from sparkdl.tasks import registry
from tests.support import releases
from tests.support.commands import require_success
from tests.support.pictures import draw_squares

TRAINING = {"epochs": 3, "batch_size": 16, "dtype": "float64", "dashboard": False}
RATES = [0.01, 1e-6]  # the recorded trial is the one that learns
KEPT_NETWORKS = 4
TABULAR = {"name": "tabular", "hidden": 4, "members": 2, "dim": 2}
ENCODER = {"kind": "text", "encoder": "bert", "tune": "lora"}
# A denoiser seeds its noise with the bits of each encoded row. Those of numbers and times depend on the processor.
CATEGORIES = ("color", "label")
NO_CLUTTER = shutil.ignore_patterns(".*", "*.html")


class Case(NamedTuple):
    net: Any
    spec: Any
    options: Any = ()
    blocks: int = 1  # of 48 rows


def describe_table(task, label=None, features=("a", "color", "time"), **more):
    return sparkdl.DataSpec(features, label, task=task, valid_fraction=0.25, **more)


TASKS = {
    "classification": Case(TABULAR, describe_table("classification", "label")),
    "regression": Case(TABULAR, describe_table("regression", "value")),
    "multilabel": Case(TABULAR, describe_table("multilabel", "tags")),
    "quantile": Case(TABULAR, describe_table("quantile", "value")),
    "anomaly": Case({"name": "anomaly", "hidden": 4}, describe_table("anomaly", features=CATEGORIES)),
    "autoencoder": Case(
        {"name": "autoencoder", "hidden": 4, "dim": 2}, describe_table("autoencoder", features=CATEGORIES)
    ),
    "reconstruction": Case({"name": "mlp", "hidden": [4]}, describe_table("autoencoder", features=("a", "b"))),
    "text_pairs": Case("tabular", describe_table("text_pairs", features=("note", "color"), columns={"note": ENCODER})),
    "forecasting": Case("forecaster", sparkdl.TimeSeries("key", "day", "value", horizon=2)),
    "recommendation": Case(
        "recommender", sparkdl.Interactions("key", "item", time="day", width=4, window=4, negatives=8)
    ),
}
if releases.VERSION >= (0, 6):
    TASKS["segmentation"] = Case(
        {"name": "unet", "filters": [2, 2]}, describe_table("segmentation", "mask", features=("pixels",))
    )
if releases.VERSION >= (0, 7):
    TASKS["tagging"] = Case({"name": "bert", "tune": "lora"}, describe_table("tagging", "y", features=("words",)))
    TASKS["generation"] = Case(
        {"name": "llama", "lora_rank": 1}, describe_table("generation", "y", features=("prompt",))
    )
if releases.VERSION >= (0, 10):
    TASKS["multitask"] = Case(TABULAR, describe_table("multitask", ["label", "value"]))
REGRESSION = TASKS["regression"]
FITS = TASKS | {
    "bagged": REGRESSION._replace(net=TABULAR | {"bags": 2}, blocks=12),  # enough rows for the defaults of bagging
    "model_averaging": REGRESSION._replace(options={"strategy": "model_averaging", "workers": 2}, blocks=2),
    "gossip": REGRESSION._replace(options={"strategy": "gossip", "workers": 2}, blocks=2),
}
if releases.VERSION >= (0, 5):
    FITS["best"] = REGRESSION._replace(options={"effort": "best"})
if releases.VERSION >= (0, 6):
    FITS["deep_recipe"] = Case({"name": "mlp", "hidden": [4, 4]}, sparkdl.DataSpec(("a", "value"), "label"))
COMMAND = "train_command"


def copy_encoder():
    shutil.copytree(releases.GOLDEN.parent / "pretrained" / "bert", ENCODER["encoder"])
    shutil.copytree(releases.GOLDEN.parent / "pretrained" / "llama", "llama")


def make_masks(seed):
    pixels, masks = draw_squares(48, seed, size=(4, 4))
    return pa.table({"pixels": pixels.tolist(), "mask": masks.tolist()})


def make_tagged_words(seed):
    words = np.random.default_rng(seed).choice(["my", "the", "card", "fee"], (48, 3))
    return pa.table({"words": words.tolist(), "y": np.where(words == "card", "B-THING", "O").tolist()})


def make_answers(seed):
    words = np.random.default_rng(seed).choice(["my", "the", "card", "fee"], (2, 48))
    return pa.table({"prompt": list(map(" ".join, words.T)), "y": words[0]})


def make_rows(case):
    if case is TASKS.get("generation"):
        return make_answers(0)
    if case is TASKS.get("tagging"):
        return make_tagged_words(0)
    if case is TASKS.get("segmentation"):
        return make_masks(0)
    if isinstance(case.spec, sparkdl.DataSpec):
        return pa.concat_tables(releases.make_mixed_rows(48 * block) for block in range(case.blocks))
    return releases.make_histories()


def make_command_rows(start=0):
    """Return rows with columns whose inferred kinds have changed between releases."""
    rows = releases.make_mixed_rows(start).to_pandas()
    minutes = np.rint(100 + 60 * rows["b"]).astype(int)
    columns = {"wait": minutes * np.timedelta64(1, "m"), "length": minutes.map("{} min".format)}
    return rows[["a", "color", "time", "label"]].assign(**columns)


def train_with_command(folder):
    make_command_rows().to_parquet("rows.parquet")
    checkpoint = {"folder": folder, "every_steps": 1, "keep_last": 100}
    sections = {"model": TABULAR, "training": TRAINING | {"workers": 1}, "checkpoint": checkpoint}
    settings = [f"--set={name}.{key}={value}".lower() for name, own in sections.items() for key, value in own.items()]
    require_success("train", "--data", "rows.parquet", "--label", "label", "--output", "model", *settings)
    return sparkdl.load("model")


def narrow_forecaster():
    """Return a patch of the forecaster's width, which no setting changes. Its records would take 3.5 MB per release."""
    return mock.patch.object(inspect.getmodule(registry.TASKS["forecasting"]), "WIDTH", 4)


@narrow_forecaster()
def train(name, folder):
    """Train to the end, from the newest checkpoint in `folder` if there is one, and keep every checkpoint."""
    if name == COMMAND:
        return train_with_command(folder)
    case = FITS[name]
    plan = sparkdl.CheckpointPlan(str(folder), every_steps=1, keep_last=100)
    options = {"workers": 1, "backend": "threads", **dict(case.options)}
    return sparkdl.fit(make_rows(case), case.net, case.spec, training=TRAINING, checkpoints=plan, **options)


@narrow_forecaster()
def search(name, folder, on_trial):
    case = TASKS[name]
    options = {"sampler": "grid", "slots": 1, "training": TRAINING, "folder": str(folder), "on_trial": on_trial}
    return tuning.search(make_rows(case), case.net, case.spec, {"optimizer.lr": RATES}, **options)


def score(name, model):
    if name == COMMAND:
        return model.predict(make_command_rows(100)[:6]).tolist()
    if name == "segmentation":
        return model.predict(make_masks(1)[:1]).ravel().tolist()
    if name == "tagging":
        return model.predict(make_tagged_words(1)[:2]).ravel().tolist()
    if name == "generation":
        return [model.evaluate(make_answers(1), 1)["loss"]]
    kinds = {"forecasting": "forecaster", "recommendation": "recommender"}
    return releases.score_later_model(kinds.get(name, name), model)


def record_checkpoint(target, name):
    """Store what a killed fit would have left, and return the predictions of the uninterrupted fit."""
    folder = Path("checkpoints", name)
    model = train(name, folder)
    steps = sorted(folder.glob("step-*"))
    if name == "best":  # it is killed while it trains the further networks
        kept = steps[-1]
        for path in sorted(folder.glob("networks/*"))[KEPT_NETWORKS:]:
            path.unlink()
    else:
        kept = steps[(len(steps) - 1) // 2]
        assert kept != steps[0], name
    for path in {*steps} - {kept}:
        shutil.rmtree(path)
    shutil.copytree(folder, target / folder, ignore=NO_CLUTTER)
    return score(name, model)


def record_journal(target, name):
    """Store the journal after the first trial, and return the results of the uninterrupted search."""

    def copy_journal(trial):
        if not scores:
            shutil.copytree(folder, target / folder, ignore=NO_CLUTTER)
        scores.append(trial.score)

    folder = Path("journals", name)
    scores = []
    model = search(name, folder, copy_journal).model
    return {"scores": scores, "predictions": score(name, model)}


def record(folder):
    copy_encoder()
    releases.add_records(folder / "checkpoints.json", [*FITS, COMMAND], partial(record_checkpoint, folder))
    releases.add_records(folder / "journals.json", TASKS, partial(record_journal, folder))
