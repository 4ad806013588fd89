"""Measures a Spark cluster for a plan, by small jobs on its executors as they are."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from pyspark import SparkContext
from pyspark.sql import DataFrame, SparkSession

from sparkdl.backends.rendezvous import toward_driver
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.comm import TransportOptions
from sparkdl.comm.cost import LinkCost
from sparkdl.config import Config, LinkConfig, LinksConfig
from sparkdl.data.spark.session import is_connect
from sparkdl.doctor.checks import task_memory
from sparkdl.doctor.network import NetworkTrial
from sparkdl.doctor.tasks import busy_slots, container_bytes, facts_of, run, settled_slots, task_cpus, trials_of
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.nn import Sequential
from sparkdl.planner.conditions import Conditions
from sparkdl.planner.local_step import (
    StepTime,
    interpolated,
    measured_layers,
    measured_step,
    middle,
    needed_bytes,
    timed,
)
from sparkdl.train import Task

__all__ = ["measured", "session_of"]

JOBS = 10  # that do nothing, to time Spark itself
DOCTOR = "jobs/doctor.py says more, and what to change"


def measured(spark: SparkSession, config: Config, task: Task) -> Conditions:
    """The conditions on the session's cluster, with a task in each of its free slots.

    Where there is one host only, links between hosts are those that [simulate] supposes. Errors: TrainingError where
    tasks cannot run, ConfigError where the network cannot be measured, or does not fit a task.
    """
    context, backend = spark.sparkContext, SparkBackend(spark)
    slots = settled_slots(backend, config.training.workers)
    tasks = (slots.tasks or 0) - busy_slots(context)
    if slots.dynamic:  # executors start with the first job
        tasks = max(tasks, 1)
    if tasks < 1:
        raise TrainingError(f"the cluster has no free task slot to measure: {DOCTOR}.")
    facts = facts_of(context, tasks)
    memory = task_memory(facts, container_bytes(context))
    memory_bytes = None if memory is None else memory[0]
    steps = run(context, partial(_steps, _measure(task, memory_bytes), task), tasks)
    network = getattr(config.strategy, "network", TransportOptions())
    trials = [] if slots.dynamic else trials_of(context, tasks, toward_driver(network, backend.driver_host))
    if trials and trials[0].separated:
        raise TrainingError(f"{trials[0].separated}. {DOCTOR}.")
    hosts = len({fact.host for fact in facts})
    where = "1 host; others and their links are supposed" if hosts == 1 else f"{hosts} hosts"
    return Conditions(
        interpolated({rows: middle([each[rows] for each in steps]) for rows in set.intersection(*map(set, steps))}),
        _links(config, trials),
        -(-tasks // hosts),
        f"measured with {tasks} tasks on {where}",
        tasks,
        slots.dynamic,
        task_cpus(context),
        _job_s(context, tasks),
        memory_bytes,
    )


def _measure(task: Task, memory_bytes: int | None) -> Callable[[Task, int], StepTime]:
    """How a task measures a local step in its memory. Errors: ConfigError for a layer that it cannot hold."""
    size, net = task.model.layout.size, task.model.net
    if memory_bytes is None or needed_bytes(task, size) <= memory_bytes:
        return measured_step
    children = list(net.children(task.model.in_shape)) if isinstance(net, Sequential) else []
    layers = [child.layer.cost(child.in_shape).parameters for child in children]
    needed = needed_bytes(task, max(layers, default=size))
    if needed <= memory_bytes:
        return measured_layers
    what = "the largest layer" if layers else "this network, which is no Sequential that stages could share,"
    raise ConfigError(
        f"{what} takes {needed / 1e9:.1f} GB of a worker with weights, gradients and optimizer; a task has "
        f"{memory_bytes / 1e9:.1f} GB. Give tasks more memory, or split large layers with strategy.name = "
        '"model_parallel" and strategy.tensor.'
    )


def _steps(
    measure: Callable[[Task, int], StepTime], task: Task, numbers: Iterable[int]
) -> Iterator[dict[int, StepTime]]:
    """Yields what `timed` finds in one task."""
    list(numbers)  # a task that leaves input unread costs its worker
    yield timed(task, measure)


def _links(config: Config, trials: Sequence[NetworkTrial]) -> LinksConfig:
    supposed = config.simulate.link
    if not trials:
        return LinksConfig(supposed)
    between, within = trials[0].between, trials[0].within
    return LinksConfig(
        supposed if between is None else _link(between),
        None if within is None else _link(within),
    )


def _link(cost: LinkCost) -> LinkConfig:
    return LinkConfig(cost.alpha * 1e6, 8e-9 / cost.beta, cost.gamma)


def _job_s(context: SparkContext, tasks: int) -> float:
    """Seconds of a job that does nothing: the fastest of several, since the first ones meet a cold JVM."""
    laps = []
    for _ in range(JOBS):
        start = time.perf_counter()
        run(context, _nothing, tasks)
        laps.append(time.perf_counter() - start)
    return min(laps)


def _nothing(numbers: Iterable[int]) -> Iterator[int]:
    return iter(list(numbers))


def session_of(data: Any) -> SparkSession | None:
    """The session of a DataFrame; None for other data. Errors: ConfigError for one of Spark Connect."""
    if not isinstance(data, DataFrame):
        return None
    if is_connect(data.sparkSession):
        raise ConfigError("a cluster is measured from inside: run jobs/plan.py there by spark-submit.")
    return data.sparkSession
