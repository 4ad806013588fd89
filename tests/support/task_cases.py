"""A small fit with default settings for every registered task, and one way to apply any model."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa

import sparkdl
from sparkdl import nn
from sparkdl.tasks import Task, ValueDecoder, register_task
from sparkdl.train.metrics import MeanAbsoluteError
from tests.support import alerting_task, rating_task  # noqa: F401 - they register their tasks
from tests.support.pictures import draw_squares
from tests.support.pretrained import GOLDEN

DAYS = 4  # values of the partition column "day"
FEATURES = ["x", "z", "side"]
TOPICS = (("my", "card"), ("the", "fee"), ("good", "how"), ("bad", "wrong"))
TAGS = {"card": "B-THING", "fee": "I-THING", "good": "B-MOOD"}


@register_task
class OwnNetwork(Task):
    """A regression that replaces the default network."""

    name = "own_network"
    default_loss = nn.MSE()
    primary_metric = MeanAbsoluteError()

    def create_decoder(self, loss, data, shape):
        return ValueDecoder(shape)

    def build_network(self, data):
        return nn.Sequential([nn.Dense(64), nn.ReLU(), nn.Dense(64), nn.ReLU(), nn.Dense(1)])


def make_table(label: Callable[[Any], Any] | None, count: int, seed: int) -> pa.Table:
    x, z, noise = np.random.default_rng(seed).normal(size=(3, count))
    columns = {"x": x, "z": x + 0.3 * z, "side": np.where(x > 0, "left", "right"), "day": np.arange(count) % DAYS}
    return pa.table(columns | ({} if label is None else {"y": label(x + 0.2 * noise)}))


def make_several_labels(count: int, seed: int) -> pa.Table:
    table = make_table(lambda s: 50 + 10 * s, count, seed)
    return table.append_column("up", [table["y"].to_numpy() > 50])


def make_pairs(count: int, seed: int) -> pa.Table:
    rng = np.random.default_rng(seed)
    topics = rng.integers(len(TOPICS), size=count)
    texts = {name: [" ".join(rng.choice(TOPICS[t], 4)) for t in topics] for name in ("question", "answer")}
    return pa.table(texts | {"day": np.arange(count) % DAYS})


def make_masks(count: int, seed: int) -> pa.Table:
    pixels, masks = draw_squares(count, seed, size=(6, 8))
    return pa.table({"x": (pixels / 255).tolist(), "y": masks.tolist(), "day": np.arange(count) % DAYS})


def make_tagged_words(count: int, seed: int) -> pa.Table:
    rng = np.random.default_rng(seed)
    words = [rng.choice(["my", "the", "is", *TAGS], rng.integers(2, 7)).tolist() for _ in range(count)]
    tags = [[TAGS.get(word, "O") for word in row] for row in words]
    return pa.table({"words": words, "y": tags, "day": np.arange(count) % DAYS})


def make_answers(count: int, seed: int) -> pa.Table:
    topics = np.random.default_rng(seed).integers(len(TOPICS), size=count)
    prompts = [f"{TOPICS[topic][0]} {row % 23}?" for row, topic in enumerate(topics)]
    return pa.table({"prompt": prompts, "y": [TOPICS[topic][1] for topic in topics], "day": np.arange(count) % DAYS})


def make_histories(column: str, count: int, seed: int) -> pa.Table:
    key, t = np.divmod(np.arange(count), 40)
    noise = np.random.default_rng(seed).normal(size=count)
    values = (5 * key + t + seed) % 97 if column == "item" else 20.0 + key + 3 * (t % 4) + noise / 4
    return pa.table({"key": key, "t": t, column: values, "day": t * DAYS // 40})


@dataclass(frozen=True)
class Case:
    """The rows and the configuration of one task."""

    make_rows: Callable[[int, int], pa.Table]
    keys: Mapping[str, Any]
    section: str = "data"
    model: Mapping[str, Any] = field(default_factory=lambda: {"name": "tabular"})
    training: Mapping[str, Any] = field(default_factory=dict)

    @property
    def spec(self) -> Any:
        kinds = {"data": dict, "timeseries": sparkdl.TimeSeries, "interactions": sparkdl.Interactions}
        return kinds[self.section](**self.keys)

    @property
    def columns(self) -> list[str]:
        """The columns that a prediction needs."""
        return list(self.keys["features"] if self.section == "data" else self.spec.columns)

    def fit(self, rows: Any, **options: Any) -> sparkdl.TrainedModel:
        training = {**self.training, **options.pop("training", {})}
        return sparkdl.fit(rows, self.model, self.spec, training=training, workers=1, **options)


def describe_table(task: str, label: Callable[[Any], Any] | None, features: list[str] = FEATURES, **more: Any) -> Case:
    keys = {"features": features, "task": task} | ({} if label is None else {"label": "y"})
    return Case(lambda count, seed: make_table(label, count, seed), keys, **more)


def grade(signal: Any) -> Any:
    return np.array(["low", "mid", "high"])[np.digitize(signal, (-0.5, 0.5))]


ENCODER = {"kind": "text", "encoder": str(GOLDEN / "bert"), "tune": "full"}
CASES = {
    "classification": describe_table("classification", grade),
    "multilabel": describe_table(
        "multilabel", lambda s: [["big"] * int(abs(v) > 0.7) + ["up"] * int(v > 0) for v in s]
    ),
    "quantile": describe_table("quantile", lambda s: 50 + 10 * s),
    "regression": describe_table("regression", lambda s: 50 + 10 * s),
    "multitask": Case(make_several_labels, {"features": FEATURES, "label": ["up", "y"], "task": "multitask"}),
    "anomaly": describe_table("anomaly", None, model={"name": "anomaly", "contamination": 0.1}),
    "autoencoder": describe_table("autoencoder", None),
    "reconstruction": describe_table("reconstruction", None, ["x", "z"], model={"name": "mlp"}),
    "segmentation": Case(
        make_masks,
        {"features": ["x"], "label": "y", "task": "segmentation"},
        model={"name": "unet", "filters": [8, 32]},
    ),
    "tagging": Case(
        make_tagged_words, {"features": ["words"], "label": "y", "task": "tagging"}, model={"name": ENCODER["encoder"]}
    ),
    "text_pairs": Case(
        make_pairs,
        {"features": ["question", "answer"], "task": "text_pairs", "columns": {"question": ENCODER}},
        training={"virtual_workers": 1},
    ),
    "generation": Case(
        make_answers,
        {"features": ["prompt"], "label": "y", "task": "generation"},
        model={"name": str(GOLDEN / "llama"), "max_new_tokens": 8},
    ),
    "forecasting": Case(
        lambda count, seed: make_histories("y", count, seed),
        {"series": "key", "time": "t", "target": "y", "horizon": 4, "season": 4},
        "timeseries",
    ),
    "recommendation": Case(
        lambda count, seed: make_histories("item", count, seed),
        {"user": "key", "item": "item", "time": "t"},
        "interactions",
    ),
    "rating": describe_table("rating", lambda s: np.rint(3 + s).clip(1, 5).astype(np.int64)),
    "alerting": describe_table("alerting", grade),
    "own_network": describe_table("own_network", lambda s: 2 * s, ["x", "z"]),
}


def list_numbers(values: Any) -> list[float]:
    """Flatten nested lists and dicts to their floats."""
    if isinstance(values, Mapping):
        values = list(values.values())
    if isinstance(values, list | tuple | np.ndarray):
        return [number for value in values for number in list_numbers(value)]
    return [float(values)] if isinstance(values, float | np.floating) else []


def compute_numbers(model: sparkdl.TrainedModel, rows: pa.Table) -> list[float]:
    """Return a model's probabilities, values, forecasts or scores."""
    task = model.bound_task
    if task.reads_histories:
        return list_numbers(getattr(model, task.method)(rows)[task.result_column].to_pylist())
    if model.data.spec.has_answers:  # texts hide small differences, so the loss stands for them
        return [model.evaluate(rows, 1)["loss"]]
    if model.data.spec.has_steps:  # shorter rows are padded with NaN
        predicted = zip(model.predict(rows), rows[model.data.spec.features[0]].to_pylist(), strict=True)
        return list_numbers([each[: len(words)] for each, words in predicted])
    return list_numbers(model.predict(rows))
