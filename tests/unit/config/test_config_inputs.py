"""Size limits, credentials in errors, Python arguments, and configurations without a file."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from sparkdl import DataSpec, Training, nn
from sparkdl._base.limits import MAX_CONFIG_BYTES
from sparkdl.config import apply_overrides, from_dict, load
from sparkdl.config.load import convert_argument_to_config, find_relative_paths, load_network_speeds
from sparkdl.config.sections import CheckpointConfig
from sparkdl.data import Number
from sparkdl.errors import ConfigError
from sparkdl.optim import SGD, Optimizer

DATA = {"train": "t.csv", "features": ["x"], "label": "y"}
TOML = '[data]\ntrain = "t.csv"\nfeatures = ["x"]\nlabel = "y"\n'
DEPTH = 100_000


def write_config(folder: Path, extra: str = "") -> Path:
    path = folder / "c.toml"
    path.write_text(TOML + extra)
    return path


@pytest.mark.parametrize(
    "text",
    [
        "[model]\nhidden = " + "[\n" * DEPTH + "]" * DEPTH,
        "[model]\nhidden = " + "{a = " * DEPTH + "1" + "}" * DEPTH,
        "[model]\nhidden" + ".a" * DEPTH + " = 1",
        "[model.hidden" + ".a" * DEPTH + "]",
        "[model.hidden" + ".a" * 40 + "]\nb" + ".b" * 40 + " = 1",
    ],
    ids=["arrays", "tables", "dotted key", "header", "header and key"],
)
def test_deeply_nested_file_is_rejected_with_its_key(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match=r"c\.toml: model\.hidden\S* is nested more than 64 levels"):
        load(write_config(tmp_path, text))


def test_deeply_nested_override_and_cyclic_dict_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--set: model\.hidden is nested"):
        load(write_config(tmp_path), ["model.hidden=" + "[" * DEPTH + "]" * DEPTH])
    cycle: list[Any] = []
    cycle.append(cycle)
    with pytest.raises(ConfigError, match=r"model\.hidden\[0\].* is nested"):
        from_dict({"data": DATA, "model": {"hidden": cycle}})


@pytest.mark.parametrize("quote", ['"', "'", '"""', "'''"])
def test_punctuation_in_strings_comments_and_numbers_is_not_nesting(tmp_path: Path, quote: str) -> None:
    name = "[{." * 100
    text = f"weight = {quote}{name}{quote} # {name}\n[loss]\nclass_weights = {[0.5] * 100}"
    assert load(write_config(tmp_path, text)).data.spec.weight == name


def test_oversized_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="at most 16,777,216 bytes"):
        load(write_config(tmp_path, "#" * MAX_CONFIG_BYTES))


@pytest.mark.parametrize("key", ["training.workers", "tune.slots", "tune.workers"])
def test_absurd_worker_count_is_rejected(key: str) -> None:
    with pytest.raises(ConfigError, match=f"{key} must be at most"):
        load(None, [f"{key}={10**12}"], defaults={"data": DATA})


@pytest.mark.parametrize(
    ("sampler", "key"),
    [("asha", "rungs"), ("random", "trials"), ("grid", "points"), ("population", "members"), ("population", "steps")],
)
def test_absurd_search_size_is_rejected(sampler: str, key: str) -> None:
    with pytest.raises(ConfigError, match=rf"tune\.sampler\.{key} must be an integer >= . and <= "):
        from_dict({"data": DATA, "tune": {"sampler": {"name": sampler, key: 10**12}}})


@pytest.mark.parametrize(
    ("model", "shape", "message"),
    [
        ({"name": "mlp", "hidden": [10**12]}, (4,), r"dense_1/W with shape \(4, 1000000000000\)"),
        ({"name": "dcn_v2", "crosses": 10**12}, (4,), "crosses must be at most"),
        ({"name": "ft_transformer", "blocks": 10**12}, (4,), "blocks must be at most"),
        ({"name": "lstm_classifier", "layers": 10**12}, (4, 2), "layers must be at most"),
    ],
)
def test_absurd_model_is_rejected_before_allocation(model: dict[str, Any], shape: nn.Shape, message: str) -> None:
    config = from_dict({"data": DATA, "model": model})
    with pytest.raises(ConfigError, match=message):
        nn.Model(config.model.build_network(shape, 2), config.loss, shape).init(np.random.default_rng(0))


@pytest.mark.parametrize(
    "override",
    [
        'data.options.password=["made-up-1"]',
        'data.options="password made-up-2"',
        'data.options=[{password = "made-up-3"}]',
        "data.options.password:made-up-4",
        "password=made-up-5",
        "data.label.password=made-up-6",
        f'tracking.mlflow=["postgresql://me:made-up-7{"x" * 100}@localhost/db"]',
    ],
)
def test_errors_do_not_quote_credentials(override: str) -> None:
    with pytest.raises(ConfigError) as error:
        load(None, [override], defaults={"data": DATA})
    assert "made-up" not in str(error.value)


def test_python_dicts_become_objects(tmp_path: Path) -> None:
    training = convert_argument_to_config(Training, {"epochs": np.int64(3), "clip_norm": 2, "mixup": None}, "training")
    assert (training.epochs, training.clip.norm) == (3, 2.0)
    assert convert_argument_to_config(Training, {"epochs": 3, "clip": {"norm": 2}}, "training") == training
    assert convert_argument_to_config(Training, training, "training") is training
    spec = convert_argument_to_config(DataSpec, {"features": pd.Index(["a"]), "numbers": {"scale": "quantile"}}, "spec")
    assert spec == DataSpec(("a",), numbers=Number(scale="quantile"))
    assert convert_argument_to_config(Optimizer, "sgd", "optimizer") == SGD()
    assert convert_argument_to_config(CheckpointConfig, {"folder": tmp_path}, "checkpoint").folder == str(tmp_path)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (3, "training must be a dict or an instance of Training; got 3."),
        ({"profile": "yes"}, "training.profile must be True or False; got 'yes'."),
        ({"epochs": {"n": True}}, "training.epochs must be an integer >= 1; got {'n': True}."),
        ({"epoch": 1}, "unknown key training.epoch; did you mean training.epochs?"),
    ],
)
def test_python_callers_get_errors_in_python_syntax(value: object, message: str) -> None:
    with pytest.raises(ConfigError, match=f"^{re.escape(message)}$"):
        convert_argument_to_config(Training, value, "training")


def test_load_without_file_leaves_defaults_unchanged() -> None:
    config = load(None, ["data.label=z"], defaults={"data": DATA})
    assert (config.data.spec.label, config.data.train, DATA["label"]) == ("z", str(Path.cwd() / "t.csv"), "y")


def test_relative_paths_exclude_urls_absolute_paths_and_keywords(tmp_path: Path) -> None:
    path = write_config(tmp_path, 'valid = "v.csv"\ntest = "/t.csv"\n[checkpoint]\nresume = "auto"')
    relative = find_relative_paths(path, ["data.valid=hdfs:///v.csv", "output.model=./m"])
    assert relative == {"data.train": "t.csv", "output.model": "./m"}


def test_integer_layers_is_a_builder_argument() -> None:
    model = load(None, ["model.layers=3"], defaults={"data": DATA, "model": {"name": "lstm_classifier"}}).model
    assert model.build_network((5, 2), 2) == nn.Sequential([nn.LSTM(128, 3), nn.Dense(2)])
    assert apply_overrides("model", model, {"layers": 1}).build_network((5, 2), 2) == nn.Sequential(
        [nn.LSTM(128, 1), nn.Dense(2)]
    )


def test_link_file_version_is_checked(tmp_path: Path) -> None:
    path = tmp_path / "links.toml"
    path.write_text("format_version = 1\n[between]\ngbit_s = 3")
    assert load_network_speeds(path).between.gbit_s == 3
    path.write_text("format_version = 2\n[between]")
    with pytest.raises(ConfigError, match="version 2"):
        load_network_speeds(path)
