"""The adaptive policy, the quarantine and the replay on real lakes."""

from __future__ import annotations

import json
import tempfile
from datetime import date, datetime, timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.config import from_dict
from sparkdl.lake import Registry, replay, retrain
from sparkdl.lake.adaptive import rows as adaptive_rows
from sparkdl.lake.adaptive.state import read_state
from sparkdl.lake.partitions.rows import PARTITION, add_partition_values
from tests.support.lakes import line

pytestmark = pytest.mark.long

CONFIG = """
[data]
features = ["x", "z", "shop", "time"]
label = "y"
task = "regression"
[model]
name = "tabular"
bags = 1
hidden = 32
members = 2
[training]
workers = 1
[lake]
path = "lake"
partition = "day"
[registry]
path = "registry"
name = "m"
"""


def build_day(number, offset=10.0):
    rows = line(number, offset=offset)
    times = [datetime(2024, 1, 1) + timedelta(hours=i % 24) for i in range(len(rows))]
    rows = rows.append_column("time", pa.array(times, pa.timestamp("us", "UTC")))
    return rows.append_column("shop", pa.array([f"s{i % (3 + number)}" for i in range(len(rows))]))


def write_lake(folder, days):
    for number, rows in days.items():
        path = folder / "lake" / f"day={date(2024, 1, number)}"
        path.mkdir(parents=True)
        pq.write_table(rows, path / "rows.parquet")
    (folder / "job.toml").write_text(CONFIG)
    return str(folder / "job.toml")


@pytest.mark.parametrize("on_driver", [True, False])
def test_updates_learn_alike_on_the_driver_and_on_spark(spark, tmp_path, monkeypatch, on_driver):
    if not on_driver:
        monkeypatch.setattr(adaptive_rows, "MAX_LOCAL_VALUES", 0)
    dotted = {"z": "z.1"}  # mapInArrow rejects such a name
    days = {number: build_day(number, 10 if number < 5 else 12).rename_columns(dotted) for number in range(1, 7)}
    config = write_lake(tmp_path, days)
    Path(config).write_text(CONFIG.replace('"z"', '"z.1"') + "[evaluation]\nholdout_fraction = 0.05\n")
    results = [retrain(config, f"2024-01-0{number}", spark=spark) for number in (4, 6)]
    assert [(r.decision, r.record["policy"]) for r in results] == [("promoted", "adaptive")] * 2
    registry = Registry.at(str(tmp_path / "registry"), "m")
    version = registry.get_production_version()
    model = sparkdl.load(version.model_path)
    later = days[6]
    assert model.evaluate(later)["mse"] < 2  # it was 4
    assert model.measure_unseen_categories(later)["shop"] == 0
    counts = read_state(registry.files, version).categories.tables["shop"]["count"].to_numpy()
    assert counts.sum() + version.about["evaluation"]["score"]["rows"] == 6 * 300
    assert not Path(registry.root, "work").exists()


def test_a_column_of_the_null_type_can_gain_a_few_strings(spark, tmp_path):
    days = {number: build_day(number).set_column(4, "shop", pa.nulls(300)) for number in range(1, 11)}
    days[10] = days[10].set_column(4, "shop", pa.array(["s1"] * 5 + [None] * 295))
    config = write_lake(tmp_path, days)
    Path(config).write_text(CONFIG.replace("[training]", "[training]\nepochs = 1"))
    retrain(config, "2024-01-09", spark=spark)
    assert retrain(config, "2024-01-10", spark=spark).record["training"]["refit"] == "shop is no longer empty"


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_zeroed_labels_are_quarantined_with_exit_code_3(spark, tmp_path, capsys, policy):
    zeroed = build_day(4).set_column(2, "y", pa.array(np.zeros(300)))
    config = write_lake(tmp_path, {number: build_day(number) for number in (1, 2, 3)} | {4: zeroed})
    options = ["--set", f"window.policy={policy}", "--set", "training.epochs=1"]
    assert main(["retrain", config, "--as-of", "2024-01-03", *options]) == 0
    assert main(["retrain", config, "--as-of", "2024-01-04", *options]) == 3
    assert "partition 2024-01-04 is quarantined: all of its 300 labels are 0" in capsys.readouterr().out
    if policy == "holdout":  # test_quarantine.py accepts partitions under the adaptive policy
        accept = ["--set", 'checks.accept=["2024-01-04"]']
        assert main(["retrain", config, "--as-of", "2024-01-04", *options, *accept]) == 0


def test_a_replay_scores_each_partition_before_it_is_learned(spark, tmp_path, capsys, monkeypatch):
    pytest.importorskip("matplotlib")
    config = write_lake(tmp_path, {number: build_day(number, 10 if number < 5 else 13) for number in range(1, 8)})
    (tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    modes = set()
    publish = Registry.publish

    def publish_and_look(*arguments):
        modes.update(path.stat().st_mode & 0o777 for path in (tmp_path / "temporary").glob("sparkdl-replay-*"))
        return publish(*arguments)

    monkeypatch.setattr(Registry, "publish", publish_and_look)
    files = ["--json", str(tmp_path / "replay.json"), "--plot", str(tmp_path / "replay.png")]
    assert main(["replay", config, "--from", "2024-01-04", "--to", "2024-01-07", *files]) == 0
    assert "never retrained  baseline" in capsys.readouterr().out
    first, changed, _, last = json.loads((tmp_path / "replay.json").read_text())["steps"]
    assert (first["retrained"], changed["rows"]) == (None, 300)
    assert changed["retrained"] == changed["never_retrained"] == pytest.approx(9, rel=0.1)
    assert changed["baseline"] == pytest.approx(14, rel=0.2)
    assert last["retrained"] < last["never_retrained"] / 3
    assert (tmp_path / "replay.png").read_bytes().startswith(b"\x89PNG")
    assert modes == {0o700}
    assert not (tmp_path / "registry").exists()
    assert not list((tmp_path / "temporary").glob("sparkdl-replay-*"))


def test_a_replay_leaves_out_broken_labels_but_scores_a_lasting_change(spark, tmp_path):
    days = {number: build_day(number) for number in range(1, 10)}
    for number in (5, 7, 8, 9):
        days[number] = days[number].set_column(2, "y", pa.array(20 - days[number]["y"].to_numpy()))
    steps = replay(write_lake(tmp_path, days), "2024-01-04", "2024-01-09", spark=spark).steps
    assert [step.decision == "quarantined" for step in steps] == [False, True, False, True, True, False]
    assert [step.rows for step in steps] == [0, 0, 300, 300, 300, 300]
    assert steps[1].retrained is None


@pytest.mark.parametrize(
    ("kind", "value", "spelled"),
    [
        ("int", "'07'", "7"),
        ("date", "'20240105'", "2024-01-05"),
        ("timestamp", "TIMESTAMP'2024-01-05 06:00:00.5'", "2024-01-05 06:00:00.500000"),
        ("string", "' a '", "a"),
    ],
)
def test_rows_spell_their_partition_as_the_manifest_does(spark, kind, value, spelled):
    lake = from_dict({"data": {"features": ["x"], "label": "y"}, "lake": {"path": "p", "partition": "p", "type": kind}})
    assert add_partition_values(spark.sql(f"SELECT {value} AS p"), lake.lake).first()[PARTITION] == spelled
