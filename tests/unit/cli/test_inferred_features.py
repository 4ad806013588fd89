"""The features that `sparkdl init` infers: no saved row index, and strings as what they hold."""

from __future__ import annotations

import re
import tomllib

import pandas as pd
import pytest

from sparkdl.__main__ import main


@pytest.mark.parametrize(
    ("name", "values", "is_feature"),
    [
        ("", range(6), False),
        ("Unnamed: 0", [9, 2, 7, 0, 4, 5], False),
        ("Unnamed: 0.1", list("abcdef"), False),
        ("index", [9, 2, 7, 0, 4, 5], False),
        ("rownames", range(1, 7), False),
        ("...1", range(1, 7), False),
        ("X", range(1, 7), False),
        ("X", [9, 2, 7, 0, 4, 5], True),
        ("index", [0.5, 1.5, 2.5, 3.5, 4.5, 5.5], True),
        ("Unnamed: 0", list("aabbcc"), True),
    ],
    ids=str,
)
@pytest.mark.quick_sample
def test_init_leaves_out_a_saved_index(tmp_path, monkeypatch, name, values, is_feature):
    monkeypatch.chdir(tmp_path)
    pd.DataFrame({name: values, "a": [1, 2, 3] * 2, "y": ["p", "q"] * 3}).to_csv("a.csv", index=False)
    assert main(["init", "--data", "a.csv", "--label", "y"]) == 0
    (config,) = tmp_path.glob("*.toml")
    assert tomllib.loads(config.read_text())["data"]["features"] == [name] * is_feature + ["a"]


def test_init_names_the_kinds_of_numbers_and_dates_in_strings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pd.DataFrame({"a": ["1.5", " "], "b": ["7-Jan-18", "8-Jan-18"], "y": ["p", "q"]}).to_parquet("a.parquet")
    assert main(["init", "--data", "a.parquet", "--label", "y"]) == 0
    assert re.findall(r'"[ab]", +# (\w+)', (tmp_path / "sparkdl.toml").read_text()) == ["number", "time"]
