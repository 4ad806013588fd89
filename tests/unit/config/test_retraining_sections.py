"""Parsing and validation of the retraining sections."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from sparkdl.config import from_dict, load, to_dict
from sparkdl.config.retraining import DataCheckThresholds, LakeConfig
from sparkdl.config.sections import CheckpointConfig
from sparkdl.errors import ConfigError

DATA = {"features": ["x"], "label": "y"}
LAKE = {"path": "/lake", "partition": "day"}


def config(**sections: Any) -> Any:
    return from_dict({"data": DATA, "lake": LAKE, **sections}, "c.toml", folder="/f")


def test_lake_section_replaces_data_train() -> None:
    read = config(checks={"drift": {"warn": 0.2, "stop": 1}}, registry={"path": "out", "name": "m"})
    assert read.lake == LakeConfig("day", path="/lake")
    assert read.data.train is None
    assert read.checks.drift == DataCheckThresholds(0.2, 1.0)
    assert (read.registry.path, read.registry.keep) == ("/f/out", 30)
    assert from_dict(to_dict(read)) == read
    assert read.get_user_specified_section("checkpoint") is None
    assert config(checkpoint={}).get_user_specified_section("checkpoint") == CheckpointConfig()


@pytest.mark.parametrize(
    ("sections", "sentence"),
    [
        ({"lake": None}, "data.train is required: a path. Alternatively, set data.synthetic or add [lake]."),
        ({"lake": {"partition": "day"}}, "lake.path is required unless lake.table or lake.sql is set."),
        ({"lake": LAKE | {"table": "t"}}, "lake.path and lake.table cannot both be set."),
        ({"lake": {"path": "/lake"}}, "lake.partition is required: a string."),
        ({"lake": LAKE | {"type": "day"}}, 'lake.type must be one of "date", "timestamp", "int", "string"; got "day".'),
        ({"window": {"replay": 1}}, "window.replay must be a number >= 0 and < 1; got 1."),
        ({"checks": {"drift": 0.2}}, "checks.drift must be a table; got 0.2."),
        ({"checks": {"drift": {"warn": 1, "stop": 0.5}}}, "checks.drift.stop must not be below warn; got 0.5 and 1."),
        (
            {"evaluation": {"holdout": 0, "holdout_fraction": 0}},
            "evaluation.holdout and evaluation.holdout_fraction must not both be 0",
        ),
        ({"registry": {"path": "x"}}, "registry.name is required: a string."),
    ],
    ids=str,
)
def test_invalid_section_is_rejected(sections: dict[str, Any], sentence: str) -> None:
    tables = {"data": DATA, "lake": LAKE} | sections
    with pytest.raises(ConfigError) as e:
        from_dict({name: table for name, table in tables.items() if table is not None}, "c.toml")
    assert str(e.value).startswith(f"c.toml: {sentence}")


def test_override_paths_are_relative_to_the_working_directory(tmp_path: Path) -> None:
    conf = tmp_path / "c.toml"
    conf.write_text('data = { features = ["x"], label = "y" }\nlake = { path = "lake", partition = "day" }\n')
    lake = load(conf).lake
    assert lake is not None
    assert lake.path == str(tmp_path / "lake")
    changed = load(conf, ["lake.path=lake"]).lake
    assert changed is not None
    assert changed.path == str(Path.cwd() / "lake")
