"""`load` raises ModelFormatError for every kind of corrupt model folder."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from safetensors.numpy import load_file, save_file

import sparkdl
from sparkdl import nn
from sparkdl.errors import ModelFormatError
from sparkdl.storage.records import encode_checksummed_json
from sparkdl.storage.tensors import compute_checksum

FILES = ("model.json", "weights.safetensors", "history.json")
X = np.linspace(-1, 1, 12).reshape(6, 2)


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Path:
    table = pa.table({"x": list(X), "y": np.array(["a", "b"] * 3)})
    spec = sparkdl.DataSpec(features=("x",), label="y", standardize=True)
    net = nn.Sequential((nn.Dense(4), nn.BatchNorm(), nn.Tanh(), nn.Dense(2)))
    path = tmp_path_factory.mktemp("models") / "whole"
    sparkdl.fit(table, net, spec, training=sparkdl.Training(epochs=1), workers=1).save(str(path))
    return path


@pytest.fixture
def model(whole: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(whole, tmp_path / "model"))


def load_error(path: Path) -> str:
    with pytest.raises(ModelFormatError) as e:
        sparkdl.load(str(path))
    assert len(str(e.value)) < 1000
    return str(e.value)


@pytest.mark.parametrize("name", FILES)
@pytest.mark.long
def test_bit_flips_and_truncation_are_detected(model: Path, name: str) -> None:
    path, rng = model / name, np.random.default_rng(0)
    data = path.read_bytes()
    right = sparkdl.load(str(model)).predict(X)
    for _ in range(60):
        at, bit = int(rng.integers(len(data))), 1 << int(rng.integers(8))
        path.write_bytes(data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :])
        try:
            same = sparkdl.load(str(model))
        except ModelFormatError:
            continue
        assert b'"crc32"' not in path.read_bytes()[-40:]  # the checksum's own key was corrupted
        np.testing.assert_array_equal(same.predict(X), right)
    for size in (0, 1, len(data) // 2, len(data) - 1):
        path.write_bytes(data[:size])
        load_error(model)


def device(path: Path) -> None:
    path.symlink_to("/dev/zero")


def itself(path: Path) -> None:
    path.symlink_to(path.name)


@pytest.mark.parametrize("put", [device, os.mkfifo, itself, Path.mkdir], ids=["device", "pipe", "itself", "folder"])
@pytest.mark.parametrize("name", FILES)
def test_special_files_are_rejected(model: Path, name: str, put: Callable[[Path], None]) -> None:
    (model / name).unlink()
    put(model / name)
    load_error(model)


def test_symlink_to_a_model_loads(whole: Path, tmp_path: Path) -> None:
    (tmp_path / "latest").symlink_to(whole)
    assert sparkdl.load(str(tmp_path / "latest")).classes == ("a", "b")


def nested(depth: int) -> Any:
    result: Any = {"kind": "relu"}
    for _ in range(depth):
        result = {"kind": "residual", "body": {"kind": "sequential", "layers": [result]}}
    return result


def text(model: Path) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((model / "model.json").read_text())
    return {name: value for name, value in result.items() if name != "crc32"}


HOSTILE: dict[str, dict[str, Any]] = {
    "no data": {"data": {}},
    "data of another kind": {"data": [1]},
    "other data": {"data": {"spec": {"features": ["x"], "nonsense": 1}}},
    "a deep net": {"net": nested(60)},
    "a net too deep": {"net": nested(300)},
    "a net of a billion weights": {"net": {"kind": "dense", "units": 10**12}},
    "half a unit": {"net": {"kind": "dense", "units": 0.5}},
    "many layers": {"net": {"kind": "sequential", "layers": [{"kind": "relu"}] * 100_000}},
    "int8": {"dtype": "int8"},
    "objects": {"dtype": "object"},
    "a shape of text": {"in_shape": "ab"},
    "a shape of nothing": {"in_shape": None},
    "another shape": {"in_shape": [-2]},
    "metrics that are none": {"metrics": 3},
    "a version that is none": {"format_version": None},
    "a seal that is none": {"weights": 7},
}


@pytest.mark.parametrize("changes", HOSTILE.values(), ids=HOSTILE)
@pytest.mark.quick_sample
def test_malformed_descriptions_are_rejected(model: Path, changes: dict[str, Any]) -> None:
    (model / "model.json").write_bytes(encode_checksummed_json(text(model) | changes))
    load_error(model)


def test_deeply_nested_json_is_rejected(model: Path) -> None:
    for name in ("model.json", "history.json"):
        (model / name).write_text("[" * 100_000 + "]" * 100_000)
        load_error(model)


def test_classes_and_scaling_must_match_the_network(model: Path) -> None:
    result = text(model)
    labels = result["data"]["labels"] | {"classes": ["a", "b", "c"]}
    (model / "model.json").write_bytes(encode_checksummed_json(result | {"data": result["data"] | {"labels": labels}}))
    assert "with K = 3" in load_error(model)
    scaling = result["data"]["preprocess"] | {"shape": [3], "mean": [0.0] * 3, "std": [1.0] * 3}
    (model / "model.json").write_bytes(
        encode_checksummed_json(result | {"data": result["data"] | {"preprocess": scaling}})
    )
    load_error(model)


@pytest.mark.parametrize(
    ("kind", "words"), [(np.int16, "weights must be floating-point numbers"), (np.int8, "is int8 and lacks a scale")]
)
def test_integer_weights_without_a_scale_are_rejected(model: Path, kind: type, words: str) -> None:
    tensors = {name: (9 * value).astype(kind) for name, value in load_file(model / "weights.safetensors").items()}
    save_file(tensors, model / "weights.safetensors")
    raw = (model / "weights.safetensors").read_bytes()
    (model / "model.json").write_bytes(encode_checksummed_json(text(model) | {"weights": compute_checksum(raw)}))
    assert words in load_error(model)


def test_oversized_files_are_rejected(model: Path) -> None:
    for name in FILES:
        with (model / name).open("r+b") as f:
            f.truncate(1 << 40)  # a sparse file
        load_error(model)
