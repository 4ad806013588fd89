"""A model from a notebook becomes an ordinary version of a registry."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.config import load
from sparkdl.errors import ConfigError
from sparkdl.lake import Registry, ServedModel, add_version, erase, monitor, retrain, score_partition

SECTIONS = """
[lake]
path = "lake"
partition = "day"
type = "int"
[registry]
path = "registry"
name = "m"
[monitor]
path = "scores"
[evaluation]
margin = 100.0
[window]
policy = "{policy}"
"""


def write_day(number: int) -> pd.DataFrame:
    rng = np.random.default_rng(number)
    rows = pd.DataFrame({"x": rng.normal(size=400), "shop": rng.choice(["a", "b"], 400)})
    rows["y"] = 2 * rows.x + (rows.shop == "a") + rng.normal(0, 0.3, 400)
    Path(f"lake/day={number}").mkdir(parents=True)
    rows.to_parquet(f"lake/day={number}/rows.parquet")
    return rows


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_added_version_is_scored_monitored_retrained_rolled_back_and_erased(spark, tmp_path, monkeypatch, policy):
    monkeypatch.chdir(tmp_path)
    rows = pd.concat([write_day(number) for number in (1, 2, 3)])
    model = sparkdl.fit(rows, "mlp", label="y", training={"epochs": 10})
    model.save("model")
    Path("job.toml").write_text(model.settings.to_toml() + SECTIONS.format(policy=policy))
    with pytest.raises(ConfigError, match="x, shop"):
        add_version(load("job.toml", ['data.features=["x"]']), model, spark=spark)
    assert main(["registry", "add", "model", "job.toml"]) == 0
    assert add_version("job.toml", "model", spark=spark).record["version"] == "000001"
    assert retrain("job.toml", "3", spark=spark).repeated
    registry = Registry.at(str(tmp_path / "registry"), "m")
    np.testing.assert_array_equal(ServedModel(registry).load_production_model()[1].params, model.params)

    write_day(4)
    write_day(5)
    assert score_partition(ServedModel(registry), "4", str(tmp_path / "scores"), spark=spark) == ("000001", 400)
    assert not monitor("job.toml", "4", spark=spark).alerts
    result = retrain("job.toml", "5", spark=spark)
    assert result.decision == "promoted"
    evaluation = registry.version(2).about["evaluation"]
    assert evaluation["score"]["champion"] is not None
    assert {*evaluation["partitions"]} <= {"4", "5"}
    assert evaluation["older"] is None

    added = add_version("job.toml", model, as_of="3", spark=spark)
    assert (added.decision, added.record["version"], added.record["replaces"]) == ("promoted", "000003", "000002")
    for command in (["list", "job.toml"], ["diff", "job.toml", "2", "3"], ["rollback", "job.toml"]):
        assert main(["registry", *command]) == 0
    assert registry.get_production_version().name == "000002"
    assert "000003" in Path(registry.root, "index.html").read_text()
    registry.rollback(1, accept_data=True)

    # No row has left the lake, but nothing shows what the model was trained on.
    erased = erase("job.toml", confirm=True, accept_worse=True, spark=spark)
    assert erased.versions == ("000001", "000002", "000003")
    assert erase("job.toml", spark=spark).versions == ()


def test_added_version_may_have_learned_partitions_whose_labels_are_incomplete(spark, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = sparkdl.fit(pd.concat([write_day(number) for number in (1, 2, 3)]), "mlp", label="y", epochs=1)
    Path("job.toml").write_text(model.settings.to_toml() + SECTIONS.format(policy="holdout"))
    add_version(load("job.toml", ["lake.label_delay=1"]), model, as_of="3", spark=spark)
    registry = Registry.at(str(tmp_path / "registry"), "m")
    assert registry.read_manifest(registry.version(1)).partition_values == ("1", "2", "3")
