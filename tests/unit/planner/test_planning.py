"""Tests for `sparkdl.plan`."""

from __future__ import annotations

import itertools
import json
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from pyspark.sql import DataFrame, SparkSession

import sparkdl
from sparkdl.__main__ import main
from sparkdl._base.resources import BASE_BYTES
from sparkdl.config import load
from sparkdl.planner import TrainingPlan, planning
from sparkdl.planner.conditions import build_cluster_profile_from_config
from sparkdl.planner.limits import find_bottlenecks
from sparkdl.planner.local_step import StepTime, interpolate_step_times
from sparkdl.planner.scaling import ScalingEstimate
from sparkdl.strategies import ModelParallel

ROOT = Path(__file__).resolve().parents[3]
CONF = str(ROOT / "conf" / "digits-allreduce.toml")
CLASSES = 'data.classes=["0","1","2","3","4","5","6","7","8","9"]'
FREE = ["simulate.alpha_us=0.001", "simulate.gbit_s=1000000", "simulate.gamma=0"]  # a network that takes no time
ROWS, BATCH, HELD_OUT = 1438, 64, 0.1  # of CONF and its data


def scaling(workers: int, local_s: float, step_s: float) -> ScalingEstimate:
    return ScalingEstimate("", workers, local_s, 1 / step_s, 1.0, 1.0, 0.0, 0.0, 0, 0.0)


def test_plan_uses_configured_speeds_without_a_cluster(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """A step takes 0.1 s for any worker count, so one worker is best."""
    sets = [part for value in (CLASSES, "simulate.compute_s=0.1", *FREE) for part in ("--set", value)]
    picture = tmp_path / "plan.png"
    assert main(["plan", CONF, "--workers", "2,4", "--json", "--plot", str(picture), *sets]) == 0
    result = json.loads(capsys.readouterr().out)
    samples = round(ROWS * (1 - HELD_OUT))
    assert result["samples"] == samples
    epochs = {(epoch["mode"], epoch["workers"]): epoch for epoch in result["epochs"]}
    assert {workers for _, workers in epochs} == {1, 2, 4}
    for workers in (1, 2, 4):
        epoch = epochs["allreduce", workers]
        assert epoch["epoch_s"] == pytest.approx(0.1 * samples / BATCH, rel=1e-3)
        assert epoch["core_hours"] == pytest.approx(workers * epoch["epoch_s"] / 3600)
    assert epochs["tree_aggregate", 4]["epoch_s"] > 0.2 * samples / BATCH  # a job for each step, of 0.1 s at least
    assert (result["recommendation"]["mode"], result["recommendation"]["workers"]) == ("allreduce", 1)
    assert picture.stat().st_size > 0


@pytest.mark.long
def test_larger_batches_are_never_predicted_slower() -> None:
    """Interpolation caps the growth of the step time, whatever was measured."""
    result = sparkdl.plan(load(CONF, [CLASSES, *FREE]), workers=(1,))
    assert [row.batch_size for row in result.batches] == [64, 128, 256, 512]
    assert result.batches[0].epoch_s == pytest.approx(result.epoch_s(result.mode, 1))
    assert all(more.epoch_s <= 1.01 * less.epoch_s for less, more in itertools.pairwise(result.batches))
    assert "training.batch_size" in str(result)


@pytest.mark.long
def test_plan_uses_cluster_measurements(spark: SparkSession, digits: tuple[DataFrame, DataFrame]) -> None:
    result = sparkdl.plan(load(CONF, [CLASSES]), digits[0], workers=(2, 8))
    conditions = result.conditions
    assert (conditions.slots, conditions.cpus, conditions.per_host) == (2, 1, 2)
    assert conditions.links.within is not None
    assert conditions.job_s is not None
    assert result.workers <= 2
    assert tomllib.loads(result.recommended_config_toml) == {
        "strategy": {"name": result.mode},
        "training": {"workers": result.workers},
    }
    text = str(result)
    assert "measured with 2 tasks on 1 host" in text
    assert result.recommendation_reason in text


@pytest.mark.long
def test_only_a_known_cluster_runs_out_of_slots() -> None:
    result = replace(sparkdl.plan(load(CONF, [CLASSES, *FREE]), workers=(1, 2)), workers=1)
    first, second = result.rows[result.mode]
    result = replace(result, rows={result.mode: [first, second._replace(samples_per_s=2 * first.samples_per_s)]})
    assert "would not shorten the whole fit" in result.recommendation_reason
    full = replace(result, conditions=result.conditions._replace(slots=1))
    assert "no more task slots" in full.recommendation_reason


def test_virtual_workers_exclude_unsupported_strategies() -> None:
    config = load(CONF, [CLASSES, "simulate.compute_s=0.1", *FREE, "training.virtual_workers=4"])
    result = sparkdl.plan(config)
    assert list(result.rows) == ["allreduce", "tree_aggregate"]
    assert [row.workers for row in result.rows["allreduce"]] == [1, 2, 4]


@pytest.mark.long
def test_model_too_large_for_one_task_is_pipelined(
    digits: tuple[DataFrame, DataFrame], monkeypatch: pytest.MonkeyPatch
) -> None:
    """About 8 million parameters at 20 bytes need 160 MB, in two large layers."""
    monkeypatch.setattr("sparkdl.planner.spark.find_min_task_memory", lambda *_: (BASE_BYTES + 100 * 10**6, "a host"))
    wide = '{kind="dense",units=2000}'
    layers = f'model.layers=["flatten",{wide},{wide},{wide},{{kind="dense",units=10}}]'
    result = sparkdl.plan(load(CONF, [CLASSES, layers, "training.batch_size=16"]), digits[0], workers=(2, 4))
    assert list(result.rows) == ["model_parallel"]
    assert [row.workers for row in result.rows["model_parallel"]] == [2, 4]
    expected = {"strategy": {"name": "model_parallel", "pipeline": 2}, "training": {"workers": 2}}
    assert tomllib.loads(result.recommended_config_toml) == expected
    assert "each of which holds a part of the model" in str(result)


def plan_with_memory_limit(memory_gb: float) -> TrainingPlan:
    """Plan a model with two layers of 4 million parameters. With gradients and Adam's state, each takes 64 MB."""
    wide = '{kind="dense",units=2000}'
    layers = f'model.layers=["flatten",{wide},{wide},{wide},{{kind="dense",units=10}}]'
    config = load(CONF, [CLASSES, layers, "simulate.compute_s=0.1"])
    return sparkdl.plan(replace(config, strategy=ModelParallel("auto", memory_gb=memory_gb)), workers=(2,))


def test_memory_gb_excludes_strategies_that_replicate_the_model() -> None:
    assert plan_with_memory_limit(1.0).mode == "allreduce"
    limited = plan_with_memory_limit(0.1)
    assert (list(limited.rows), limited.mode, limited.stages) == (["model_parallel"], "model_parallel", {2: 2})
    with pytest.raises(ValueError, match=r"one of the simulated counts \[2\]; got 1"):
        limited.epoch_s("model_parallel", 1)
    with pytest.raises(sparkdl.errors.ConfigError, match=r"only 0\.01 GB .* raise strategy\.memory_gb"):
        plan_with_memory_limit(0.01)


def test_dynamic_allocation_keeps_all_strategies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        planning,
        "build_cluster_profile_from_config",
        lambda *args: build_cluster_profile_from_config(*args)._replace(dynamic=True),
    )
    assert tuple(sparkdl.plan(load(CONF, [CLASSES, "simulate.compute_s=0.1"]), workers=(2,)).rows) == planning.MODES


def test_layer_too_large_for_a_task_is_rejected(digits: tuple[DataFrame, DataFrame]) -> None:
    config = load(CONF, [CLASSES, "model.hidden=1000000000"])
    with pytest.raises(sparkdl.errors.ConfigError, match="model_parallel"):
        sparkdl.plan(config, digits[0])


def test_step_times_are_interpolated_and_extrapolated() -> None:
    """Gradients take longer with more rows than were tried; the update does not."""
    at = interpolate_step_times(
        {rows: StepTime(s, 0.3, {"dense_0": s / 2}) for rows, s in ((1, 0.1), (4, 0.4), (16, 1.0))}
    )
    result = [at(rows) for rows in (1, 2, 10, 16, 64)]
    assert [step.gradient_s for step in result] == pytest.approx([0.1, 0.2, 0.7, 1.0, 4.0])
    assert [step.layers["dense_0"] for step in result] == pytest.approx([0.05, 0.1, 0.35, 0.5, 2.0])
    assert {step.update_s for step in result} == {0.3}


def test_timing_outliers_are_capped() -> None:
    """Step time must not fall with the batch size, or grow faster than it."""
    at = interpolate_step_times({rows: StepTime(seconds) for rows, seconds in ((1, 0.5), (2, 0.1), (4, 0.9), (8, 0.3))})
    assert [at(rows).gradient_s for rows in (1, 2, 4, 8)] == pytest.approx([0.1, 0.1, 0.2, 0.3])


def test_bottleneck_starts_where_it_doubles_the_step_time() -> None:
    """Compute T = 0.1 + 1 / n falls below communication (0.25) at n = 7. n T reaches twice 1.1 at n = 12."""
    rows = [scaling(n, 0.1 + 1 / n, 0.35 + 1 / n) for n in (1, 2, 4, 8, 16)]
    result = find_bottlenecks({"allreduce": rows}, fixed_global_batch=True)
    assert [(limit.name, limit.workers) for limit in result] == [
        ("exchange between workers", 8),
        ("small matrix products", 16),
        ("reading", None),
    ]
