"""Tests for the `sparkdl simulate` command."""

from __future__ import annotations

import argparse
import json
import re
import sys
from pathlib import Path
from typing import Any

import pytest

from sparkdl.__main__ import main
from sparkdl.cli.command import parse_worker_counts
from sparkdl.comm.compress import TopK
from sparkdl.comm.cost import COSTS, LinkCost
from sparkdl.config import load
from sparkdl.errors import DataError
from sparkdl.planner.local_step import StepTime, measure_step_time
from sparkdl.planner.scaling import ScalingEstimate, format_scaling_table, simulate_scaling
from sparkdl.planner.task import build_benchmark_fit_spec
from sparkdl.simulate.cluster import Cluster, ComputeTimeModel
from sparkdl.simulate.hogwild import SimulatedHogwild
from sparkdl.simulate.run import simulate
from sparkdl.simulate.synchronous import SimulatedDriverAggregation
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging
from sparkdl.strategies.registry import STRATEGIES
from tests import catalogue

ROOT = Path(__file__).resolve().parents[3]
CONF = str(ROOT / "conf" / "digits-allreduce.toml")
FIXED_COMPUTE = ["--set", 'data.classes=["0","1","2","3","4","5","6","7","8","9"]', "--set", "simulate.compute_s=0.1"]
NBYTES = 4 * (9 * 16 + 16 + 9 * 16 * 32 + 32 + 2 * 2 * 32 * 64 + 64 + 64 * 10 + 10)  # weights of the network in CONF


@pytest.fixture(autouse=True)
def _few_timed_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sparkdl.planner.local_step.MIN_TOTAL_S", 0.0)


def rows(capsys: pytest.CaptureFixture[str], *args: str) -> list[dict[str, float]]:
    assert main(["simulate", *args, "--json"]) == 0
    result: list[dict[str, float]] = json.loads(capsys.readouterr().out)
    return result


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("8,64,512", [8, 64, 512]),
        ("8", [8]),
        ("8..4096", [8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096]),
        ("3..13", [3, 6, 12]),
        ("4..16:4,1", [1, 4, 8, 12, 16]),
    ],
)
def test_worker_count_ranges_are_parsed(text: str, expected: list[int]) -> None:
    assert parse_worker_counts(text) == expected


@pytest.mark.parametrize("text", ["", "0", "eight", "8..4", "1..9:0", "70000", "8,,9", "-3", "1:2"])
def test_invalid_worker_counts_are_rejected(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match="takes numbers of workers"):
        parse_worker_counts(text)
    with pytest.raises(SystemExit) as error:
        main(["simulate", CONF, f"--workers={text}"])
    assert error.value.code == 2
    assert "takes numbers of workers from 1 to 65,536" in capsys.readouterr().err


def test_ring_step_time_matches_the_formula(capsys: pytest.CaptureFixture[str]) -> None:
    ring = ["--set", "strategy.algorithm=ring", "--set", "strategy.bucket_mb=0", "--set", "simulate.gbit_s=1"]
    link = LinkCost(50e-6, 8e-9, 1e-10)
    for row in rows(capsys, CONF, *FIXED_COMPUTE, *ring, "--workers", "1,8,64"):
        size = int(row["workers"])
        step_s = 0.1 + COSTS["ring"](size, NBYTES, link, 1)
        assert row["steps_per_s"] == pytest.approx(1 / step_s, rel=0.01)
        assert row["samples_per_s"] == pytest.approx(64 / step_s, rel=0.01)  # the minibatch of all workers
        assert row["efficiency"] == pytest.approx(0.1 / step_s, rel=0.01)
        assert row["sent_mb"] == pytest.approx(2 * (size - 1) / size * NBYTES / 1e6, rel=0.01)
        assert (row["staleness_mean"], row["staleness_max"]) == (0, 0)


def test_fixed_rows_per_worker_scale_the_global_batch(capsys: pytest.CaptureFixture[str]) -> None:
    one, many = rows(capsys, CONF, *FIXED_COMPUTE, "--workers", "1,16", "--set", "simulate.rows=32")
    assert one["samples_per_s"] == pytest.approx(320)
    assert many["samples_per_s"] == pytest.approx(16 * 32 * many["steps_per_s"])
    assert many["efficiency"] == pytest.approx(many["samples_per_s"] / 16 / one["samples_per_s"])


def test_workers_beyond_virtual_workers_are_idle(capsys: pytest.CaptureFixture[str]) -> None:
    few, many = rows(capsys, CONF, *FIXED_COMPUTE, "--workers", "4,16", "--set", "training.virtual_workers=4")
    assert many["steps_per_s"] == few["steps_per_s"]
    assert many["efficiency"] == pytest.approx(few["efficiency"] / 4)


def test_link_file_overrides_the_simulate_section(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    path = tmp_path / "links.toml"
    path.write_text("[between]\nalpha_us = 1000\ngbit_s = 1\n[within]\nalpha_us = 1\ngbit_s = 100\n")
    slow = ["--set", f"simulate.link_file={path}"]
    ring = ["--set", "strategy.algorithm=ring", "--set", "strategy.bucket_mb=0", "--workers", "8"]
    (apart,) = rows(capsys, CONF, *FIXED_COMPUTE, *ring, *slow)
    (together,) = rows(capsys, CONF, *FIXED_COMPUTE, *ring, *slow, "--set", "simulate.per_host=8")
    expected = 0.1 + COSTS["ring"](8, NBYTES, LinkCost(1e-3, 8e-9, 1e-10), 1)
    assert 1 / apart["steps_per_s"] == pytest.approx(expected, rel=0.01)
    assert 1 / together["steps_per_s"] == pytest.approx(0.1, rel=0.01)


def test_compute_time_follows_the_per_worker_batch(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    timings = {size: StepTime(0.01 + 0.001 * size) for size in (1, 1024)}
    monkeypatch.setattr("sparkdl.planner.conditions.measure_step_time_by_batch_size", lambda task: timings)
    measured = [arg.replace("compute_s=0.1", "compute_s=0") for arg in FIXED_COMPUTE]
    one, many = rows(capsys, CONF, *measured, "--workers", "1,64", "--set", "training.batch_size=1024")
    assert (one["local_step_s"], many["local_step_s"]) == pytest.approx((1.034, 0.026))
    assert one["efficiency"] == pytest.approx(1, rel=1e-6)
    assert many["efficiency"] < 1
    assert many["samples_per_s"] == pytest.approx(1024 * many["steps_per_s"])


@pytest.mark.parametrize("schedule", ["on_plateau", "cosine", "one_cycle"])
def test_step_can_be_measured_with_a_stateful_schedule(schedule: str) -> None:
    task = build_benchmark_fit_spec(load(ROOT / "conf" / "wine.toml", [f"schedule.name={schedule}"]))
    assert measure_step_time(task, 4).update_s > 0


@pytest.mark.parametrize("name", ["digits", "wine"])
def test_model_shape_is_inferred_from_the_data(name: str) -> None:
    """From the data, read here: 10 classes of digits, 3 cultivars of wine with 13 features."""
    config = load(ROOT / "conf" / f"{name}.toml")
    task = build_benchmark_fit_spec(config)
    model = task.model
    assert (model.in_shape, model.out_shape) == {"digits": ((8, 8, 1), (10,)), "wine": ((13,), (3,))}[name]
    step = measure_step_time(task, 4)
    assert step.gradient_s > 0
    assert step.update_s > 0
    assert step.layers.keys() == {child.name for child in model.net.children(model.in_shape)}
    assert sum(step.layers.values()) == pytest.approx(step.gradient_s)


def test_regression_and_token_models_can_be_simulated(tmp_path: Path) -> None:
    text = """
        [data]
        train = "none"
        synthetic = 10
        features = ["x"]
        label = "y"
        shape = [6]
        [model]
        layers = [{ kind = "embedding", size = 5, dim = 3 }, "flatten", { kind = "dense", units = 10 }]
        [loss]
        name = "mse"
        [training]
        accumulate = 2
    """
    path = tmp_path / "c.toml"
    path.write_text(text)
    config = load(path)
    task = build_benchmark_fit_spec(config)
    assert task.model.out_shape == (10,)
    assert measure_step_time(task, 3).gradient_s > 0


def test_data_is_not_needed_if_shape_and_classes_are_given(capsys: pytest.CaptureFixture[str]) -> None:
    conf = str(ROOT / "conf" / "mnist.toml")
    with pytest.raises(DataError, match=r"Set data\.shape and data\.classes to skip reading it"):
        build_benchmark_fit_spec(load(conf, ["data.train=nowhere"]))
    assert main(["simulate", conf, "--workers=2", "--set", "data.train=nowhere"]) == 3
    assert capsys.readouterr().err.startswith("error: Cannot infer the model's shape from data.train: ")
    assert len(rows(capsys, conf, *FIXED_COMPUTE, "--workers=2", "--set", "data.train=nowhere")) == 1


# ---- several configurations, a table, a picture


def test_several_configurations_in_one_table(capsys: pytest.CaptureFixture[str]) -> None:
    confs = [str(ROOT / "conf" / f"digits{mode}.toml") for mode in ("", "-allreduce", "-averaging", "-gossip")]
    assert main(["simulate", *confs, *FIXED_COMPUTE, "--workers", "2,8"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 1 + 4 * 2
    heads = ["workers", "steps/s", "samples/s", "MB/step", "staleness", "waiting", "efficiency"]
    assert re.split(r"  +", lines[0].strip()) == heads
    assert lines[3].startswith("digits-allreduce        2  ")
    assert re.search(r"8 +[\d.]+ +[\d.]+ +[\d.]+ +1.5 / 3 +0% +[\d.]+%  #+$", lines[6])
    same = [confs[0], str(Path(confs[0]).parent / ".." / "conf" / "digits.toml")]
    assert main(["simulate", *same, *FIXED_COMPUTE, "--workers=2"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]] == same


def test_single_configuration_has_no_name_column() -> None:
    row = ScalingEstimate("a", 8, 0.1, 9.5, 12_345.6, 0.951, 0.02, 3.5, 7, 0.049)
    first, second = format_scaling_table([row]).splitlines()
    assert first == "workers  steps/s  samples/s  MB/step  staleness  waiting  efficiency"
    assert second == "      8      9.5     12,346     0.02    3.5 / 7       5%       95.1%  ###################"
    assert format_scaling_table([row._replace(efficiency=40.0)]).endswith("#" * 30)  # the bar length is capped


@pytest.mark.parametrize("form", [pytest.param("png", marks=pytest.mark.long), "svg"])
def test_plot_is_written(tmp_path: Path, form: str, capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("matplotlib")
    from sparkdl.planner.plot import plot

    path = tmp_path / f"plot.{form}"
    other = str(ROOT / "conf" / "digits-gossip.toml")
    assert (
        main(
            [
                "simulate",
                CONF,
                other,
                *FIXED_COMPUTE,
                "--workers",
                "1,4",
                "--plot",
                str(path),
                "--set",
                "simulate.steps=2",
            ]
        )
        == 0
    )
    assert path.read_bytes().startswith({"png": b"\x89PNG", "svg": b"<?xml"}[form])
    assert capsys.readouterr().out.endswith(f"plot: {path}\n")
    result = [ScalingEstimate(name, n, 0.1, 9.0, 64.0 * n, 0.9, 0.1, 0, 0, 0) for name in "ab" for n in (1, 8, 64)]
    fig = plot(result)
    left, right = fig.axes
    for ax in (left, right):
        assert (ax.get_xscale(), ax.get_xlabel()) == ("log", "workers")
        assert [t.get_text() for t in ax.get_xticklabels()] == ["1", "8", "64"]
    assert (left.get_ylabel(), right.get_ylabel()) == ("samples / s", "efficiency (%)")
    assert [t.get_text() for t in fig.legends[0].get_texts()] == ["a", "b", "linear scaling"]
    assert right.lines[0].get_ydata().tolist() == [90.0, 90.0, 90.0]


def test_missing_matplotlib_still_prints_the_table(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert main(["simulate", CONF, *FIXED_COMPUTE, "--workers=2", "--plot", "x.png"]) == 1
    said = capsys.readouterr()
    assert "workers  steps/s" in said.out
    assert re.fullmatch(r"error: Plotting requires matplotlib .* pip install matplotlib\n", said.err)


@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        (["nowhere.toml"], 2, "error: nowhere.toml: cannot be read: No such file or directory.\n"),
        (
            [CONF, "--set", "simulate.gbits=3"],
            2,
            f"error: {CONF}: unknown key simulate.gbits; did you mean simulate.gbit_s?\n",
        ),
        ([CONF, "--set", "simulate.cv=-1"], 2, f"error: {CONF}: simulate.cv must be a number >= 0; got -1.\n"),
        ([CONF, "--set", "simulate.link_file=no.json"], 2, "no.json: cannot be read: No such file or directory.\n"),
        ([CONF, *FIXED_COMPUTE, "--plot", f"{CONF}/x.png"], 1, "The plot cannot be written"),
        (
            [CONF, *FIXED_COMPUTE, "--set", "strategy.algorithm=hierarchical", "--set", "simulate.steps=0"],
            2,
            "simulate.steps",
        ),
    ],
)
@pytest.mark.quick_sample
def test_errors_are_reported_in_one_line(
    args: list[str], code: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    if "--plot" in args:
        pytest.importorskip("matplotlib")
    assert main(["simulate", *args, "--workers=2"]) == code
    said = capsys.readouterr().err
    assert (
        message in said if message != "--set" else "unknown key simulate.gbits; did you mean simulate.gbit_s?" in said
    )
    assert said.count("\n") == 1
    assert "Traceback" not in said


def test_missing_command_prints_the_available_commands(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as error:
        main([])
    assert error.value.code == 2
    assert "COMMAND" in capsys.readouterr().err


# ---- what strategies are to the simulator


@pytest.mark.long
@pytest.mark.parametrize("case", [*catalogue.STRATEGIES, *catalogue.RELAXED, *catalogue.FREE], ids=lambda case: case.id)
def test_every_strategy_can_be_simulated(case: Any) -> None:
    assert type(case.strategy) in STRATEGIES.values()
    # Every bucket is simulated, and those in the catalogue hold about 100 bytes.
    model_bytes = 4e3 if case.id.endswith("-buckets") else 4e6
    for workers in (1, 2, 8):
        mode = case.strategy.simulated(workers)
        report = simulate(mode, Cluster(workers), ComputeTimeModel(0.1), model_bytes, steps=8, slots=2)
        assert 0 < report.throughput.efficiency <= 1.0001
        # A single worker still sends to a driver or server. Hogwild workers never send.
        is_centralized = isinstance(mode, SimulatedDriverAggregation) or "colocated=False" in repr(mode)
        sends = not isinstance(mode, SimulatedHogwild) and (is_centralized or workers > 1)
        assert (report.throughput.sent_bytes > 0) is sends


def test_strategies_map_to_their_simulated_counterparts() -> None:
    from sparkdl.simulate.gossip import SimulatedGossip
    from sparkdl.simulate.synchronous import SimulatedAllReduce, SimulatedAveraging, SimulatedDriverAggregation

    assert AllReduce("ring", bucket_mb=2).simulated(8) == SimulatedAllReduce("ring", 2 << 20)
    assert AllReduce().simulated(8) == SimulatedAllReduce("auto", None)
    assert AllReduce(shard_optimizer=True).simulated(8) == SimulatedAllReduce("ring")
    assert AllReduce(compressor=TopK(0.1)).simulated(8) == SimulatedAllReduce("auto", None, TopK(0.1))
    assert ModelAveraging(period=5, optimizer_state="average").simulated(8) == SimulatedAveraging(5, "auto", slots=True)
    driven = ModelAveraging(period=5, optimizer_state="average", through="driver").simulated(8)
    assert driven == SimulatedDriverAggregation(0.1, 120e6, 5, slots=True)
    assert Gossip(period=3, listen=7).simulated(8) == SimulatedGossip(Gossip().topology, 3, listen=7)


def test_results_follow_the_requested_worker_counts() -> None:
    config = load(CONF, [arg for arg in FIXED_COMPUTE if arg != "--set"])
    result = list(simulate_scaling("x", config, [2, 4]))
    assert [(row.name, row.workers) for row in result] == [("x", 2), ("x", 4)]
