"""Simulated fits on 16 hosts of 16 cores for bench/scaling.py, from step times that are measured on real rows."""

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
from _scaling_fits import DATA, Problem, load_clicks

import sparkdl
from sparkdl.api.training._workers import describe_cluster
from sparkdl.api.training._workload import estimate_start_s, measure_workload
from sparkdl.api.training.dataset import Dataset, read_data
from sparkdl.api.training.plan import FitPlan, plan_for_data
from sparkdl.api.training.request import FitRequest, resolve_arguments
from sparkdl.api.training.settings import FitSettings
from sparkdl.backends.base import TaskSlots
from sparkdl.comm.cost import LinkCost
from sparkdl.data import ShardReader
from sparkdl.data.text.encoders import drop_fine_tuned_encoder_weights
from sparkdl.optim.muon import Ranks
from sparkdl.simulate import Cluster, ComputeTimeModel, simulate
from sparkdl.strategies import AllReduce
from sparkdl.train import Callback, FitSpec, ShardWorker, StepResult, StepRunner, StepVector, TrainingLoop, TrainState
from sparkdl.train.divided_muon import divide_orthogonalization, is_orthogonalization_divided
from sparkdl.train.read_ahead import read_ahead
from sparkdl.train.sparse.exchange import EmbeddingExchange

CORES_PER_HOST = 16
BETWEEN_HOSTS = LinkCost(alpha=100e-6, beta=8e-10, gamma=1e-10)  # 10 Gbit/s
WITHIN_HOST = LinkCost(alpha=30e-6, beta=2.5e-10, gamma=1e-10)
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
TIMED_S = 2.0  # per batch size, by the planner's estimate
MIN_STEPS, MAX_STEPS = 4, 60
WARM_UP_STEPS = 2
LONGEST_STEP_S = 2.0  # longer steps are extrapolated in proportion to the rows


class Point(NamedTuple):
    """One planned fit. `speedup` compares its time, including the start of the workers, with one core's."""

    rows: int
    slots: int
    workers: int
    batch_size: int
    step_s: float
    estimated_step_s: float
    speedup: float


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
        part, gradient, _ = self.worker._compute_step_gradient(exchange, self.run.params, epoch, index, self._sums)
        return StepResult(gradient.apply(self._update_task, self.run), part.metrics, changed=part.rows)

    def evaluate(self, params: np.ndarray) -> np.ndarray:
        return self.worker.evaluate(params).metrics


def load_problems(folder: Path) -> dict[str, tuple[Problem, int]]:
    """Return a sample of each kind of data, and the row count that it stands for."""
    clicks = load_clicks(folder, 1_000_000)
    clicks = clicks._replace(spec=replace(clicks.spec, min_category_count=1))  # the vocabulary of ten times the rows
    images = sparkdl.DataSpec(["image"], "label", image="encoded", shape=(32, 32, 3), scale=1 / 255)
    texts = sparkdl.DataSpec(["text"], "label", columns={"text": {"kind": "text", "encoder": MINILM, "tune": "lora"}})
    return {
        "clicks": (clicks, 10_000_000),
        "ResNet-20": (Problem(str(DATA / "cifar10/train.parquet"), None, images, "resnet20", ""), 1_000_000),
        "MiniLM with LoRA": (Problem(str(DATA / "banking77/train.parquet"), None, texts, "tabular", ""), 1_000_000),
    }


@contextmanager
def open_simulation(problem: Problem) -> Iterator[Simulation]:
    """Read a problem's rows for the duration of a `with` block."""
    request = resolve_arguments(problem.train, problem.spec, FitSettings(problem.net))
    with read_data(request) as dataset:
        yield Simulation(request, dataset)


class Simulation:
    """Plans fits as `fit` would for more rows than the sample has, and simulates them."""

    def __init__(self, request: FitRequest, dataset: Dataset) -> None:
        self._request = replace(request, settings=replace(request.settings, loss=dataset.loss))
        self._dataset = dataset
        self._info = dataset.shards.info
        self._row_bytes = dataset.count_bytes() / (self._info.train_rows + self._info.valid_rows)
        self._time_steps = cache(self._measure_steps)

    def simulate(self, rows: int, slots: int) -> Point:
        """Simulate the default fit of `rows` rows on `slots` task slots."""
        plan = self._plan(rows, slots)
        step_s = self._simulate_step_s(rows, plan)
        fit_s = estimate_start_s(plan.workers, "network") + plan.fit_spec.total_steps * step_s
        alone_s = plan.fit_spec.total_steps * self._simulate_step_s(rows, self._plan(rows, 1))
        workload = measure_workload(plan.fit_spec, (), round(rows * self._row_bytes))
        estimated_s = workload.estimate_step_s(plan.workers, "network")
        return Point(rows, slots, plan.workers, plan.fit_spec.training.batch_size, step_s, estimated_s, alone_s / fit_s)

    def _plan(self, rows: int, slots: int) -> FitPlan:
        valid_rows = round(rows * self._info.spec.valid_fraction)
        info = replace(self._info, train_counts=(rows - valid_rows,), valid_counts=(valid_rows,))
        strategy, most = self._request.strategy.plan(0, TaskSlots(slots))
        cluster = describe_cluster(self._request, strategy, most, TaskSlots(slots))
        return plan_for_data(self._request, info, cluster, shard_bytes=round(rows * self._row_bytes))

    def _simulate_step_s(self, rows: int, plan: FitPlan) -> float:
        workload = measure_workload(plan.fit_spec, (), round(rows * self._row_bytes))
        worker_rows = math.ceil(workload.batch_size / plan.workers)
        timed_rows = min(worker_rows, math.ceil(LONGEST_STEP_S / workload.row_s))
        seconds, read_s = self._time_steps(rows, timed_rows, plan.workers)
        seconds = seconds * worker_rows / timed_rows
        read_s *= worker_rows / timed_rows
        if plan.workers == 1:
            return float(seconds.mean()) + read_s
        # Every step waits for its slowest worker, so the spread of the measured times matters.
        compute = ComputeTimeModel(float(seconds.mean()), "lognormal", float(seconds.std() / seconds.mean()))
        cluster = Cluster(plan.workers, BETWEEN_HOSTS, CORES_PER_HOST, WITHIN_HOST)
        allreduce = AllReduce(bucket_mb=0).simulated(plan.workers)  # the default algorithm, without overlap
        step_s = read_s + simulate(allreduce, cluster, compute, workload.gradient_bytes).throughput.step_s
        if is_orthogonalization_divided(plan.fit_spec, plan.workers):
            step_s += simulate(allreduce, cluster, ComputeTimeModel(1e-9), workload.matrix_bytes).throughput.step_s
        if getattr(plan.strategy, "sync_batch_norm", False):
            small_s = simulate(allreduce, cluster, ComputeTimeModel(1e-9), 1024).throughput.step_s
            step_s += 2 * workload.batch_norms * small_s
        return step_s

    def _measure_steps(self, rows: int, worker_rows: int, workers: int = 1) -> tuple[np.ndarray, float]:
        """Time the steps of the busiest of `workers` ranks, with `worker_rows` rows each.

        Return the duration of each step, and the time per step of reading ahead, which all ranks do at the same time.
        """
        dataset = self._dataset
        planned = self._plan(rows, 1).fit_spec
        workload = measure_workload(planned, (), round(rows * self._row_bytes))
        estimated_s = replace(workload, batch_size=worker_rows).estimate_step_s(1, "network")
        steps = WARM_UP_STEPS + min(max(round(TIMED_S / estimated_s), MIN_STEPS), MAX_STEPS)
        training = replace(
            planned.training,
            batch_size=worker_rows,
            epochs=1,
            steps_per_epoch=min(steps, self._info.train_rows // worker_rows),
            embedding_updates="auto" if planned.sparse_embeddings else "dense",
        )
        task = self._with_sample_rows(planned, training)
        task, run, _ = dataset.start.initialize_training_state(task, dataset.backend, None)
        task = replace(task, info=drop_fine_tuned_encoder_weights(task.info))
        (handle,) = dataset.shards.handles
        rank = _TimedRank(ShardWorker(task, ShardReader(handle, task.info)), run, workers)
        read_ahead(rank.worker, 0, 0)  # the first read opens the shard and builds the encoders' indexes
        timer = _StepTimer()
        TrainingLoop(task, run, [timer]).fit(rank)
        rank.worker.close()
        seconds = np.diff(timer.ends) - rank.read_s[1:]
        return seconds[WARM_UP_STEPS - 1 :], float(np.mean(rank.read_s))

    def _with_sample_rows(self, task: FitSpec, training: sparkdl.Training) -> FitSpec:
        info = replace(task.info, train_counts=self._info.train_counts, valid_counts=(0,))
        return replace(task, training=training, info=info)
