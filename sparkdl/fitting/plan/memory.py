"""Checking that the driver and the workers have enough memory for a fit, and shrinking microbatches to fit."""

from __future__ import annotations

import logging
import os
import socket
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from operator import add
from pathlib import Path
from typing import NamedTuple

import numpy as np

from sparkdl._base.limits import MIN_CHECKED_BYTES
from sparkdl._base.resources import available_memory, measure_process_headroom
from sparkdl.backends import Backend, Shards
from sparkdl.backends.base import find_hidden_memory_limit
from sparkdl.data import ShardHandle
from sparkdl.fitting.plan.workload import find_frozen_parameters
from sparkdl.nn import Model
from sparkdl.nn.memory import count_largest_activation, require_memory
from sparkdl.strategies import Strategy
from sparkdl.strategies.traits import get_traits
from sparkdl.tasks.registry import get_task
from sparkdl.train import FitSpec
from sparkdl.train.callbacks.base import BestModel, Callback
from sparkdl.train.footprint import count_state_vectors

log = logging.getLogger(__name__)

ACTIVATION_COPIES = 3  # of the widest layer: its output, the next layer's, and a gradient
ACTIVATION_SHARE = 0.5  # of the memory that is left for activations, because the estimates omit temporary arrays
ADVICE = (
    "Fewer workers per host or a smaller batch can also help, and so can a partitioned model: strategy.shard_tables, "
    'or the strategy "model_parallel".'
)


class _MemoryPool(NamedTuple):
    """Memory that processes share: a host's, a container's, or that of one process under a ulimit."""

    host: str
    cgroups: str
    pid: int | None


@dataclass(frozen=True)
class _Footprint:
    """Lower bounds on the memory of a fit, so that no fit is refused that could run."""

    task: FitSpec
    strategy: Strategy
    workers: int
    frozen: frozenset[str]
    keeps_best: bool

    def estimate(self, model: Model, *, driver: bool, workers: int, threads: bool = False) -> dict[str, int]:
        """Estimate the bytes of weights, gradients, optimizer state and activations of the workers and the driver."""
        training = self.task.training
        itemsize = np.dtype(training.dtype).itemsize
        sizes = {s.name: s.stop - s.start for s in model.layout.trainable_segments if s.name not in self.frozen}
        trainable = sum(sizes.values())
        # The gradient of a table with sparse updates has only the rows of a minibatch.
        tables = self.task.sparse_embeddings.tables if self.task.sparse_embeddings else ()
        dense = trainable - sum(sizes.get(name, 0) for table in tables for name in table.names)
        weights, gradients, states = self._count_copies(driver, workers, threads)
        # Frozen parameters are shared, not copied.
        values = weights * trainable + min(1, weights) * (model.layout.size - trainable)
        vectors = count_state_vectors(self.task)
        rows = min(training.batch_size, self.task.info.train_rows) / max(self.workers, training.virtual_workers or 0)
        rows = min(rows, training.microbatch_size or rows)
        traits = get_traits(self.strategy)
        if traits.is_full_batch or traits.state == "partitioned":  # they split a batch further
            rows = 1 / self.workers
        activations = ACTIVATION_COPIES * workers * rows * count_largest_activation(model.net, model.in_shape)
        activations += workers * get_task(self.task.info).count_activations(model, self.task.info, rows)
        return {
            "weights": int(itemsize * values),
            "gradients": int(itemsize * gradients * dense),
            "optimizer state": int(itemsize * states * vectors * trainable),
            "activations": 0 if training.device == "cuda" else int(itemsize * activations),
        }

    def _count_copies(self, driver: bool, workers: int, threads: bool) -> tuple[float, float, float]:
        """Return the numbers of copies of the weights, the gradient and the optimizer state."""
        state = get_traits(self.strategy).state
        share = workers / self.workers
        if is_model_divided(self.task, self.strategy):
            # The driver initializes the weights in memory, and then moves its state to files.
            return max(driver, share), share, share
        epochs = min(2, self.task.training.epochs)  # an epoch's copy is made while the previous one still exists
        best = epochs * driver * self.keeps_best
        if state == "driver":
            return driver + best + (0 if threads else workers), workers, driver
        states = workers if state == "replicated" else share
        weights = share if state == "shared" else workers
        # The initial optimizer state is all zeros, and takes no memory.
        return 2 * driver + best + weights, workers, epochs * driver + states


def is_model_divided(fit_spec: FitSpec, strategy: Strategy) -> bool:
    """Return whether each worker holds only a part of the weights."""
    shards_tables = fit_spec.sparse_embeddings is not None and getattr(strategy, "shard_tables", False)
    return shards_tables or get_traits(strategy).state == "partitioned"


class Demand(NamedTuple):
    """The memory available on one host or container, and the driver and workers of a fit that share it."""

    footprint: _Footprint
    host: str
    free: int
    has_driver: bool
    workers: int
    threads: bool

    def estimate(self, model: Model, microbatch_size: int | None) -> dict[str, int]:
        """Estimate the bytes that the fit needs on this host or container, keyed by purpose, such as "activations"."""
        fit_spec = self.footprint.task
        fit_spec = replace(fit_spec, training=replace(fit_spec.training, microbatch_size=microbatch_size))
        footprint = replace(self.footprint, task=fit_spec)
        return footprint.estimate(model, driver=self.has_driver, workers=self.workers, threads=self.threads)

    def has_headroom(self, microbatch_size: int) -> bool:
        """Return whether the activations fit into `ACTIVATION_SHARE` of the memory that the model state leaves free."""
        needs = self.estimate(self.footprint.task.model, microbatch_size)
        activations = needs.pop("activations")
        return activations <= ACTIVATION_SHARE * (self.free - sum(needs.values()))


def check_training_memory(
    fit_spec: FitSpec,
    strategy: Strategy,
    shards: Shards,
    backend: Backend,
    *,
    freeze: Sequence[str] = (),
    callbacks: Sequence[Callback] = (),
) -> int | None:
    """Return a microbatch size at which the driver and the workers' hosts have enough memory for a fit.

    The microbatch size is lowered only for a fit with few, large updates, and that changes only the rounding. `freeze`
    holds the patterns of the parameters that will not be trained. The check runs a Spark job only for a large model.

    Raises:
        ConfigError: If the memory does not suffice. The message names the sizes to lower.
    """
    demands = list(measure_demands(fit_spec, strategy, shards, backend, freeze, callbacks))
    rows = fit_spec.training.microbatch_size
    may_shrink = fit_spec.update_settings and fit_spec.training.device != "cuda"
    while may_shrink and rows and rows > 1 and not all(demand.has_headroom(rows) for demand in demands):
        rows //= 2
    own_advice = get_task(fit_spec.info).memory_advice
    advice = own_advice or ADVICE
    if sizes := get_task(fit_spec.info).describe_sizes():
        advice = f"The sizes of this network follow from {sizes}. {ADVICE}"
    for demand in demands:
        workers = demand.workers
        users = ["the driver"] * demand.has_driver + [f"{workers} worker{'s' * (workers > 1)}"] * (workers > 0)
        require_memory(
            fit_spec.model,
            partial(demand.estimate, microbatch_size=rows),
            demand.free,
            where=f"for {' and '.join(users)} on {demand.host}",
            columns=getattr(fit_spec.info.preprocess, "column_kinds", None),
            advice=advice,
            is_resizable=not own_advice,
        )
    if rows != fit_spec.training.microbatch_size:
        log.info("to fit into memory, each worker passes at most %d rows through the network at once", rows)
    return rows


def measure_demands(
    fit_spec: FitSpec,
    strategy: Strategy,
    shards: Shards,
    backend: Backend,
    freeze: Sequence[str],
    callbacks: Sequence[Callback],
) -> Iterator[Demand]:
    """Yield a `Demand` with the free memory of each host or container that the fit uses.

    Yield nothing if the fit is estimated to need less than `MIN_CHECKED_BYTES`.
    """
    frozen = frozenset(find_frozen_parameters(fit_spec, freeze))
    keeps_best = any(isinstance(c, BestModel) or getattr(c, "restore_best", False) for c in callbacks)
    footprint = _Footprint(fit_spec, strategy, len(shards.handles), frozen, keeps_best)
    if sum(footprint.estimate(fit_spec.model, driver=True, workers=footprint.workers).values()) < MIN_CHECKED_BYTES:
        return
    slots = backend.slots()
    threads = slots.within == "process"
    own = _measure_memory()
    found = own * footprint.workers if threads else backend.tree_aggregate(shards, _measure_memory, add, 1)
    if get_task(fit_spec.info).memory_advice and (container := find_hidden_memory_limit(backend)):
        found = [*found, (_MemoryPool("an executor's container", "", pid=-1), container)]
    counts = Counter(pool for pool, _ in found)
    for pool, free in dict(own + found).items():
        driver = pool in dict(own)
        # Shards outnumber the slots with tree aggregation, and a process runs one task at a time.
        limit = int(not driver) if pool.pid and not threads else slots.tasks or footprint.workers
        workers = counts[pool] if threads and get_traits(strategy).state != "driver" else min(counts[pool], limit)
        yield Demand(footprint, pool.host, free, driver, workers, threads)


def _measure_memory(_: ShardHandle | None = None) -> list[tuple[_MemoryPool, int]]:
    """Return this process's memory pool with its free bytes, or nothing if the platform does not report them."""
    with suppress(OSError, KeyError):
        shared = available_memory()
        free = min(shared, measure_process_headroom())
        pid = os.getpid() if free < shared else None
        return [(_MemoryPool(socket.gethostname(), Path("/proc/self/cgroup").read_text(), pid), free)]
    return []
