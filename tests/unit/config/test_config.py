"""Configuration sections, overrides, paths and model definitions."""

from __future__ import annotations

import copy
import json
import re
import sys
import tomllib
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sparkdl._base.codec.location import ConfigLocation
from sparkdl.comm.compress import Compressor
from sparkdl.comm.cost import LinkCost
from sparkdl.config import Config, from_dict, load, to_dict
from sparkdl.config.choices import NETWORKS, SCHEMA
from sparkdl.config.load import load_network_speeds
from sparkdl.data import Category, Flip, Number, RandomCrop, Time
from sparkdl.errors import ConfigError
from sparkdl.nn import Dense, Flatten, Layer, Loss, ReLU, Sequential
from sparkdl.nn.losses.basic import MSE, Huber, SoftmaxCrossEntropy
from sparkdl.optim import SGD, Adam, Clip, ConstantRate, Cosine, Optimizer, Schedule, StepDecay, WarmUp
from sparkdl.simulate.cluster import ComputeTimeModel
from sparkdl.strategies import Auto, TreeAggregate
from sparkdl.tasks.registry import HISTORY_TASKS
from sparkdl.train.callbacks.base import EarlyStopping, StopAtValue
from sparkdl.train.config import Training
from sparkdl.train.metrics import Accuracy, Metric, TopKAccuracy
from tests import catalogue
from tests.support.case_groups import within

CODE = ("my_net", "my_nett", "broken")
ROOT = Path(__file__).resolve().parents[3]

SMALL = """
[data]
train = "train.parquet"
features = ["x"]
label = "y"

[model]
name = "mlp"
"""

FULL = """
[data]
train = "../data/train.csv"
valid = "hdfs://name/valid.csv"
test = "/abs/test.csv"
format = "csv"
options = { header = true, sep = ";", samplingRatio = 0.5 }
features = ["a", "b"]
label = "y"
weight = "w"
key = ["id"]
shape = [2]
handle_invalid = "skip"
scale = 2
standardize = true
classes = ["no", "yes"]

[model]
name = "mlp"
hidden = [8, 4]
dropout = 0.5
weights = "start"

[loss]
name = "softmax_cross_entropy"
class_weights = [1, 2.5]
label_smoothing = 0.1

[optimizer]
name = "sgd"
lr = 0.1
momentum = 0.9
nesterov = true
weight_decay = 1e-4
exclude = ["head/*"]

[schedule]
name = "step"
every = 2
gamma = 0.5
warmup_epochs = 1

[training]
epochs = 3
batch_size = 16
accumulate = 2
seed = 7
dtype = "float64"
clip_norm = 5
steps_per_epoch = 10
metrics = ["accuracy", { name = "top_k", k = 2 }]
augment = ["flip", { name = "random_crop", padding = 2 }]
mixup = 0.5
early_stopping = { patience = 2, monitor = "val_accuracy" }
stop_at = { monitor = "val_accuracy", value = 0.99 }
time_budget_s = 60
scale_lr = true
backend = "threads"
workers = 3

[strategy]
name = "tree_aggregate"
depth = 2

[checkpoint]
folder = "checkpoints"
every_steps = 100
keep_best = "val_loss"
resume = "older"

[output]
model = "model"
history = "history.csv"

[tracking]
mlflow = "http://mlflow:5000"
experiment = "income"
tensorboard = "curves"

[simulate]
compute_s = 0.25
distribution = "lognormal"
cv = 0.3
per_host = 4
gbit_s = 25
link_file = "links.toml"

[tune]
sampler = { name = "random", trials = 5 }
monitor = "val_accuracy"
slots = 2
folder = "search"

[tune.space]
optimizer.lr = { log = [1e-4, 0.1] }
model.hidden = [[8], [16, 4]]

[lake]
path = "lake"
partition = "day"
options = { mergeSchema = true }

[window]
lookback = 2

[checks]
drift = { warn = 0.2, stop = 1 }
ranges = { a = [0, 5.5] }

[evaluation]
slices = ["b"]

[registry]
path = "registry"
name = "model"

[monitor]
path = "scored"
key = ["id"]
label_window = 2
"""


@pytest.fixture
def write(tmp_path: Path):  # type: ignore[no-untyped-def]
    def write(text: str, name: str = "conf/c.toml") -> Path:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
        return path

    return write


def table(text: str = SMALL, **sections: Any) -> dict[str, Any]:
    """Parse a configuration and replace the given sections. None removes a section."""
    tables = tomllib.loads(text) | sections
    return {name: value for name, value in tables.items() if value is not None}


def refusal(**sections: Any) -> str:
    with pytest.raises(ConfigError) as e:
        from_dict(table(**sections), "c.toml", allow_code=CODE)
    return str(e.value)


def test_full_configuration_is_parsed(write, tmp_path: Path) -> None:
    config = load(write(FULL))
    data, base = config.data, tmp_path / "conf"
    assert (data.train, data.valid, data.test) == (
        str(tmp_path / "data/train.csv"), "hdfs://name/valid.csv", "/abs/test.csv",
    )  # fmt: skip
    assert data.options == {"header": True, "sep": ";", "samplingRatio": 0.5}
    assert (data.spec.features, data.spec.key, data.spec.shape) == (("a", "b"), ("id",), (2,))
    assert (data.spec.scale, data.spec.standardize, data.classes) == (2.0, True, ("no", "yes"))
    assert (config.model.args, config.model.weights) == ({"hidden": (8, 4), "dropout": 0.5}, str(base / "start"))
    assert config.loss == SoftmaxCrossEntropy(class_weights=(1.0, 2.5), label_smoothing=0.1)
    assert config.optimizer == SGD(0.1, momentum=0.9, nesterov=True, weight_decay=1e-4, exclude=("head/*",))
    assert config.schedule == WarmUp(epochs=1.0, then=StepDecay(every=2, gamma=0.5))
    settings = Training(
        epochs=3, batch_size=16, accumulate=2, seed=7, dtype="float64", clip=Clip(norm=5.0), steps_per_epoch=10
    )
    assert config.training.settings == replace(settings, augment=(Flip(), RandomCrop(2)), mixup=0.5)
    assert config.training.metrics == (Accuracy(), TopKAccuracy(2))
    assert config.training.early_stopping == EarlyStopping(patience=2, monitor="val_accuracy")
    assert config.training.stop_at == StopAtValue("val_accuracy", 0.99)
    assert (config.training.time_budget_s, config.training.scale_lr) == (60.0, True)
    assert (config.training.backend, config.training.workers) == ("threads", 3)
    assert config.strategy == TreeAggregate(depth=2)
    assert (config.checkpoint.folder, config.checkpoint.every_steps) == (str(base / "checkpoints"), 100)
    assert config.checkpoint.resume == str(base / "older")
    assert (config.output.model, config.output.history) == (str(base / "model"), str(base / "history.csv"))
    simulated = config.simulate
    assert (simulated.compute_s, simulated.compute) == (0.25, ComputeTimeModel(distribution="lognormal", cv=0.3))
    assert (simulated.per_host, simulated.link_file) == (4, str(base / "links.toml"))
    assert simulated.link.link_cost_model == pytest.approx(LinkCost(50e-6, 8e-9 / 25, 1e-10))


def test_omitted_sections_get_defaults(write) -> None:
    config = load(write(SMALL))
    assert (config.loss, config.optimizer, config.schedule) == (SoftmaxCrossEntropy(), Adam(), ConstantRate())
    assert (config.training.settings, config.strategy) == (Training(), Auto())
    assert (config.training.metrics, config.training.early_stopping) == ((), None)
    assert (config.checkpoint.folder, config.checkpoint.resume, config.output.model) == (None, "auto", None)


@pytest.mark.parametrize("text", [SMALL, FULL])
def test_round_trip(text: str) -> None:
    config = from_dict(table(text), folder="/f")
    again = from_dict(to_dict(config))
    assert again == config
    assert to_dict(again) == to_dict(config)


def test_an_edit_of_a_dumped_configuration_is_set_even_if_it_repeats_a_default() -> None:
    dumped = to_dict(from_dict(table(SMALL)))
    overridden = load(None, ["training.epochs=10"], defaults=json.loads(json.dumps(dumped)))
    dumped["training"]["epochs"] = 10
    dumped["optimizer"] = {"name": "adam", "lr": 0.01}
    edited = from_dict(dumped)
    for config in (overridden, edited):
        assert config.training.settings.epochs == 10
        assert config.training.settings.batch_size is None
    assert edited.get_user_specified_section("optimizer") == Adam(lr=0.01)


@within(
    "case",
    [
        ({"dat": {}}, "unknown key dat; did you mean data?"),
        ({"data": None}, "data is required: a table."),
        ({"data": 3}, "data must be a table; got 3."),
        ({"data": {"train": "t", "label": "y"}}, "data.features is required: a list of strings."),
        ({"data": {"features": ["x"], "label": "y"}}, "data.train is required: a path."),
        ({"data": {"features": ["x"], "train": "t"}}, "data.label is required: a string"),
        ({"data": {"feature": ["x"]}}, "unknown key data.feature; did you mean data.features?"),
        ({"data": {"target": "values"}}, "unknown key data.target;"),
        ({"data": {"features": "x"}}, 'data.features must be a list of strings; got "x". Write ["x"].'),
        ({"data": {"features": "x, z"}}, 'data.features must be a list of strings; got "x, z". Write ["x", "z"].'),
        ({"model": {"units": 3}}, "unknown key model.units"),
        ({"model": {"name": "mlp", "function": "a:b"}}, "model must have exactly one of name, function, layers;"),
        ({"model": {"name": "mlp", "layers": []}}, "model must have exactly one of"),
        (
            {"model": {"name": "mpl"}},
            f'model.name must be one of {", ".join(map(json.dumps, NETWORKS))}; got "mpl". Did you mean "mlp"?',
        ),
        ({"model": {"name": 3}}, "model.name must be a string; got 3."),
        ({"model": {"name": "mlp", "hiden": [1]}}, "unknown key model.hiden; did you mean model.hidden?"),
        ({"model": {"name": "mlp", "classes": 3}}, "unknown key model.classes;"),
        ({"model": {"name": "mlp", "hidden": ["a"]}}, 'model.hidden[0] must be an integer; got "a".'),
        ({"model": {"name": "mlp", "weights": ""}}, 'model.weights must be a path; got "".'),
        ({"model": {"layers": []}}, "model.layers must be a list of at least one layer; got []."),
        ({"model": {"layers": [{"units": 3}]}}, "model.layers[0].kind is required: one of"),
        ({"model": {"layers": [{"kind": "dens"}]}}, 'model.layers[0].kind must be one of "'),
        ({"model": {"layers": [{"kind": "dense"}]}}, "model.layers[0].units is required: an integer."),
        ({"model": {"layers": ["relu", {"kind": "dense", "units": "x"}]}}, "model.layers[1].units must be an integer;"),
        ({"model": {"layers": [{"kind": "dense", "units": 1, "bias": "no"}]}}, "model.layers[0].bias must be true or"),
        ({"model": {"layers": [{"kind": "dense", "units": 0}]}}, "[model.layers[0]] Dense(units=0)"),
        (
            {"model": {"layers": [{"kind": "dense", "units": 1, "unit": 1}]}},
            "unknown key model.layers[0].unit; did you",
        ),
        (
            {"model": {"layers": ["relu"], "hidden": 1}},
            "unknown key model.hidden; valid keys: layers, weights, freeze.",
        ),
        ({"loss": {"delta": 1.0}}, 'loss.name is required: "huber".'),
        ({"optimizer": {"momentum": 0.9}}, 'optimizer.name is required: one of "sgd", '),
        ({"optimizer": {"lrr": 0.9}}, "unknown key optimizer.lrr; did you mean optimizer.lr?"),
        ({"strategy": {}}, 'strategy.name is required: one of "'),
        ({"loss": {"name": "mse", "delta": 1}}, "unknown key loss.delta; valid keys: none."),
        ({"loss": {"name": "huber", "delta": "x"}}, 'loss.delta must be a number; got "x".'),
        ({"loss": {"name": "huber", "delta": -1}}, "[loss] Huber(delta=-1.0)"),
        ({"optimizer": {"name": "adamm"}}, "optimizer.name must be one of"),
        ({"optimizer": {"name": "adam", "lr": -1}}, "optimizer.lr must be a number > 0; got -1."),
        ({"optimizer": {"name": "adam", "lr": "big"}}, 'optimizer.lr must be a number > 0; got "big".'),
        ({"optimizer": {"name": "adam", "beta1": 1}}, "optimizer.beta1 must be a number >= 0 and < 1; got 1."),
        ({"optimizer": {"name": "sgd", "nesterov": True}}, "[optimizer] SGD(nesterov=True, momentum=0)"),
        ({"optimizer": 0.1}, "optimizer must be a name or a table; got 0.1."),
        ({"schedule": {"name": "cosine", "gamma": 1}}, "unknown key schedule.gamma; valid keys:"),
        ({"schedule": {"name": "cosine", "warmup_step": 1}}, "unknown key schedule.warmup_step; did you mean"),
        (
            {"schedule": {"name": "cosine", "warmup_steps": -1}},
            "schedule.warmup_steps must be an integer >= 0; got -1.",
        ),
        ({"schedule": {"warmup_steps": 1, "warmup_epochs": 1}}, "[schedule] WarmUp(steps=1, epochs=1.0)"),
        ({"schedule": {"gamma": 1}}, "schedule.name is required: one of"),
        ({"schedule": {"name": ["x"]}}, "schedule.name must be one of"),
        ({"schedule": 1}, "schedule must be a name or a table; got 1."),
        ({"training": {"epochs": "ten"}}, "training.epochs must be an integer"),
        ({"training": {"epochs": 0}}, "training.epochs must be an integer >= 1; got 0."),
        ({"training": {"epoch": 1}}, "unknown key training.epoch; did you mean training.epochs?"),
        ({"training": {"dtype": "float16"}}, 'training.dtype must be one of "float32", "float64"; got "float16".'),
        ({"training": {"clip_norm": 0}}, "training.clip_norm must be a number > 0; got 0."),
        ({"training": {"metrics": ["acc"]}}, "training.metrics[0].name must be one of"),
        ({"training": {"early_stopping": {"patience": 0}}}, "training.early_stopping.patience must be an integer >= 1"),
        (
            {"training": {"early_stopping": {"patients": 1}}},
            "unknown key training.early_stopping.patients; did you mean",
        ),
        ({"training": {"stop_at": {"value": 1}}}, "training.stop_at.monitor is required: a string."),
        ({"training": {"time_budget_s": 0}}, "training.time_budget_s must be a number > 0; got 0."),
        ({"training": {"backend": "yarn"}}, 'training.backend must be one of "", "threads", "processes"; got "yarn".'),
        ({"training": {"workers": -1}}, "training.workers must be an integer >= 0; got -1."),
        (
            {"training": {"virtual_workers": 8}, "strategy": "gossip"},
            "Gossip does not support virtual_workers",
        ),
        ({"strategy": "mesh"}, "strategy.name must be"),
        ({"strategy": {"name": "tree_aggregate", "depth": -1}}, "strategy.depth must be an integer >= 0"),
        ({"checkpoint": {"keep_last": 0}}, "checkpoint.keep_last must be an integer >= 1; got 0."),
        ({"checkpoint": {"resume": True}}, 'checkpoint.resume must be one of "auto", "never" or a path; got true.'),
        ({"output": {"overwrite": "yes"}}, 'output.overwrite must be true or false; got "yes".'),
    ],
)
def test_invalid_section_is_rejected(case: tuple[dict[str, Any], str]) -> None:
    sections, sentence = case
    assert refusal(**sections).startswith(f"c.toml: {sentence}")


def test_only_one_validation_source_is_allowed() -> None:
    data = {"train": "t", "features": ["x"], "label": "y", "valid": "v"}
    assert "data.valid and data.valid_fraction cannot be combined" in refusal(data=data | {"valid_fraction": 0.1})
    assert "data.valid and data.valid_column cannot be combined" in refusal(data=data | {"valid_column": "v"})


def test_synthetic_rows_need_no_path() -> None:
    data = from_dict(table(data={"features": ["x"], "label": "y", "synthetic": 100})).data
    assert (data.synthetic, data.train) == (100, None)


@pytest.mark.parametrize("classes", [["a"], ["a", "a"], []])
def test_classes_must_have_two_distinct_labels(classes: list[str]) -> None:
    data = {"train": "t", "features": ["x"], "label": "y", "classes": classes}
    assert refusal(data=data).startswith("c.toml: data.classes must be a list of at least 2 different labels; got [")


@pytest.mark.parametrize(
    ("override", "attribute", "expected"),
    [
        ("training.epochs=5", "training.settings.epochs", 5),
        (" training.epochs = 5", "training.settings.epochs", 5),
        ("optimizer.name=sgd", "optimizer", SGD()),
        ('optimizer.name="sgd"', "optimizer", SGD()),
        ("loss.name=mse", "loss", MSE()),
        ("training.scale_lr=true", "training.scale_lr", True),
        ('data.features=["a", "b"]', "data.spec.features", ("a", "b")),
        ("data.features=[a, b c]", "data.spec.features", ("a", "b c")),
        ("training.metrics=[accuracy]", "training.metrics", (Accuracy(),)),
        ("data.label=a=b", "data.spec.label", "a=b"),
        ("data.options.sep=;", "data.options", {"sep": ";"}),
        ("training.early_stopping.patience=3", "training.early_stopping.patience", 3),
        ("training.early_stopping={patience=3}", "training.early_stopping.patience", 3),
        ("data.train=s3a://bucket/x", "data.train", "s3a://bucket/x"),
        ("checkpoint.resume=never", "checkpoint.resume", "never"),
        ("checkpoint.resume=older", "checkpoint.resume", str(Path.cwd() / "older")),
        ("model.weights=w", "model.weights", str(Path.cwd() / "w")),
        ("output.model=m", "output.model", str(Path.cwd() / "m")),
        ("data.weight=1\nx=2", "data.spec.weight", "1\nx=2"),
        ("data.weight=2013-01-28", "data.spec.weight", "2013-01-28"),
    ],
)
def test_override_sets_value(write, override: str, attribute: str, expected: Any) -> None:
    value: Any = load(write(SMALL), [override])
    for name in attribute.split("."):
        value = getattr(value, name)
    assert value == expected


@pytest.mark.parametrize(
    ("overrides", "expected", "told"),
    [
        (["strategy.name=allreduce"], {"name": "allreduce"}, "ignoring strategy.depth, which"),
        (
            ["strategy.name=allreduce", "strategy.bucket_mb=2"],
            {"name": "allreduce", "bucket_mb": 2.0},
            "strategy.depth",
        ),
        (["optimizer.name=adam"], {"lr": 0.1, "weight_decay": 1e-4}, "ignoring optimizer.momentum, optimizer.nesterov"),
        (["schedule.name=cosine"], {"name": "cosine", "warmup_epochs": 1.0}, "ignoring schedule.every, schedule.gamma"),
        (["loss.name=mse"], {"name": "mse"}, "ignoring loss.class_weights, loss.label_smoothing"),
        (["model.name=lenet5"], {"name": "lenet5", "weights": "/w"}, "ignoring model.hidden, model.dropout"),
        (
            ['model.layers=["relu"]'],
            {"layers": [{"kind": "relu"}], "weights": "/w"},
            "ignoring model.hidden, model.drop",
        ),
        (["optimizer.name=sgd"], {"momentum": 0.9, "lr": 0.1}, ""),
    ],
    ids=lambda value: str(value)[:30],
)
def test_overriding_class_drops_keys_of_old_class(
    write, overrides: list[str], expected: dict[str, Any], told: str, caplog: pytest.LogCaptureFixture
) -> None:
    config = to_dict(load(write(FULL.replace('"start"', '"/w"')), overrides))
    section = config[overrides[0].partition(".")[0]]
    assert {key: section.get(key) for key in expected} == expected
    assert told in caplog.text
    assert bool(told) == bool(caplog.records)


def test_nested_class_can_be_overridden(write) -> None:
    text = '\n[strategy]\nname = "allreduce"\ncompressor = { name = "power_sgd", rank = 4 }\n'
    strategy: Any = load(write(SMALL + text), ["strategy.compressor.name=fp16"]).strategy
    assert SCHEMA.dump(strategy.compressor, Compressor)["name"] == "fp16"
    short: Any = load(
        write(SMALL + '\n[strategy]\nname = "allreduce"\ncompressor = "fp16"'), ["strategy.compressor.name=int8"]
    )
    assert SCHEMA.dump(short.strategy.compressor, Compressor)["name"] == "int8"


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["strategy.name=allreduce", "strategy.depth=3"], "unknown key strategy.depth"),
        (["strategy.depth=3", "strategy.name=allreduce"], "unknown key strategy.depth"),
        (["strategy.name=allredcue"], 'Did you mean "allreduce"?'),
        (["model.name=cnn", "model.hiden=3"], "unknown key model.hiden"),
    ],
    ids=str,
)
def test_unknown_override_key_is_never_dropped(write, overrides: list[str], message: str) -> None:
    with pytest.raises(ConfigError) as e:
        load(write(FULL), overrides)
    assert message in str(e.value)


def test_misspelled_key_is_rejected_after_class_override(write) -> None:
    with pytest.raises(ConfigError, match=r"unknown key strategy\.deep"):
        load(write(FULL.replace("depth = 2", "deep = 2")), ["strategy.name=allreduce"])


def test_bare_name_is_shorthand_for_section(write) -> None:
    path = write('model = "mlp"\nloss = "huber"\n' + SMALL.partition("[model]")[0])
    config = load(path, ["model.hidden=[8]", "loss.delta=2", "strategy=tree_aggregate", "optimizer=sgd"])
    assert (config.model.name, config.model.args) == ("mlp", {"hidden": (8,)})
    assert (config.loss, config.strategy, config.optimizer) == (Huber(2.0), TreeAggregate(), SGD())
    assert config.get_user_specified_section("optimizer") == SGD()


def test_later_overrides_win(write) -> None:
    assert load(write(FULL), ["training.epochs=5", "training.epochs=6"]).training.settings.epochs == 6


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("training.epochs", '--set needs section.key=value; got "training.epochs".'),
        ("epochs=3", '--set needs section.key=value; got "epochs=...".'),
        (".epochs=3", "--set needs section.key=value"),
        ("training.=3", "--set needs section.key=value"),
        ("model.name.x=3", 'model.name must be a table to have nested keys; got "mlp".'),
        ("output.model=3", "--set: output.model must be a path; got 3."),
        ("training.epochs=ten", "training.epochs must be an integer"),
        ("training.epoch=3", "unknown key training.epoch; did you mean training.epochs?"),
    ],
)
def test_invalid_override_is_rejected(write, override: str, message: str) -> None:
    with pytest.raises(ConfigError) as e:
        load(write(SMALL), [override])
    assert message in str(e.value)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"[data\n", "is not TOML: "),
        (b"[data]\nx = 1\nx = 2\n", "is not TOML: "),
        (b'[data]\nx = "\xff"\n', "is not TOML: "),
        (b"", "data is required: a table."),
    ],
)
def test_malformed_file_is_rejected(tmp_path: Path, content: bytes, message: str) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(content)
    with pytest.raises(ConfigError) as e:
        load(path)
    assert str(e.value).startswith(f"{path}: {message}")


def test_missing_file_and_directory_are_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"x\.toml: cannot be read: No such file"):
        load(tmp_path / "x.toml")
    with pytest.raises(ConfigError, match="cannot be read: Is a directory"):
        load(tmp_path)


def test_byte_order_mark_is_accepted(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(b"\xef\xbb\xbf" + SMALL.encode())
    assert load(path).model.name == "mlp"


def test_relative_path_resolves_against_config_directory(
    write, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(SMALL)
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    assert load("../conf/c.toml").data.train == str(tmp_path / "conf/train.parquet")


def test_shape_of_the_data_reaches_the_builder() -> None:
    model = from_dict(table(model={"name": "mlp", "hidden": [5]})).model
    net = model.build_network((2, 3), 4)
    assert net.out_shape((2, 3)) == (4,)
    assert isinstance(net, Sequential)
    assert [layer.units for layer in net.layers if isinstance(layer, Dense)] == [5, 4]


def test_inline_layers_build_sequential() -> None:
    layers = [
        {"kind": "flatten"},
        {"kind": "residual", "body": {"kind": "sequential", "layers": [{"kind": "dense", "units": 6, "bias": False}]}},
        {"kind": "dense", "units": 3, "init": {"kind": "orthogonal", "gain": 2.0}},
    ]
    config = from_dict(table(model={"layers": layers}))
    net = config.model.build_network((2, 3), 3)
    assert isinstance(net, Sequential)
    assert (net.layers[0], net.layers[2].init.gain) == (Flatten(), 2.0)
    assert net.out_shape((2, 3)) == (3,)
    assert from_dict(to_dict(config)) == config


MODULE = """
from sparkdl.nn import Dense, Sequential

def net(in_shape, classes, *, units: int, wide: bool = False):
    if units > 100:
        raise ValueError("too many units")
    return Sequential((Dense(units), Dense(classes)))

def fixed():
    return Dense(2)

def free(**options):
    return Dense(options.get("units", options["classes"]))

def unhinted(in_shape, units):
    return Dense(units)

def lists(units: list[int], names: dict[str, int], what: complex = 0):
    assert isinstance(units, list) and what == "any"
    return Dense(sum([1] + units) + names["a"])

def odd(in_shape: "Unknown", units: "int" = 1):
    return "no layer"

number = 3
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "my_net.py").write_text(MODULE)
    (tmp_path / "broken.py").write_text("1 / 0")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "my_net", raising=False)


@pytest.mark.usefixtures("module")
@pytest.mark.parametrize(
    ("model", "expected"),
    [
        ({"function": "my_net:net", "units": 5}, Sequential((Dense(5), Dense(3)))),
        ({"function": "my_net:fixed"}, Dense(2)),
        ({"function": "my_net:free", "units": 7}, Dense(7)),
        ({"function": "my_net:free"}, Dense(3)),
        ({"function": "my_net:unhinted", "units": 7}, Dense(7)),
        ({"function": "my_net:lists", "units": [2], "names": {"a": 3}, "what": "any"}, Dense(6)),
    ],
    ids=str,
)
def test_builder_function_receives_arguments(model: dict[str, Any], expected: Any) -> None:
    config = from_dict(table(model=model), allow_code=CODE)
    assert config.model.build_network((4,), 3) == expected
    assert from_dict(to_dict(config), allow_code=CODE) == config


@pytest.mark.usefixtures("module")
def test_module_is_imported_only_if_allowed(write) -> None:
    path = write(SMALL.replace('name = "mlp"', 'function = "my_net:net"\nunits = 5'))
    message = r"model\.function runs code of the module my_net, which you have not allowed.* --allow-code my_net "
    for allowed in ((), ["my_net:net"], ["my"]):
        with pytest.raises(ConfigError, match=message):
            load(path, allow_code=allowed)
    assert "my_net" not in sys.modules
    assert load(path, allow_code=["my_net"]).model.args == {"units": 5}


@pytest.mark.usefixtures("module")
@pytest.mark.parametrize(
    ("model", "sentence"),
    [
        ({"function": "my_net"}, 'model.function must be "module:function"; got "my_net".'),
        ({"function": ":net"}, 'model.function must be "module:function"; got ":net".'),
        (
            {"function": "my_nett:net"},
            "model.function names the module my_nett, which cannot be imported (ModuleNotFound",
        ),
        ({"function": "broken:net"}, "model.function names the module broken, which cannot be imported (ZeroDivisionE"),
        (
            {"function": "my_net:nett"},
            "model.function was not found: the module my_net has no function nett. Did you mean",
        ),
        ({"function": "my_net:number"}, "model.function was not found: the module my_net has no function number."),
        ({"function": "my_net:lists", "units": 2}, "model.names is required: a table."),
        ({"function": "my_net:lists", "units": 2, "names": {}}, "model.units must be a list of integers; got 2."),
        ({"function": "my_net:net"}, "model.units is required: an integer."),
        ({"function": "my_net:net", "units": "x"}, 'model.units must be an integer; got "x".'),
        ({"function": "my_net:net", "units": 1, "wid": True}, "unknown key model.wid; did you mean model.wide?"),
        ({"function": "my_net:unhinted"}, "model.units is required: an argument of model."),
    ],
    ids=str,
)
def test_invalid_builder_function_is_rejected(model: dict[str, Any], sentence: str) -> None:
    assert refusal(model=model).startswith(f"c.toml: {sentence}")


@pytest.mark.usefixtures("module")
def test_builder_errors_become_config_errors() -> None:
    model = from_dict(table(model={"function": "my_net:net", "units": 101}), allow_code=CODE).model
    with pytest.raises(ConfigError, match=r"^\[model\] my_net:net: too many units$"):
        model.build_network((4,), 3)
    model = from_dict(table(model={"function": "my_net:odd"}), allow_code=CODE).model
    with pytest.raises(ConfigError, match=r"my_net:odd must return a Layer; got str"):
        model.build_network((4,), 3)
    with pytest.raises(ConfigError, match=r"^\[model\] cnn: "):
        from_dict(table(model={"name": "cnn"})).model.build_network((4,), 3)


def test_warmup_without_schedule_and_bare_names_are_accepted() -> None:
    config = from_dict(table(schedule={"warmup_steps": 5}, loss="huber", optimizer="adam", strategy="tree_aggregate"))
    assert config.schedule == WarmUp(steps=5, then=ConstantRate())
    assert (config.loss, config.optimizer) == (Huber(), Adam())
    assert from_dict(table(schedule="cosine")).schedule == Cosine()
    assert from_dict(to_dict(config)) == config


@within("path", sorted((ROOT / "conf").glob("*.toml")))
def test_shipped_configurations_load(path: Path) -> None:
    config = load(path)
    assert from_dict(to_dict(config)) == config
    rows = config.data.train or (config.lake and config.lake.path)
    assert rows
    if not re.search(r"not (included|shipped)", path.read_text()):
        assert Path(rows).exists()


def test_layers_may_be_named_by_kind_alone() -> None:
    model = from_dict(table(model={"layers": ["flatten", "relu", {"kind": "dense", "units": 2}]})).model
    assert model.layers == (Flatten(), ReLU(), Dense(2))


ROWS = [
    *((Layer, case.layer) for case in catalogue.LAYERS),
    *((Loss, case.loss) for case in catalogue.LOSSES),
    *((Metric, case.metric) for case in catalogue.METRICS),
    *((Optimizer, case.optimizer) for case in catalogue.OPTIMIZERS),
    *((Schedule, case.schedule) for case in catalogue.SCHEDULES),
]


@within("case", ROWS)
def test_every_row_of_the_catalogue_can_be_configured(case: tuple[Any, Any]) -> None:
    kind, value = case
    told = SCHEMA.dump(value, kind)
    assert SCHEMA.convert(kind, json.loads(json.dumps(told)), ConfigLocation("c.toml", "x")) == value


plain = (
    st.booleans() | st.integers(-3, 3) | st.floats() | st.text(max_size=4) | st.datetimes() | st.just([]) | st.just({})
)
values = plain | st.lists(plain, max_size=2) | st.dictionaries(st.text(max_size=4), plain, max_size=2)
FULL_TABLES = tomllib.loads(FULL)


@st.composite
def confused(draw: st.DrawFn) -> dict[str, Any]:
    """Corrupt the full configuration with one mistyped value or one unknown key."""
    tables = copy.deepcopy(FULL_TABLES)
    section = draw(st.sampled_from(sorted(tables)))
    key = draw(st.sampled_from(sorted(tables[section])) | st.text(max_size=4))
    tables[section][key] = draw(values)
    return tables


@given(confused())
@settings(max_examples=50)
def test_wrong_type_loads_or_raises_config_error(tables: dict[str, Any]) -> None:
    try:
        config = from_dict(tables, "c.toml")
    except ConfigError as e:
        message = str(e)
    else:
        message = "c.toml: taken"
        assert from_dict(to_dict(config)) == config
    assert message.startswith("c.toml: ")
    assert {f.name for f in fields(Config)} == {*tables, *HISTORY_TASKS}


@pytest.mark.parametrize(
    ("name", "text", "within"),
    [
        ("links.toml", "format_version = 1\n[between]\nalpha_us = 40\ngbit_s = 8\ngamma = 2e-10", None),
        (
            "links.json",
            '{"format_version": 1, "between": {"alpha_us": 40, "gbit_s": 8, "gamma": 2e-10}, '
            '"within": {"alpha_us": 3, "gbit_s": 80, "gamma": 2e-10}}',
            LinkCost(3e-6, 1e-10, 2e-10),
        ),
    ],
)
def test_link_files_are_read(tmp_path: Path, name: str, text: str, within: LinkCost | None) -> None:
    (tmp_path / name).write_text(text)
    found = load_network_speeds(tmp_path / name)
    assert found.between.link_cost_model == pytest.approx(LinkCost(40e-6, 1e-9, 2e-10), rel=1e-5)
    assert (found.within and found.within.link_cost_model) == (within and pytest.approx(within, rel=1e-5))


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("l.toml", "[within]\n", "between is required: a table."),
        ("l.toml", "[between]\ngbits = 1\n", "unknown key between.gbits; did you mean between.gbit_s?"),
        ("l.json", '{"between": {"alpha_us": 0}}', "between.alpha_us must be a number > 0; got 0."),
        ("l.json", "[]", "must contain a JSON object; got []."),
        ("l.json", "between", "is not JSON: Expecting value: line 1 column 1 (char 0)."),
    ],
)
def test_invalid_link_file_is_rejected(tmp_path: Path, name: str, text: str, message: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(ConfigError) as error:
        load_network_speeds(tmp_path / name)
    assert str(error.value) == f"{tmp_path / name}: {message}"


def test_columns_of_a_table_are_described_by_kind() -> None:
    data = {"train": "t", "features": ["a", "b", "c"], "label": "y", "numbers": {"scale": "quantile"}}
    columns = {"a": {"kind": "category", "min_count": 20}, "b": "number", "c": {"kind": "time", "parts": ["hour"]}}
    config = from_dict({"data": {**data, "columns": columns}})
    assert config.data.spec.columns == {"a": Category(min_count=20), "b": Number(), "c": Time(("hour",))}
    assert config.data.spec.numbers == Number(scale="quantile")
    assert config.model.name == "tabular"
    assert from_dict(to_dict(config)) == config
    for column, words in (
        ({"kind": "categry"}, 'Did you mean "category"'),
        ({"min_count": 3}, "data.columns.a.kind is required"),
        ({"kind": "category", "min_counts": 3}, "did you mean data.columns.a.min_count"),
        ({"kind": "time", "parts": ["era"]}, "parts must be among minute, hour"),
        ({"kind": "number", "missing": "mode"}, "median"),
    ):
        with pytest.raises(ConfigError, match=re.escape(words)):
            from_dict({"data": {**data, "columns": {"a": column}}})
    with pytest.raises(ConfigError, match=r"data.columns describes 'd', which is not in data.features"):
        from_dict({"data": {**data, "columns": {"d": "number"}}})


def test_explicit_default_is_distinguished_from_unset() -> None:
    data = {"data": {"train": "t", "features": ["a"], "label": "y"}}
    assert from_dict(data).get_user_specified_section("optimizer") is None
    assert from_dict(data | {"optimizer": "adam"}).get_user_specified_section("optimizer") == Adam()
    assert replace(from_dict(data), optimizer=SGD(0.5)).get_user_specified_section("optimizer") == SGD(0.5)


def test_keys_without_name_override_the_preset() -> None:
    config = from_dict(table(optimizer={"lr": 0.5}, schedule={"warmup_epochs": 2}, loss={"label_smoothing": 0.1}))
    assert (config.optimizer, config.loss) == (Adam(0.5), SoftmaxCrossEntropy(label_smoothing=0.1))
    assert config.get_user_specified_section("optimizer") == {"lr": 0.5}
    assert config.get_user_specified_section("schedule") == {"warmup_epochs": 2}
    assert config.get_user_specified_section("loss") == config.loss


def test_lr_override_works_without_optimizer_section(write) -> None:
    path = write(SMALL)
    assert load(path, ["optimizer.lr=0.5"]).optimizer == Adam(0.5)
    assert load(path, ["optimizer.name=sgd", "optimizer.lr=0.5"]).optimizer == SGD(0.5)
