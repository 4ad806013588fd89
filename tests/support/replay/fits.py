"""The fits of the replay, which use only the public API, so that an earlier commit can run them too.

A fit finds a change only in the code that its result depends on. The fits therefore leave the trivial settings: they
have several epochs, a smaller last batch, and for the strategies four workers and even periods.

    python -m tests.support.replay.fits OUTPUT [PATTERN ...]
"""

from __future__ import annotations

import hashlib
import json
import logging
import sys
import traceback
from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import sparkdl
from sparkdl import nn
from tests.support.replay import rows
from tests.support.spark_processes import ROOT

PRETRAINED = ROOT / "tests/golden/pretrained"
WHISPER = str(PRETRAINED / "whisper")
BERT = str(PRETRAINED / "bert")
MLP = {"name": "mlp", "hidden": [16, 16]}
TABULAR = {"name": "tabular", "hidden": 16, "members": 2}
CNN = {"name": "cnn", "filters": [4, 8]}
COLUMNS = ["x", "z", "gaps", "shop_id", "city"]


class Fit(NamedTuple):
    """One call of `sparkdl.fit`.

    Attributes:
        make_rows: Returns the data.
        options: The arguments after the data.
        programs: The quality programs that must pass if the result changes.
        first: Overrides the options in an earlier fit, whose model or checkpoint this fit continues.
    """

    make_rows: Callable[[], Any]
    options: Mapping[str, Any]
    programs: tuple[str, ...]
    first: Mapping[str, Any] | None = None


def describe(make_rows, net, features, label, *programs, spec=(), first=None, **options):
    """Describe a fit with a `DataSpec`. It has three epochs, unless the options set `epochs` to None."""
    # The release stores rare values. Without this count, nearly every fit would differ and hide other changes.
    spec = {"features": features, "label": label, "min_category_count": 1, **dict(spec)}
    return Fit(make_rows, {"net": net, "spec": spec, "epochs": 3} | options, programs, first)


table = partial(describe, rows.make_table)
mixed = partial(describe, rows.make_mixed_table)
images = partial(describe, rows.make_images)
sounds = partial(describe, rows.make_sounds)


def distribute(strategy, program, net=MLP, make_rows=rows.make_table, **options):
    return describe(make_rows, net, COLUMNS, "class", program, **{"strategy": strategy, "workers": 4} | options)


def average(options=None, **more):
    return distribute({"name": "model_averaging", **(options or {})}, "model_averaging", **more)


def gossip(options=None, **more):
    return distribute({"name": "gossip", **(options or {})}, "gossip", **more)


def synchronize(name, options=None, **more):
    return distribute({"name": name, **(options or {})}, "ids_in_an_mlp", **more)


def declare(column, kind, **options):
    return {"columns": {column: {"kind": kind, **options}}}


encode_text = partial(declare, "note", "text", encoder=BERT)
encode_images = partial(declare, "png", "image", encoder=str(PRETRAINED / "resnet"))
SPARSE = {"training": {"embedding_updates": "sparse"}}
PLAIN = {"optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9}}
SHIFTS = ["flip", {"name": "random_crop", "padding": 2}]
OWN_LAYERS = [nn.Dense(8), nn.BatchNorm(), nn.ReLU(), nn.Dropout(0.2), nn.Dense(3)]

# The asynchronous strategies differ between runs, unless they have one worker.
STRATEGIES = {
    "auto": synchronize("auto"),
    "tree": synchronize("tree_aggregate"),
    "tree_sparse": synchronize("tree_aggregate", {"depth": 2}, **SPARSE),
    "ring": synchronize("allreduce", {"algorithm": "ring"}),
    "allreduce_sparse": synchronize("allreduce", **SPARSE),
    "allreduce_sharded": synchronize("allreduce", {"shard_optimizer": True}, workers=3),
    "allreduce_int8": synchronize("allreduce", {"compressor": "int8"}),
    "allreduce_top_k": synchronize("allreduce", {"compressor": "top_k"}, **PLAIN),
    "allreduce_batch_norm": synchronize("allreduce", {"sync_batch_norm": True}, net=OWN_LAYERS),
    "allreduce_buckets": synchronize("allreduce", {"bucket_mb": 0.001}),
    "allreduce_shard_tables": synchronize("allreduce", {"shard_tables": True}, **SPARSE),
    "virtual_workers": synchronize("allreduce", workers=3, training={"virtual_workers": 4}),
    "averaging": average(epochs=None, make_rows=partial(rows.make_table, 263), workers=2),
    "averaging_period": average({"period": 4}),
    "averaging_exact": average({"period": 2}, **PLAIN),
    "averaging_diloco": average({"period": 4, "outer": "diloco"}),
    "averaging_driver": average({"period": 4, "through": "driver"}),
    "averaging_sparse": average({"period": 2}, **SPARSE),
    "averaging_copies": average({"period": 2}, make_rows=rows.make_copies),
    "averaging_batch_norm": average({"period": 2, "optimizer_state": "reset"}, net=OWN_LAYERS),
    "averaging_elastic": average({"period": 2, "elastic": {"alpha": 0.2}}, net=OWN_LAYERS),
    "averaging_compressed": average({"period": 2, "compressor": "top_k", "statistics": "keep"}, net=OWN_LAYERS),
    "averaging_warm_up": average({"period": 3, "start_step": 4}, training={"ema_decay": 0.9}),
    "averaging_table": average(net=TABULAR),
    "gossip": gossip(epochs=None, make_rows=partial(rows.make_table, 131)),
    "gossip_period": gossip({"period": 2}),
    "gossip_exact": gossip({"period": 2, "topology": "ring", "order": "combine_then_adapt"}, **PLAIN),
    "gossip_push_sum": gossip({"period": 2, "topology": "random_out", "push_sum": True}),
    "gossip_compressed": gossip({"topology": "ring", "compressor": "top_k", "rate": 0.4}),
    "gossip_sparse": gossip({"period": 2}, **SPARSE),
    "gossip_table": gossip(net=TABULAR),
    "servers": synchronize("parameter_server", {"consistency": "bsp"}),
    "servers_async": synchronize("parameter_server", {"consistency": "async"}, workers=1),
    "hogwild": synchronize("hogwild", workers=1),
    "model_parallel": synchronize("model_parallel", {"pipeline": 2, "tensor": 2}),
    "distbelief": synchronize("distbelief", {"consistency": "bsp"}),
    "multi_site": synchronize("multi_site"),
    "lbfgs": synchronize("lbfgs"),
}
TASKS = {
    "classification": table("tabular", COLUMNS, "class", "classification"),
    "binary": table(TABULAR, COLUMNS, "flag", "classification", epochs=None),
    "few_rows": describe(partial(rows.make_table, 61), TABULAR, COLUMNS, "flag", "classification", epochs=None),
    "regression": table(TABULAR, COLUMNS, "value", "regression", loss="mse", epochs=None),
    "targets": table(TABULAR, COLUMNS, ["value", "count"], "regression", loss="mse"),
    "poisson": table(TABULAR, COLUMNS, "count", "regression", loss="poisson"),
    "quantile": table(TABULAR, COLUMNS, "value", "quantile", spec={"task": "quantile"}),
    "multilabel": mixed(TABULAR, COLUMNS, "tags", "multilabel"),
    "multitask": table(TABULAR, COLUMNS, ["class", "value"], "multitask", spec={"task": "multitask"}),
    "anomaly": table({"name": "anomaly", "hidden": 16, "contamination": 0.1}, COLUMNS, None, "anomaly"),
    "autoencoder": table({"name": "autoencoder", "hidden": 16}, COLUMNS, None, "autoencoder"),
    "reconstruction": table(MLP, ["x", "z"], None, "reconstruction", spec={"task": "autoencoder"}),
    "segmentation": images({"name": "unet", "filters": [4, 8]}, ["pixels"], "mask", "segmentation"),
    "tagging": mixed(BERT, ["words"], "word_tags", "tagging"),
    "tagged_pieces": mixed(BERT, ["long_words"], "word_tags", "tagging"),
    "generation": mixed({"name": str(PRETRAINED / "llama"), "max_new_tokens": 4}, ["note"], "reply", "generation"),
    "tagged_steps": mixed({"name": "lstm_classifier", "units": 8}, ["series"], "step_classes", "tagging"),
    "text_pairs": mixed(
        "tabular", ["note", "reply"], None, "text_pairs", spec={"task": "text_pairs", **encode_text(tune="full")}
    ),
    "forecasting": Fit(
        rows.make_histories,
        {"net": "forecaster", "spec": sparkdl.TimeSeries("key", "day", "sales", horizon=4), "epochs": 2},
        ("forecasting",),
    ),
    "recommendation": Fit(
        rows.make_histories,
        {"net": "recommender", "spec": sparkdl.Interactions("key", "item", time="day", width=8), "epochs": 2},
        ("recommendation",),
    ),
}
IDS = ("ids_as_numbers", "ids_as_float_strings", "ids_as_digit_strings", "ordered_ids")
INPUTS = {
    "ids": table(TABULAR, ["shop_id", "count"], "class", *IDS),
    "quantities": mixed(TABULAR, ["price", "length"], "class", "numbers_as_text", "zeros_money_and_percent"),
    "time": table(TABULAR, ["x", "time"], "class", "regression"),
    "dates": mixed(TABULAR, ["x", "date"], "class", "dates_as_text", "later_dates_as_text"),
    "categories": mixed(
        TABULAR, ["x", "tags"], "class", "classification", spec=declare("tags", "categories", length=2)
    ),
    "sequence": mixed("list_gru", ["tokens"], "flag", "text", spec=declare("tokens", "sequence", length=6)),
    "words": mixed(
        {"name": "lstm_classifier", "units": 8}, ["note"], "flag", "text", spec=declare("note", "words", length=9)
    ),
    "text": mixed("tabular", ["note"], "flag", "text", spec=declare("note", "text", hash=256)),
    "text_in_a_table": mixed(TABULAR, ["x", "note"], "flag", "text"),
    "frozen_text": mixed("tabular", ["note"], "flag", "text", spec=encode_text()),
    "lora": mixed("tabular", ["note"], "flag", "text_pairs", spec=encode_text(tune="lora")),
    "named_model": mixed(BERT, ["note"], "flag", "text_pairs"),
    "named_model_pairs": mixed({"name": BERT, "tune": "lora"}, ["note", "reply"], "flag", "text_pairs"),
    "chat_parts": mixed(
        {"name": str(PRETRAINED / "llama"), "max_new_tokens": 4}, ["note", "length"], "reply", "generation", epochs=1
    ),
    "sparse_vector": describe(
        rows.make_sparse_vectors,
        "tabular",
        ["vector"],
        "class",
        "text",
        spec=declare("vector", "sparse_vector", size=5000),
    ),
    "events": describe(
        rows.make_events,
        TABULAR,
        ["time", "city", "visits"],
        "flag",
        "events",
        spec=declare("visits", "events", time="time", length=4),
    ),
    "vector": mixed(MLP, ["vector"], "class", "reconstruction"),
    "tokens": mixed({"name": "lstm_classifier", "vocabulary": 10, "units": 8}, ["tokens"], "flag", "text"),
    "series": mixed({"name": "transformer_classifier", "blocks": 1, "dim": 8}, ["series"], "flag", "cnn"),
    "pixels": images(CNN, ["pixels"], "class", "cnn", "short_cnn", epochs=5),
    "png": images(CNN, ["png"], "class", "cnn", training={"augment": [*SHIFTS, "color_jitter", "cutout"]}),
    "jpeg": images(CNN, ["jpeg"], "class", "cnn", training={"augment": ["random_resized_crop"]}),
    "png_masks": images(
        {"name": "unet", "filters": [4, 8]}, ["png"], "png_mask", "segmentation", training={"augment": SHIFTS}
    ),
    "audio": sounds("tabular", ["clip"], "class", "cnn", spec=declare("clip", "audio", encoder=WHISPER)),
    "speech": sounds(WHISPER, ["clip"], "words", "generation", task="generation", epochs=2),
    "frozen_images": images("tabular", ["png"], "class", "cnn", spec=encode_images()),
    "tuned_images": images("tabular", ["png"], "class", "cnn", spec=encode_images(tune="full"), epochs=2),
    "tensors": mixed(
        TABULAR,
        ["x", "vector"],
        "class",
        "classification",
        spec=declare("vector", "tensor", shape=[8]),
    ),
    "weights": table(MLP, COLUMNS, "class", "ids_in_an_mlp", spec={"weight": "weight"}),
}
SHORT_CALLS = {
    "table": Fit(rows.make_table, {"label": "value", "exclude": ["class", "flag"], "epochs": 2}, ("regression",)),
    "csv": Fit(rows.write_csv, {"net": TABULAR, "label": "class", "epochs": 2}, ("classification",)),
    "arrays": Fit(rows.make_arrays, {"epochs": 2}, ("classification",)),
    "text": Fit(rows.make_mixed_table, {"label": "flag", "features": ["note"], "epochs": 2}, ("text",)),
    "image_folders": Fit(rows.write_image_folders, {"net": CNN, "label": "label", "epochs": 2}, ("cnn",)),
    "split_folders": Fit(rows.write_split_folders, {"net": CNN, "epochs": 2}, ("cnn",)),
}
MLPS = ("ids_in_an_mlp", "versions_in_an_mlp")
DEFAULTS = {
    "mlp": table("mlp", COLUMNS, "class", *MLPS, epochs=None),
    "mlp_regression": mixed(MLP, ["vector"], "value", *MLPS, loss="mse", epochs=None),
    "mlp_validated": describe(partial(rows.make_table, 1499), MLP, COLUMNS, "class", *MLPS, epochs=None),
    "mlp_overfitted": mixed("mlp", ["vector"], "count", *MLPS, spec={"valid_fraction": 0.5}, loss="mse", epochs=30),
    "mlp_fine_tuned": table(MLP, COLUMNS, "class", *MLPS, training={"recipe": True}, first={"epochs": 1}),
    "mlp_large": describe(partial(rows.make_table, 130_003), MLP, ["x", "z"], "class", "large_table", epochs=1),
    "bags": describe(partial(rows.make_table, 601), TABULAR, COLUMNS, "class", "classification", epochs=None),
    "table_large": describe(partial(rows.make_table, 130_003), TABULAR, COLUMNS, "flag", "large_table", epochs=1),
    "target_statistics": table(TABULAR, COLUMNS, "value", "large_table", spec={"target_statistics": True}, loss="mse"),
    "best": table(TABULAR, COLUMNS, "class", "classification", effort="best", epochs=2),
    "valid_time": table(TABULAR, ["x", "time"], "class", "later_dates_as_text", spec={"valid_time": "time"}),
    "valid_column": table(MLP, COLUMNS, "class", *MLPS, spec={"valid_column": "fold"}),
    "valid_key": table(TABULAR, COLUMNS, "class", "classification", spec={"key": ["city"], "valid_fraction": 0.3}),
    "few_updates": describe(
        partial(rows.make_mixed_table, 4843), BERT, ["words"], "word_tags", "tagging", epochs=None, workers=4
    ),
    "resnet": images("resnet20", ["pixels"], "class", "cnn", epochs=2),
}
OPTIONS = {
    **{
        name: table(OWN_LAYERS, ["x", "z"], "class", *MLPS, optimizer=name)
        for name in ("sgd", "adagrad", "rmsprop", "adamw", "nadam", "lars", "lamb")
    },
    "schedule": table(MLP, COLUMNS, "class", *MLPS, schedule={"name": "cosine", "warmup_epochs": 1}),
    "accumulate": table(MLP, COLUMNS, "class", *MLPS, training={"accumulate": 2, "clip_norm": 0.5}),
    "mixup": table(MLP, ["x", "z"], "class", *MLPS, training={"mixup": 0.4, "ema_decay": 0.9}),
    "float64": table(MLP, COLUMNS, "class", *MLPS, training={"dtype": "float64", "microbatch_size": 8}),
    "bfloat16": table(MLP, COLUMNS, "class", *MLPS, training={"precision": "bfloat16"}),
    "fine_tuning": table(TABULAR, COLUMNS, "class", "classification", first={"epochs": 2}),
    "resuming": table(MLP, COLUMNS, "class", *MLPS, checkpoints="checkpoints", first={"epochs": 2}),
}
GROUPS = {
    "strategy": STRATEGIES,
    "task": TASKS,
    "input": INPUTS,
    "short": SHORT_CALLS,
    "defaults": DEFAULTS,
    "option": OPTIONS,
}
FITS = {f"{group}/{name}": fit for group, fits in GROUPS.items() for name, fit in fits.items()}


def select_fits(patterns):
    """Return the names of the fits that match any of the shell patterns."""
    return [name for name in FITS if any(fnmatchcase(name, pattern) for pattern in patterns)]


def train(fit, data):
    options = {"workers": 1, "callbacks": sparkdl.Progress(quiet=True), **fit.options}
    options["training"] = {"dashboard": False, **options.get("training", {})}
    if fit.first is not None:
        first = sparkdl.fit(data, **options | fit.first)
        if "checkpoints" not in options:
            options["weights"] = first
    return sparkdl.fit(data, **options)


def predict(model, data, spec):
    if isinstance(spec, sparkdl.TimeSeries):
        return model.forecast(data).to_json(double_precision=15).encode()
    if isinstance(spec, sparkdl.Interactions):
        return model.recommend(data, k=3).to_json(double_precision=15).encode()
    rows = data[0] if isinstance(data, tuple) else data
    return repr(model.predict(rows if isinstance(rows, str) else rows[:50]).tolist()).encode()


def hash_result(fit):
    """Run a fit, and return the digests of its weights, its predictions and its validation losses."""
    data = fit.make_rows()
    model = train(fit, data)
    parts = {"weights": model.params.tobytes(), "predictions": predict(model, data, fit.options.get("spec"))}
    # The validation rows change the weights only if they select another epoch.
    parts["validation losses"] = repr([epoch.get("val_loss") for epoch in model.history]).encode()
    return {name: hashlib.sha256(content).hexdigest()[:16] for name, content in parts.items()}


def main(output, *patterns):
    """Write each fit's digests, or its error, to a JSON file. The working directory receives scratch files."""
    assert Path(sparkdl.__file__).is_relative_to(ROOT), f"{ROOT} must supply sparkdl; got {sparkdl.__file__}."
    logging.disable(logging.WARNING)
    results = {}
    for name in select_fits(patterns or ["*"]):
        try:
            results[name] = hash_result(FITS[name])
        except Exception:
            results[name] = {"error": traceback.format_exc()}
    Path(output).write_text(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
