"""Benchmarks of a Spark cluster's compute speed, network and job overhead, for planning."""

from __future__ import annotations

import timeit
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from pyspark.sql import SparkSession

from sparkdl.backends.rendezvous import select_interface_toward_driver
from sparkdl.comm import TransportOptions
from sparkdl.comm.cost import LinkCost
from sparkdl.config import Config
from sparkdl.config.sections import MeasuredNetworkSpeeds, NetworkLinkConfig
from sparkdl.doctor.checks import find_min_task_memory
from sparkdl.doctor.network import NetworkProbeResult
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.nn import Sequential
from sparkdl.planner import local_step
from sparkdl.planner._sparse_updates import resolve_embedding_updates
from sparkdl.planner.conditions import ClusterProfile
from sparkdl.read.source.opening import open_source
from sparkdl.spark.jobs import is_connect_session
from sparkdl.train import FitSpec

JOBS = 10  # empty jobs used to measure Spark's overhead
DOCTOR = "Run `sparkdl doctor` on the cluster for a diagnosis"


def measure_cluster(spark: SparkSession, config: Config, fit_spec: FitSpec) -> ClusterProfile:
    """Measure a cluster's compute and network speed, with as many Spark tasks as can start concurrently.

    If the cluster has one host, the network speed between hosts is taken from the [simulate] section.

    Raises:
        TrainingError: If tasks cannot run or cannot reach each other.
        ConfigError: If the model cannot be benchmarked, or one of its layers does not fit a task's memory.
    """
    # The Connect-only client package cannot import these.
    from sparkdl.backends.spark.allocation import get_task_memory_limit
    from sparkdl.backends.spark.classic.backend import SparkBackend
    from sparkdl.doctor.tasks import (
        count_running_tasks,
        inspect_executors,
        run_in_spark_tasks,
        run_network_probe,
        task_cpus,
        wait_for_slots,
    )

    context = spark.sparkContext
    backend = SparkBackend(spark)
    slots = wait_for_slots(backend, config.training.workers)
    tasks = (slots.tasks or 0) - count_running_tasks(context)
    if slots.dynamic:  # executors start with the first job
        tasks = max(tasks, 1)
    if tasks < 1:
        raise TrainingError(f"The cluster has no free task slot to run benchmarks in. {DOCTOR}.")
    facts = inspect_executors(context, tasks)
    memory = find_min_task_memory(facts, get_task_memory_limit(context))
    memory_bytes = None if memory is None else memory[0]
    fit_spec = resolve_embedding_updates(fit_spec, config.strategy)
    measure = partial(_measure_step_times_in_task, _choose_timing_method(fit_spec, memory_bytes), fit_spec)
    steps = run_in_spark_tasks(context, measure, tasks)
    network = getattr(config.strategy, "network", TransportOptions())
    trials = []
    if not (slots.dynamic and tasks == 1):
        trials = run_network_probe(context, tasks, select_interface_toward_driver(network, backend.driver_host))
    if trials and trials[0].separated:
        raise TrainingError(f"Cannot benchmark the network between Spark tasks: {trials[0].separated}. {DOCTOR}.")
    hosts = len({fact.host for fact in facts})
    where = "1 host; links between hosts are assumed" if hosts == 1 else f"{hosts} hosts"
    batch_sizes = set.intersection(*map(set, steps))
    medians = {rows: local_step.select_median_step_time([each[rows] for each in steps]) for rows in batch_sizes}
    return ClusterProfile(
        local_step.interpolate_step_times(medians),
        _derive_network_speeds(config, trials),
        -(-tasks // hosts),
        f"measured with {tasks} tasks on {where}",
        slots.capacity if slots.dynamic else tasks,
        slots.dynamic,
        task_cpus(context),
        _time_empty_job(partial(run_in_spark_tasks, context, _run_empty_task, tasks)),
        memory_bytes,
    )


def _choose_timing_method(fit_spec: FitSpec, memory_bytes: int | None) -> Callable[[FitSpec, int], local_step.StepTime]:
    """Return a function that times a training step: on the whole model if it fits in memory, else layer by layer.

    Raise ConfigError if even the largest layer does not fit.
    """
    size = fit_spec.model.layout.size
    net = fit_spec.model.net
    if memory_bytes is None or local_step.estimate_worker_bytes(fit_spec, size) <= memory_bytes:
        return local_step.measure_step_time
    children = list(net.children(fit_spec.model.in_shape)) if isinstance(net, Sequential) else []
    layers = [child.layer.estimate_cost(child.in_shape).parameters for child in children]
    needed = local_step.estimate_worker_bytes(fit_spec, max(layers, default=size))
    if needed <= memory_bytes:
        return local_step.measure_step_time_by_layer
    subject = "The largest layer" if layers else "This network is not a Sequential, so it cannot be split. It"
    raise ConfigError(
        f"{subject} needs {needed / 1e9:.1f} GB for weights, gradients and optimizer state; a task has "
        f"{memory_bytes / 1e9:.1f} GB. Give tasks more memory, or split large layers with strategy.name = "
        '"model_parallel" and strategy.tensor.'
    )


def _measure_step_times_in_task(
    measure: Callable[[FitSpec, int], local_step.StepTime], fit_spec: FitSpec, partition: Iterable[int]
) -> Iterator[dict[int, local_step.StepTime]]:
    """Measure the step time by batch size inside one Spark task."""
    list(partition)  # Spark does not reuse a Python worker that leaves its input unread
    yield local_step.measure_step_time_by_batch_size(fit_spec, measure)


def _derive_network_speeds(config: Config, probes: Sequence[NetworkProbeResult]) -> MeasuredNetworkSpeeds:
    assumed = config.simulate.link
    if not probes:
        return MeasuredNetworkSpeeds(assumed)
    probe = probes[0]
    between = assumed if probe.between is None else _to_network_speed_config(probe.between)
    within = None if probe.within is None else _to_network_speed_config(probe.within)
    return MeasuredNetworkSpeeds(between, within)


def _to_network_speed_config(cost: LinkCost) -> NetworkLinkConfig:
    return NetworkLinkConfig(cost.alpha * 1e6, 8e-9 / cost.beta, cost.gamma)


def _time_empty_job(run_job: Callable[[], object]) -> float:
    """Return the duration of the fastest of several empty Spark jobs. The first ones warm up the JVM."""
    return min(timeit.repeat(run_job, number=1, repeat=JOBS))


def _run_empty_task(partition: Iterable[int]) -> Iterator[int]:
    return iter(list(partition))


def get_session(data: Any) -> SparkSession | None:
    """Return a Spark DataFrame's session, or None for other data. Raise ConfigError for Spark Connect."""
    spark: SparkSession | None = open_source(data).spark
    if spark is not None and is_connect_session(spark):
        raise ConfigError("Planning cannot benchmark a cluster over Spark Connect. Use `sparkdl submit plan` instead.")
    return spark
