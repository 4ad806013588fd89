"""Step time and memory estimates for choosing the number of pipeline stages."""

from __future__ import annotations

import operator
import socket
import sys
from collections import Counter

import numpy as np

from sparkdl._base.resources import BASE_BYTES, available_memory
from sparkdl.backends.base import Backend, Shards
from sparkdl.data import ShardHandle
from sparkdl.simulate import SimulatedStrategy
from sparkdl.simulate.cluster import OPERATIONS_PER_S, Cluster, ComputeTimeModel
from sparkdl.simulate.run import simulate
from sparkdl.strategies.research.model_parallel.division import MICROBATCH, READ, TRAINED, Partitioning


def estimate_step_seconds(partitioning: Partitioning, strategy: SimulatedStrategy) -> float:
    """Estimate the step time from FLOP counts and 10 Gbit/s links, to compare partitionings."""
    task, workers, count = partitioning.task, partitioning.grid.size, partitioning.microbatches_per_update
    layout, training, cost = task.model.layout, task.training, task.model.net.estimate_cost(task.model.in_shape)
    rows = training.batch_size * training.accumulate / workers
    microbatches = count * (MICROBATCH + READ * cost.parameters / partitioning.grid.pipeline)
    own_s = (TRAINED * rows * cost.work + microbatches) / OPERATIONS_PER_S
    itemsize = np.dtype(training.dtype).itemsize
    nbytes = layout.size * itemsize
    report = simulate(
        strategy, Cluster(workers), ComputeTimeModel(own_s), nbytes, rows, 1, 0, itemsize, layout.trainable_segments
    )
    return report.throughput.step_s


def measure_available_memory(backend: Backend, shards: Shards) -> int:
    """Measure how many bytes each worker can use for its model partition."""
    reports: list[tuple[str, int]] = backend.tree_aggregate(shards, _probe_host_memory, operator.add, depth=1)
    workers = Counter(host for host, _ in reports)
    each = min(free // workers[host] for host, free in reports)
    return max(each - BASE_BYTES, each // 2)  # several workers may share a process


def _probe_host_memory(shard: ShardHandle) -> list[tuple[str, int]]:
    try:
        free = available_memory()
    except OSError:  # the platform does not report free memory
        free = sys.maxsize
    return [(socket.gethostname(), free)]
