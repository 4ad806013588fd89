"""A fit that cannot fit in memory is refused before its weights exist, and the suggested value is accepted."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.backends import LocalBackend
from sparkdl.backends.base import TaskSlots
from sparkdl.errors import ConfigError
from sparkdl.fitting.plan import memory as _memory
from tests.support.task_cases import CASES as TASKS
from tests.support.task_cases import make_answers

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = 64
DATA = pa.table({"c": [f"id{i} word" for i in range(ROWS)], "u": np.arange(ROWS) / 7, "y": np.arange(ROWS) % 2})


class Started(Exception):
    """The fit passed the check."""


@pytest.fixture(autouse=True)
def _small_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_memory, "available_memory", lambda: 20_000_000)
    monkeypatch.setattr(_memory, "MIN_CHECKED_BYTES", 0)


def start(net: Any = "tabular", columns: Any = None, **options: Any) -> None:
    def stop(_: object) -> None:
        raise Started

    spec = sparkdl.DataSpec(("c", "u"), "y", columns=columns or {})
    sparkdl.fit(DATA, net, spec, on_start=stop, **{"workers": 1} | options)


CASES = {
    "data.columns.c.hash": (10**8, lambda n: start(columns={"c": {"kind": "category", "hash": n}})),
    "data.columns.c.hash, text": (10**9, lambda n: start(columns={"c": {"kind": "text", "hash": n}})),
    "data.columns.c.dim": (65_536, lambda n: start(columns={"c": {"kind": "category", "dim": n}})),
    "data.columns.u.bins": (10**6, lambda n: start(columns={"u": {"kind": "number", "scale": "bins", "bins": n}})),
    "model.dim": (50_000, lambda n: start({"name": "tabular", "dim": n})),
    "model.hidden": (10**5, lambda n: start({"name": "mlp", "hidden": [n, n]})),
    "model.members": (10**6, lambda n: start({"name": "tabular", "members": n})),
}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.quick_sample
def test_error_names_the_key_and_a_value_that_fits(name: str) -> None:
    value, fit = CASES[name]
    with pytest.raises(ConfigError, match=r"needs at least .*weights .*optimizer state .*20\.0 MB is avail") as error:
        fit(value)
    suggestion = re.search(rf"{name.partition(',')[0]}\)? from {value:,} to ([\d,]*\d)", str(error.value))
    assert suggestion, error.value
    with pytest.raises(Started):
        fit(int(suggestion[1].replace(",", "")))


def test_classes_are_named() -> None:
    with pytest.raises(ConfigError, match="number of classes or targets from 10,000"):
        start({"name": "mlp", "hidden": [512]}, classes=range(10_000))


@pytest.mark.parametrize(
    "relief",
    [
        {"strategy": {"name": "allreduce", "shard_tables": True}},
        {"strategy": "model_parallel"},
        {"strategy": "allreduce", "freeze": ["c/E"]},
    ],
    ids=["sharded", "partitioned", "frozen"],
)
@pytest.mark.quick_sample
def test_only_the_copies_that_exist_are_counted(relief: dict[str, Any]) -> None:
    columns = {"c": {"kind": "category", "hash": 65_000, "dim": 16}}  # 4.2 MB
    with pytest.raises(ConfigError, match="the driver and 2 workers"):
        start("mlp", columns, workers=2, strategy="allreduce")
    with pytest.raises(Started):
        start("mlp", columns, workers=2, **relief)


class Wide(LocalBackend):
    """Threads that stand for a host with many task slots."""

    def __init__(self, slots: int) -> None:
        super().__init__()
        self.count = slots

    def slots(self) -> TaskSlots:
        return TaskSlots(self.count, within="process")


def start_language_model(monkeypatch, memory, slots, **options):
    """Start a default fit that uses as many slots as its batches allow, and return its description."""

    def choose_most(cluster, task, workload):
        return min(cluster.most, task.training.batch_size), "all slots pay"

    def stop(fit_spec, *_, **__):
        raise Started(fit_spec)

    monkeypatch.setattr(_memory, "available_memory", lambda: memory)
    monkeypatch.setattr("sparkdl.fitting.plan.workers._choose_paying_count", choose_most)
    monkeypatch.setattr("sparkdl.fitting.run.execution.train_on_shards", stop)
    spec = {"features": ["prompt"], "label": "y", "valid_fraction": 0.0}
    with pytest.raises(Started) as started:
        sparkdl.fit(make_answers(4096, 0), TASKS["generation"].model["name"], spec, backend=Wide(slots), **options)
    return started.value.args[0]


@pytest.mark.long
@pytest.mark.parametrize(("slots", "workers"), [(8, 8), (64, 16)])
def test_large_batches_run_in_the_least_memory_that_small_batches_need(monkeypatch, slots, workers):
    with pytest.raises(ConfigError, match="needs at least") as error:
        start_language_model(monkeypatch, 1, slots, optimizer={"lr": 1e-4})
    size, unit = re.search(r"at least ([\d.]+) (\w)B", str(error.value)).groups()
    memory = int(1.05 * float(size) * {"k": 1e3, "M": 1e6}[unit])
    assert start_language_model(monkeypatch, memory, slots, optimizer={"lr": 1e-4}).training.batch_size == 16
    tight = start_language_model(monkeypatch, memory, slots)
    assert (tight.training.batch_size, tight.training.microbatch_size) == (64, 1)
    assert len(tight.info.train_counts) == workers
    ample = start_language_model(monkeypatch, 100 * memory, slots)
    assert ample.training.microbatch_size > 8
    assert len(ample.info.train_counts) == slots
