"""The `sparkdl` command on a user's own files."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.cli.commands import COMMANDS, retrain
from sparkdl.config import load
from tests.support.spark_processes import ROOT

QUICK = "--set training.backend=threads --set training.workers=1 --set training.epochs=1 --set model.hidden=8"


@pytest.fixture(autouse=True)
def frame(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> pd.DataFrame:
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).normal(size=200)
    columns = {"id": range(200), "x": x, 'the "city" 🏙': ["a", "b"] * 100, "2024": np.where(x > 0, "yes", "no")}
    table = pd.DataFrame(columns)
    table.to_csv("t.csv")  # with the unnamed index column
    return table


def run(arguments: str) -> int:
    try:
        return main(shlex.split(arguments))
    except SystemExit as e:
        return e.code


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(f"{command} --help") == 0
    assert capsys.readouterr().out.startswith(f"usage: sparkdl {command}")


def test_train_without_a_configuration_matches_init_then_train(frame: pd.DataFrame) -> None:
    assert run(f"train --data t.csv --label 2024 --exclude id --output direct {QUICK}") == 0
    assert run("init --data t.csv --label 2024 --exclude id --output conf/c.toml") == 0
    assert run(f"train conf/c.toml {QUICK}") == 0
    direct, configured = sparkdl.load("direct"), sparkdl.load("conf/model")
    assert direct.data.spec.features == ("x", 'the "city" 🏙')
    np.testing.assert_array_equal(direct.predict(frame), configured.predict(frame))


@pytest.mark.parametrize(
    ("labels", "flags", "target"),
    [
        ([0, 1, 2], "", "classes"),
        ([0.0, 1.0, np.nan], "", "classes"),
        ([True, False], "", "classes"),
        ([0.5, 1.0], "", "values"),
        ([0] * 70_000 + [*range(30)], "", "values"),
        ([*range(30)], "--task classification", "classes"),
        ([0, 1, 2], "--task regression", "values"),
    ],
)
@pytest.mark.quick_sample
def test_task_is_inferred_from_all_labels(labels: list[float], flags: str, target: str) -> None:
    pd.DataFrame({"x": 1.0, "y": labels}).to_parquet("t.parquet")
    assert run(f"init --data t.parquet --label y {flags}") == 0
    assert load("sparkdl.toml").loss.target == target


def test_lists_and_the_fields_of_structs_are_used(frame: pd.DataFrame) -> None:
    frame.assign(tags=[["a"], ["b", "c"]] * 100, nested=[{"a": 1}, {"a": 2}] * 100).to_parquet("t.parquet")
    assert run(f"train --data t.parquet --label x --output m {QUICK}") == 0
    spec = sparkdl.load("m").data.spec
    assert spec.columns["tags"].length == 2
    assert "nested.a" in spec.features


def test_single_array_column_gets_an_mlp() -> None:
    assert main(["init", "--data", str(ROOT / "data/digits/train.parquet"), "--label", "label"]) == 0
    assert load("sparkdl.toml").model.name == "mlp"


def test_commented_out_keys_of_init_are_valid() -> None:
    assert run("init --data t.csv --label 2024") == 0
    path = Path("sparkdl.toml")
    path.write_text(re.sub(r"(?m)^# (?=\[|\w+ = )", "", path.read_text("utf-8")).replace("zip_code", "x"), "utf-8")
    assert load(path).training.workers == 4


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        ("trian", 2, "Did you mean 'train'?"),
        ("train --data t.csv --label x", 2, "--output is missing"),
        ("train c.toml --exclude id", 2, "cannot be combined with a configuration file"),
        (f"train --data t.csv --label x --output t.csv {QUICK}", 2, "exists"),
        ("init --data t.csv --label 2025", 3, "Did you mean '2024'?"),
        ("init --data t.csv --label x --exclude ids", 3, "Did you mean 'id'?"),
        ("init --data t.csv --label x --features x", 3, "no usable feature"),
        ("init --data missing.csv --label x", 3, "missing.csv"),
        ("init --data t.csv --label x --output t.csv", 2, "t.csv already exists"),
        ("submit --dry-run doctor --master local", 2, "--master must come before"),
    ],
)
def test_usage_errors_explain_the_fix(
    arguments: str, code: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(arguments) == code
    assert message in capsys.readouterr().err


def test_from_is_no_abbreviation_of_from_scratch() -> None:
    assert retrain.parse_args(["c.toml", "--from-scratch"]).from_scratch
    assert not retrain.parse_args(["c.toml", "--from", "a", "--to", "b"]).from_scratch


@pytest.mark.versions
@pytest.mark.usefixtures("spark")
def test_train_evaluate_and_predict_agree_on_spark(
    frame: pd.DataFrame, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    rows = frame[["x"]].assign(city=["a", "b"] * 100, y=(frame["x"] > 0).astype(int))
    rows.to_csv("t.csv", index=False)
    assert run("train --data t.csv --label y --output m --set model.hidden=16") == 0
    rows.assign(city=["a", "b", "a", "new"] * 50).to_csv("t.csv", index=False)
    assert run(f"evaluate m {tmp_path}/t.csv --json metrics.json") == 0
    assert run(f"predict m {tmp_path}/t.csv {tmp_path}/out.csv") == 0
    assert "'city': 25% of rows have a category that was not seen" in caplog.text
    scored = pd.read_csv("out.csv")
    accuracy = (scored["prediction"] == scored["y"]).mean()
    assert accuracy > 0.9
    assert json.loads(Path("metrics.json").read_text())["accuracy"] == pytest.approx(accuracy)
