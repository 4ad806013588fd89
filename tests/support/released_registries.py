"""A registry of each kind of model, which a release starts and today's code updates with one more partition.

The functions run in a scratch working directory, and use relative paths, because the stored files hold them.
"""

from __future__ import annotations

import io
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image

import sparkdl
from sparkdl import config, lake
from tests.support import releases
from tests.support.released_runs import NO_CLUTTER, TABULAR, narrow_forecaster

DAYS = 5  # the release has seen all but the last
ROWS = 48  # per day
WORDS = ["my", "the", "card", "fee"]
PRETRAINED = {"bert": "bert", "llama": "llama", "./resnet": "resnet"}  # by their names in the configurations


def describe(features, label, model, **data):
    return {"data": {"features": features, **({"label": label} if label else {}), **data}, "model": model}


def describe_column(name, **kind):
    return describe([name], "label", {"name": "tabular"}, columns={name: kind})


LORA = {"kind": "text", "encoder": "bert", "tune": "lora"}
LAYERS = [{"kind": "dense", "units": 4}, {"kind": "relu"}, {"kind": "dense", "units": 2}]
KINDS = {
    "classification": describe(["a", "color"], "label", TABULAR | {"bags": 1}),
    "regression": describe(["a", "color"], "value", TABULAR | {"bags": 1}, task="regression"),
    "multilabel": describe(["a", "color"], "tags", TABULAR | {"bags": 1}, task="multilabel"),
    "quantile": describe(["a", "color"], "value", TABULAR | {"bags": 1}, task="quantile"),
    "multitask": describe(["a", "color"], ["label", "value"], TABULAR | {"bags": 1}, task="multitask"),
    "layers": describe(["a", "b"], "label", {"layers": LAYERS}),
    "ngrams": describe_column("text", kind="text", hash=16, dim=2),
    "frozen_encoder": describe_column("text", kind="text", encoder="bert"),
    "lora": describe_column("text", **LORA),
    "image_column": describe_column("photo", kind="image", encoder="./resnet"),
    "named_encoder": describe(["text"], "label", {"name": "bert", "tune": "full"}),
    "named_image_model": describe(["photo"], "label", {"name": "./resnet"}),
    "tagging": describe(["words"], "entities", {"name": "bert"}, task="tagging"),
    "generation": describe(["text"], "answer", {"name": "llama", "lora_rank": 1, "max_new_tokens": 4}),
    "text_pairs": describe(["text", "answer"], None, {"name": "tabular"}, task="text_pairs", columns={"text": LORA}),
    "image_network": describe(["pixels"], "label", {"name": "cnn", "filters": [2], "hidden": 4}, shape=[4, 4, 1]),
    "sequence_network": describe(["pixels"], "label", {"name": "lstm_classifier", "units": 2}, shape=[8, 2]),
    "segmentation": describe(["grid"], "mask", {"name": "unet", "filters": [2, 2]}, task="segmentation"),
    "anomaly": describe(["a", "color"], None, {"name": "anomaly", "hidden": 4}),
    "autoencoder": describe(["a", "color"], None, {"name": "autoencoder", "hidden": 4, "dim": 2}),
    "reconstruction": describe(["a", "b"], None, {"name": "mlp", "hidden": [4]}, task="reconstruction"),
    "forecasting": {"timeseries": {"series": "key", "time": "t", "target": "value", "horizon": 2}},
    "recommendation": {
        "interactions": {"user": "key", "item": "item", "time": "t", "width": 4, "window": 4, "negatives": 8}
    },
}


def encode_png(pixels):
    buffer = io.BytesIO()
    Image.fromarray(pixels).save(buffer, "PNG")
    return buffer.getvalue()


def make_rows(day):
    """Return one day's rows, with the columns of all kinds."""
    rng = np.random.default_rng(day)
    index = np.arange(day * ROWS, (day + 1) * ROWS)
    words = rng.choice(WORDS, (ROWS, 3))
    grid = rng.integers(0, 4, (ROWS, 4, 4))
    columns = {
        "text": list(map(" ".join, words)),
        "answer": words[:, 0],
        "words": words.tolist(),
        "entities": np.where(words == "card", "B-THING", "O").tolist(),
        "photo": list(map(encode_png, (80 * grid).astype(np.uint8))),
        "pixels": (grid / 4).reshape(ROWS, -1).tolist(),
        "grid": (grid / 4).tolist(),
        "mask": (grid // 2).tolist(),
        "key": index % 8,
        "t": index // 8,
        "item": index * 7 % 45,
    }
    table = releases.make_mixed_rows(day * ROWS).select(["a", "b", "color", "label", "value", "tags"])
    return pa.table(table.to_pydict() | columns)


def write_lake():
    for day in range(DAYS):
        Path(f"lake/day={day}").mkdir(parents=True)
        pq.write_table(make_rows(day), f"lake/day={day}/rows.parquet", store_schema=False, write_statistics=False)


def copy_pretrained_models():
    for name, folder in PRETRAINED.items():
        shutil.copytree(releases.GOLDEN.parent / "pretrained" / folder, name)


def configure(kind, **sections):
    releases.reset_modification_times(Path("lake"))
    common = {
        "training": {"epochs": 1, "workers": 1, "dashboard": False},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "registry": {"path": "registries", "name": kind},
    }
    return config.from_dict(KINDS[kind] | common | sections)


@narrow_forecaster()
def retrain(kind, day, spark, **sections):
    return lake.retrain(configure(kind, **sections), str(day), spark=spark)


def score(kind):
    """Return the loss of the first version on the last day, or else some of its predictions."""
    model = sparkdl.load(lake.Registry.at("registries", kind).versions()[0].model_path)
    rows = make_rows(DAYS - 1)
    if kind == "forecasting":
        return model.forecast(rows).sort_by([("key", "ascending"), ("t", "ascending")])["prediction"].to_pylist()
    if kind == "recommendation":
        lists = model.recommend(rows, k=1).sort_by("key")["recommendations"].to_pylist()
        return [entries[0]["score"] for entries in lists]
    if kind == "generation":
        return [model.evaluate(rows, 1)["loss"]]
    compute = model.embed if kind == "autoencoder" else model.predict
    return compute(rows[:2]).ravel()[:8].tolist()


def record_registry(target, spark, kind):
    # After one epoch, a network may be worse than a constant, which the gate rejects without a margin.
    assert retrain(kind, DAYS - 2, spark, evaluation={"margin": 1e6}).decision == "promoted", kind
    shutil.copytree(Path("registries", kind), target / "registries" / kind, ignore=NO_CLUTTER)
    return score(kind)


def record(folder):
    from pyspark.sql import SparkSession

    settings = {"spark.ui.enabled": "false", "spark.sql.shuffle.partitions": "1"}
    spark = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
    target = folder / "retraining"
    if target.exists():
        shutil.copytree(target / "lake", "lake")
    else:
        write_lake()
        shutil.copytree("lake", target / "lake")
    copy_pretrained_models()
    releases.add_records(folder / "registries.json", KINDS, partial(record_registry, target, spark))
