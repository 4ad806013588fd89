"""Simulated fits on 16 hosts of 16 cores, from step times that are measured on real rows."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import sparkdl
from bench.data.folder import require_data
from bench.scaling._fits import Problem, load_clicks, load_large_table
from bench.scaling._idle_share import compute_idle_share, read_cpu_times
from sparkdl import Callback
from sparkdl.backends.base import TaskSlots
from sparkdl.comm.cost import LinkCost
from sparkdl.data import ShardReader
from sparkdl.fitting.arguments.request import FitRequest, resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.plan.training_plan import FitPlan, plan_for_data
from sparkdl.fitting.plan.workers import describe_cluster
from sparkdl.fitting.plan.workload import Workload, estimate_start_s, find_frozen_parameters, measure_workload
from sparkdl.fitting.shards.dataset import Dataset, read_data
from sparkdl.optim.muon import Ranks
from sparkdl.simulate.base import SimulationInputs
from sparkdl.simulate.cluster import Cluster, ComputeTimeModel
from sparkdl.simulate.collective import AllreduceSimulator
from sparkdl.simulate.exchange import simulate_synchronous_training
from sparkdl.strategies.allreduce.sparse_steps import MIN_RANKS_FOR_OWNERS
from sparkdl.train import FitSpec, ShardWorker, StepResult, StepRunner, StepVector, TrainingLoop, TrainState
from sparkdl.train.divided_muon import divide_orthogonalization, is_orthogonalization_divided
from sparkdl.train.read_ahead import read_ahead
from sparkdl.train.sparse.exchange import EmbeddingExchange

LARGE_TABLES = ("flights", "soccer")
MODELS = (*LARGE_TABLES, "clicks", "resnet20")
CORES_PER_HOST = 16
BIT_S = 10e9
PAYLOAD_SHARE = 1448 / 1514  # of an Ethernet frame; the rest is the headers of Ethernet, IP and TCP
ROW_NUMBER_BYTES = 8
SIMULATED_STEPS = 40
WITHIN_HOST = LinkCost(alpha=30e-6, beta=2.5e-10, gamma=1e-10)
TIMED_S = 2.0  # per batch size, by the planner's estimate
MIN_STEPS, MAX_STEPS = 4, 60
WARM_UP_STEPS = 2
LONGEST_STEP_S = 2.0  # longer steps are extrapolated in proportion to the rows


class Point(NamedTuple):
    """One planned fit. `speedup` compares its time, including the start of the workers, with one core's.

    `idle` is the idle share of the machine while the steps were timed, which keeps one core busy.
    """

    rows: int
    slots: int
    workers: int
    batch_size: int
    sparse: bool
    step_s: float
    estimated_step_s: float
    speedup: float
    idle: float


class _StepTimer(Callback):
    def __init__(self) -> None:
        self.ends: list[float] = []

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        self.ends.append(time.perf_counter())


class _TimedRank(StepRunner):
    """The steps of rank 0 under `AllReduce`, without their communication. This rank has Muon's costliest matrix."""

    def __init__(self, worker: ShardWorker, run: TrainState, workers: int) -> None:
        self.worker = worker
        self.run = run
        self.read_s: list[float] = []
        self._update_task = divide_orthogonalization(worker.task, Ranks(0, workers))
        self._sums = StepVector.empty(worker.task.model.layout, run.params.dtype)

    def step(self, epoch: int, index: int) -> StepResult:
        self.read_s.append(read_ahead(self.worker, epoch, index))
        exchange = EmbeddingExchange()
        part, gradient, _ = self.worker.compute_step_gradient(exchange, self.run.params, epoch, index, self._sums)
        return StepResult(gradient.apply(self._update_task, self.run), part.metrics, changed=part.rows)

    def evaluate(self, params: np.ndarray) -> np.ndarray:
        return self.worker.evaluate(params).metrics


def describe_link(bit_s: float) -> LinkCost:
    """Describe the link between hosts, given its nominal rate."""
    return LinkCost(alpha=100e-6, beta=8 / (PAYLOAD_SHARE * bit_s), gamma=1e-10)


def _simulate_row_exchange(task: FitSpec, cluster: Cluster, gradient_bytes: float) -> tuple[float, float]:
    """Return the bytes of a step's gradient that are allreduced, and the seconds of its other embedding traffic."""
    frozen = find_frozen_parameters(task, ())
    tables = [table for table in getattr(task.sparse_embeddings, "tables", ()) if frozen.isdisjoint(table.names)]
    if not tables:
        return gradient_bytes, 0.0
    workers = cluster.workers

    def count_rows(ranks: int) -> float:
        samples = task.training.batch_size * ranks / workers
        return sum(table.estimate_used_rows(task.info, samples) for table in tables)

    if workers < MIN_RANKS_FOR_OWNERS:  # two allgathers, of the counts and of the row numbers
        link = cluster.get_link_cost(0, workers - 1)
        return gradient_bytes, (workers - 1) * (2 * link.alpha + ROW_NUMBER_BYTES * count_rows(1) * link.beta)
    itemsize = np.dtype(task.training.dtype).itemsize
    shapes = task.model.layout.shapes()
    widths = [sum(math.prod(shapes[name][1:]) for name in table.names) for table in tables]
    # `RowRoutes` sends a row's number, value and gradient, and pads all rows to the widest.
    row_bytes = ROW_NUMBER_BYTES + 2 * itemsize * max(widths)
    seconds = 0.0
    for hop in range(workers.bit_length() - 1):
        # A group of ranks has merged its requests, and passes on the half that the partner group is closer to.
        group = 1 << hop
        link = cluster.get_link_cost(0, group)
        senders = 1 if group < cluster.per_host else cluster.per_host
        seconds += 4 * link.alpha + senders * count_rows(group) / (2 * group) * row_bytes * link.beta
    embedded = sum(table.size * width for table, width in zip(tables, widths, strict=True))
    return itemsize * (task.model.layout.num_trainable - embedded), seconds


def load_problem(name: str, folder: Path, sample_rows: int | None = None) -> tuple[Problem, int]:
    """Return the data of one of MODELS, and the row count that it stands for. `sample_rows` shortens tables."""
    if name in LARGE_TABLES:
        table = load_large_table(name)
        rows = len(table.train)
        if sample_rows is not None:
            table = table._replace(train=table.train.take(np.arange(0, rows, rows // sample_rows)))
        return table, rows
    if name == "clicks":
        clicks = load_clicks(folder, sample_rows or 1_000_000)
        spec = replace(clicks.spec, min_category_count=1)  # the vocabulary of ten times the rows
        return clicks._replace(spec=spec), 10_000_000
    images = sparkdl.DataSpec(["image"], "label", image="encoded", shape=(32, 32, 3), scale=1 / 255)
    return Problem(str(require_data("cifar10/train.parquet")), None, images, "resnet20", ""), 1_000_000


@contextmanager
def open_simulation(problem: Problem, **settings: Any) -> Iterator[Simulation]:
    """Read a problem's rows for the duration of a `with` block."""
    request = resolve_arguments(problem.train, problem.spec, FitSettings(problem.net, **settings))
    with read_data(request) as dataset:
        yield Simulation(request, dataset)


class Simulation:
    """Plans fits as `fit` would for more rows than the sample has, and simulates them."""

    def __init__(self, request: FitRequest, dataset: Dataset) -> None:
        self._request = replace(request, settings=replace(request.settings, loss=dataset.loss))
        self.dataset = dataset
        self._info = dataset.shards.info
        self._row_bytes = dataset.count_bytes() / (self._info.train_rows + self._info.valid_rows)
        self._time_steps = cache(self._measure_steps)

    def simulate(self, rows: int, slots: int) -> Point:
        """Simulate the default fit of `rows` rows on `slots` task slots."""
        plan = self.plan(rows, slots)
        step_s, idle = self._measure_and_simulate(rows, plan)
        alone_step_s, _ = self._measure_and_simulate(rows, self.plan(rows, 1))
        fit_s = estimate_start_s(plan.workers, "network") + plan.fit_spec.total_steps * step_s
        speedup = plan.fit_spec.total_steps * alone_step_s / fit_s
        workload = self.measure_workload(rows, plan)
        estimated_s = workload.estimate_step_s(plan.workers, "network")
        sparse = plan.fit_spec.sparse_embeddings is not None
        return Point(rows, slots, plan.workers, workload.batch_size, sparse, step_s, estimated_s, speedup, idle)

    def plan(self, rows: int, slots: int) -> FitPlan:
        """Plan the default fit of `rows` rows on `slots` task slots."""
        valid_rows = round(rows * self._info.spec.resolved_valid_fraction)
        info = replace(self._info, train_counts=(rows - valid_rows,), valid_counts=(valid_rows,))
        strategy, most = self._request.strategy.plan(0, TaskSlots(slots))
        cluster = describe_cluster(self._request, strategy, most, TaskSlots(slots))
        return plan_for_data(self._request, info, cluster, shard_bytes=round(rows * self._row_bytes))

    def plan_short_fit(self, rows: int, batch_size: int, steps: int) -> FitPlan:
        """Plan at most `steps` steps on the sample, with the network and the optimizer of a fit of `rows` rows."""
        plan = self.plan(rows, 1)
        planned = plan.fit_spec
        training = replace(
            planned.training,
            batch_size=batch_size,
            epochs=1,
            steps_per_epoch=min(steps, self._info.train_rows // batch_size),
            embedding_updates="auto" if planned.sparse_embeddings else "dense",
        )
        info = replace(planned.info, train_counts=self._info.train_counts, valid_counts=(0,))
        return replace(plan, fit_spec=replace(planned, training=training, info=info))

    def _measure_and_simulate(self, rows: int, plan: FitPlan) -> tuple[float, float]:
        """Return the time of a step on the planned workers, and the machine's idle share during the timing."""
        workload = self.measure_workload(rows, plan)
        worker_rows = math.ceil(workload.batch_size / plan.workers)
        timed_rows = min(worker_rows, math.ceil(LONGEST_STEP_S / workload.row_s))
        seconds, read_s, idle = self._time_steps(rows, timed_rows, plan.workers)
        seconds = seconds * worker_rows / timed_rows
        read_s *= worker_rows / timed_rows
        if plan.workers == 1:
            return float(seconds.mean()) + read_s, idle
        cluster = Cluster(plan.workers, describe_link(BIT_S), CORES_PER_HOST, WITHIN_HOST)
        return read_s + self.simulate_step_s(rows, plan, cluster, seconds), idle

    def simulate_step_s(self, rows: int, plan: FitPlan, cluster: Cluster, compute_s: np.ndarray) -> float:
        """Simulate a step on `cluster`, given a sample of the times that a rank's steps take without communication."""
        workload = self.measure_workload(rows, plan)
        gradient_bytes, rows_s = _simulate_row_exchange(plan.fit_spec, cluster, workload.gradient_bytes)
        vectors = [gradient_bytes]
        if is_orthogonalization_divided(plan.fit_spec, cluster.workers):
            vectors.append(workload.matrix_bytes)
        if getattr(plan.strategy, "sync_batch_norm", False):
            vectors += [1024] * (2 * workload.batch_norms)
        allreduces = [AllreduceSimulator("auto", cluster, nbytes) for nbytes in vectors]  # without overlap
        # Every step waits for its slowest worker, so the spread of the measured times matters.
        compute = ComputeTimeModel(float(compute_s.mean()), "lognormal", float(compute_s.std() / compute_s.mean()))
        inputs = SimulationInputs(cluster, compute, gradient_bytes, SIMULATED_STEPS, np.random.default_rng(0))
        return rows_s + simulate_synchronous_training(inputs, allreduces, 1).seconds / SIMULATED_STEPS

    def measure_workload(self, rows: int, plan: FitPlan) -> Workload:
        """Count the operations and bytes of a planned fit of `rows` rows."""
        return measure_workload(plan.fit_spec, (), round(rows * self._row_bytes))

    def _measure_steps(self, rows: int, worker_rows: int, workers: int = 1) -> tuple[np.ndarray, float, float]:
        """Time the steps of the busiest of `workers` ranks, with `worker_rows` rows each.

        Return the duration of each step, the time per step of reading ahead, which all ranks do at the same time, and
        the machine's idle share.
        """
        dataset = self.dataset
        workload = self.measure_workload(rows, self.plan(rows, 1))
        estimated_s = replace(workload, batch_size=worker_rows).estimate_step_s(1, "network")
        steps = WARM_UP_STEPS + min(max(round(TIMED_S / estimated_s), MIN_STEPS), MAX_STEPS)
        task = self.plan_short_fit(rows, worker_rows, steps).fit_spec
        task, run, _ = dataset.start.initialize_training_state(task, dataset.backend, None)
        (handle,) = dataset.shards.handles
        rank = _TimedRank(ShardWorker(task, ShardReader(handle, task.info)), run, workers)
        read_ahead(rank.worker, 0, 0)  # the first read opens the shard and builds the encoders' indexes
        timer = _StepTimer()
        before = read_cpu_times()
        TrainingLoop(task, run, [timer]).fit(rank)
        idle = compute_idle_share(before, read_cpu_times())
        rank.worker.close()
        seconds = np.diff(timer.ends) - rank.read_s[1:]
        return seconds[WARM_UP_STEPS - 1 :], float(np.mean(rank.read_s)), idle
