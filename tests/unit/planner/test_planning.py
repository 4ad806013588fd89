"""sparkdl.plan, from its conditions to its recommendation."""

from __future__ import annotations

import itertools
import json
from pathlib import Path

import pytest
import tomllib
from pyspark.sql import DataFrame, SparkSession

import sparkdl
from sparkdl.__main__ import main
from sparkdl.config import load
from sparkdl.free_memory import BASE_BYTES
from sparkdl.planner.limits import limits
from sparkdl.planner.local_step import StepTime, interpolated
from sparkdl.planner.scaling import ScalingRow

ROOT = Path(__file__).resolve().parents[3]
CONF = str(ROOT / "conf" / "digits-allreduce.toml")
CLASSES = 'data.classes=["0","1","2","3","4","5","6","7","8","9"]'
FREE = ["simulate.alpha_us=0.001", "simulate.gbit_s=1000000", "simulate.gamma=0"]  # a network that takes no time
ROWS, BATCH, HELD_OUT = 1438, 64, 0.1  # of CONF and its data


def scaling(workers: int, local_s: float, step_s: float) -> ScalingRow:
    return ScalingRow("", workers, local_s, 1 / step_s, 1.0, 1.0, 0.0, 0.0, 0, 0.0)


def test_a_plan_for_a_cluster_that_is_not_there(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """Steps take 0.1 s on any number of workers, and exchanges nothing: so one worker is enough, and best."""
    sets = [part for value in (CLASSES, "simulate.compute_s=0.1", *FREE) for part in ("--set", value)]
    picture = tmp_path / "plan.png"
    assert main(["plan", CONF, "--workers", "2,4", "--json", "--plot", str(picture), *sets]) == 0
    found = json.loads(capsys.readouterr().out)
    samples = round(ROWS * (1 - HELD_OUT))
    assert found["samples"] == samples
    epochs = {(epoch["mode"], epoch["workers"]): epoch for epoch in found["epochs"]}
    assert {workers for _, workers in epochs} == {1, 2, 4}
    for workers in (1, 2, 4):
        epoch = epochs["allreduce", workers]
        assert epoch["epoch_s"] == pytest.approx(0.1 * samples / BATCH, rel=1e-3)
        assert epoch["core_hours"] == pytest.approx(workers * epoch["epoch_s"] / 3600)
    assert epochs["tree_aggregate", 4]["epoch_s"] > 0.2 * samples / BATCH  # a job for each step, of 0.1 s at least
    assert (found["recommendation"]["mode"], found["recommendation"]["workers"]) == ("allreduce", 1)
    assert picture.stat().st_size > 0


def test_larger_minibatches_are_planned_on_the_same_samples() -> None:
    """Half as many updates of twice the rows take no longer, since large products are the fast ones."""
    found = sparkdl.plan(load(CONF, [CLASSES, *FREE]), workers=(1,))
    assert [row.batch_size for row in found.batches] == [64, 128, 256, 512]
    assert found.batches[0].epoch_s == pytest.approx(found.epoch_s(found.mode, 1))
    assert all(more.epoch_s <= 1.01 * less.epoch_s for less, more in itertools.pairwise(found.batches))
    assert "training.batch_size" in str(found)


@pytest.mark.long
def test_a_plan_rests_on_what_the_cluster_shows(spark: SparkSession, digits: tuple[DataFrame, DataFrame]) -> None:
    found = sparkdl.plan(load(CONF, [CLASSES]), digits[0], workers=(2, 8))
    conditions = found.conditions
    assert (conditions.slots, conditions.cpus, conditions.per_host) == (2, 1, 2)
    assert conditions.links.within is not None
    assert conditions.job_s is not None
    assert found.workers <= 2
    assert tomllib.loads(found.toml) == {"strategy": {"name": found.mode}, "training": {"workers": found.workers}}
    text = str(found)
    assert "measured with 2 tasks on 1 host" in text
    assert found.reason in text


def test_virtual_workers_leave_few_modes() -> None:
    config = load(CONF, [CLASSES, "simulate.compute_s=0.1", *FREE, "training.virtual_workers=4"])
    found = sparkdl.plan(config)
    assert list(found.rows) == ["allreduce", "tree_aggregate"]
    assert [row.workers for row in found.rows["allreduce"]] == [1, 2, 4]


@pytest.mark.long
def test_a_network_that_two_tasks_can_hold_together(
    digits: tuple[DataFrame, DataFrame], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some 8 million parameters, 20 bytes each with Adam: 160 MB, of which the largest layers have a half each."""
    monkeypatch.setattr("sparkdl.planner.spark.task_memory", lambda *_: (BASE_BYTES + 100 * 10**6, "a host"))
    wide = '{kind="dense",units=2000}'
    layers = f'model.layers=["flatten",{wide},{wide},{wide},{{kind="dense",units=10}}]'
    found = sparkdl.plan(load(CONF, [CLASSES, layers, "training.batch_size=16"]), digits[0], workers=(2, 4))
    assert list(found.rows) == ["model_parallel"]
    assert [row.workers for row in found.rows["model_parallel"]] == [2, 4]
    expected = {"strategy": {"name": "model_parallel", "pipeline": 2}, "training": {"workers": 2}}
    assert tomllib.loads(found.toml) == expected
    assert "each of which holds a part of the model" in str(found)


def test_a_network_that_no_task_can_hold_is_refused(digits: tuple[DataFrame, DataFrame]) -> None:
    config = load(CONF, [CLASSES, "model.hidden=1000000000"])
    with pytest.raises(sparkdl.errors.ConfigError, match="model_parallel"):
        sparkdl.plan(config, digits[0])


def test_steps_between_those_that_were_measured() -> None:
    """Gradients take longer with more rows than were tried; the update does not."""
    at = interpolated({rows: StepTime(s, 0.3, {"dense_0": s / 2}) for rows, s in ((1, 0.1), (4, 0.4), (16, 1.0))})
    found = [at(rows) for rows in (1, 2, 10, 16, 64)]
    assert [step.gradient_s for step in found] == pytest.approx([0.1, 0.2, 0.7, 1.0, 4.0])
    assert [step.layers["dense_0"] for step in found] == pytest.approx([0.05, 0.1, 0.35, 0.5, 2.0])
    assert {step.update_s for step in found} == {0.3}


def test_a_time_that_was_disturbed_gives_way() -> None:
    """Two rows take no longer than one does twice, and one no longer than two."""
    at = interpolated({rows: StepTime(seconds) for rows, seconds in ((1, 0.5), (2, 0.1), (4, 0.9), (8, 0.3))})
    assert [at(rows).gradient_s for rows in (1, 2, 4, 8)] == pytest.approx([0.1, 0.1, 0.2, 0.3])


def test_limits_bind_where_half_of_the_time_is_lost() -> None:
    """Computing takes T = 0.1 + 1 / n, exchanges 0.25: as much from n = 7 on. n T is twice 1.1 from n = 12 on."""
    rows = [scaling(n, 0.1 + 1 / n, 0.35 + 1 / n) for n in (1, 2, 4, 8, 16)]
    found = limits({"allreduce": rows}, shared=True)
    assert [(limit.name, limit.workers) for limit in found] == [
        ("exchange between workers", 8),
        ("small matrix products", 16),
        ("reading", None),
    ]
