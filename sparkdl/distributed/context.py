"""The interface between a worker process and a training strategy.

The strategy receives the rank's resources as a `WorkerContext`, and implements its training step as `WorkerSteps`.
"""

from __future__ import annotations

import json
import math
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport, TransportOptions, allgather, allreduce, broadcast
from sparkdl.comm.collectives import allgatherv
from sparkdl.distributed.worker.groups import NewGroup
from sparkdl.train import FitSpec, ShardWorker, StepRunner, TrainState
from sparkdl.train.profiling.usage import ResourceUsage
from sparkdl.train.sparse.dirty_rows import EmbeddingRowSelection

__all__ = ["WorkerContext", "WorkerSteps"]

BY_RANK = "own/"  # key prefix of per-rank state that is stacked into one array (P, ...)
OF_RANK = "own@"  # key prefix, followed by "RANK:SIZE/", of per-rank state whose shape differs between ranks
SPENT = ("data", "compute", "exposed")  # step time categories; "exposed" is communication without overlap


@dataclass
class WorkerContext:
    """The resources that a strategy uses on one rank.

    Attributes:
        task: Specification of the fit.
        run: Training state of this rank.
        comm: Transport to all ranks.
        worker: Computes gradients on this rank's shard. Its `rows` attribute, a `ShardBatchSampler`, selects the rows
            of each step, and its `reader` is a `ShardReader`.
        new_group: Joins additional process groups, which are closed when the rank exits.
        every_steps: Steps between state reports to the driver, or None to report only after each epoch.
        stop_request: The driver's reason for stopping the fit. Only set on rank 0.
        own: Per-rank state from before a restart, indexed by name and then rank. The number of ranks may have changed.
            For built-in strategies, the values stay on the driver until they are read.
        spent_s: Seconds per time category in the current epoch.
        total_s: Seconds per time category since the launch.
        writes_checkpoints: Whether the driver stores the state that the ranks report.
        observes_each_step: Whether a user's callback must get the logs of every step.
        network: The options with which `comm` was connected.
    """

    task: FitSpec
    run: TrainState
    comm: Transport
    worker: ShardWorker
    new_group: NewGroup
    every_steps: int | None = None
    stop_request: str | None = None
    own: Mapping[str, Array] = field(default_factory=dict)
    spent_s: dict[str, float] = field(default_factory=lambda: dict.fromkeys(SPENT, 0.0))
    total_s: dict[str, float] = field(default_factory=lambda: dict.fromkeys(SPENT, 0.0))
    writes_checkpoints: bool = field(default=True, kw_only=True)
    observes_each_step: bool = field(default=True, kw_only=True)
    network: TransportOptions = field(default_factory=TransportOptions, kw_only=True)
    _thread: threading.Thread = field(default_factory=threading.current_thread, init=False, repr=False)

    def record_time_breakdown(self, started: float, data_s: float, exposed_s: float) -> None:
        """Split the time since `started` into data loading, communication and compute, and accumulate it.

        `data_s` is the time spent loading data, and `exposed_s` the communication time not overlapped with compute.
        """
        compute_s = time.perf_counter() - started - data_s - exposed_s
        for name, seconds in (("data", data_s), ("compute", compute_s), ("exposed", exposed_s)):
            self.spent_s[name] += seconds
            self.total_s[name] += seconds

    def build_usage_report(self, sent_bytes: float) -> dict[str, Any]:
        """Report this worker's time, memory and network usage since it started, for the driver. Thread-safe."""
        spent, profile = self.total_s, self.run.profile
        usage = ResourceUsage.measure_current_process(
            spent["data"], spent["compute"], spent["exposed"], sent_bytes, self._thread
        )
        return usage._asdict() | {"profile": None if profile is None else profile.to_dict()}

    def restore_rank_state(self, arrays: Mapping[str, Array], rank: int | None = None) -> bool:
        """Fill `arrays` in place with the state that `rank` (default: this rank) had before a restart.

        Return False and change nothing if an array is missing or the number of ranks has changed.
        """
        rank, size = self.comm.rank if rank is None else rank, self.comm.size
        if any(len(self.own.get(n, ())) != size or np.shape(self.own[n][rank]) != a.shape for n, a in arrays.items()):
            return False
        for name, a in arrays.items():
            a[...] = np.asarray(self.own[name][rank])
        return True

    def stop_if_requested(self, stop_requests: float) -> None:
        """Stop training if any rank has requested a stop.

        `stop_requests` is the number of requests summed over all ranks, so all ranks stop after the same step.
        """
        if stop_requests:
            self.run.stop(self.stop_request or "the driver asked for it")


class WorkerSteps(StepRunner):
    """A strategy's training step on one rank, and its reduction of metrics and state across ranks."""

    # Whether all ranks complete the same steps with the same logs, and can report their state after any of them.
    runs_in_lockstep = False
    _allreduce_algorithm = "ring"

    def __init__(self, context: WorkerContext) -> None:
        self.context = context

    def allreduce(self, vec: Array) -> None:
        """Sum vec (n,) over all ranks, in place. The training loop calls this method to reduce the metrics."""
        allreduce(self.context.comm, vec, algorithm=self._allreduce_algorithm)

    def close(self, error: BaseException | None = None) -> None:
        """Release threads and additional process groups. After an error, notify the ranks waiting in them."""

    def optimizer_state(self) -> Mapping[str, Array]:
        """Return the full optimizer state on rank 0. All ranks call this together."""
        return self.context.run.opt_state

    def parameters(self) -> Array:
        """Return the parameters that the fit would produce if it ended now. All ranks call this together."""
        return self.context.run.params

    def per_rank_state(self) -> Mapping[str, Array]:
        """Return the per-rank arrays that a restart needs, by name. Shapes may differ between ranks."""
        return {}

    def get_per_parameter_compressor_state(self) -> Mapping[str, Array]:
        """Return the accumulated gradient compression errors of the parameters that this rank stores.

        Each vector has one entry per trainable parameter on this rank. Ranks send the vectors directly to the driver.
        After a restart, `WorkerContext.own` holds the stacked vectors.
        """
        return {}

    def changed_embedding_rows(self) -> EmbeddingRowSelection | None:
        """Return the embedding rows changed since the driver last received the weights, or None if unknown.

        The result must be identical on all ranks.
        """
        return None

    def gather_strategy_state(self, rows: EmbeddingRowSelection | None = None) -> Mapping[str, Any]:
        """Gather on rank 0 the strategy's own checkpoint data, such as each rank's local weights. Collective.

        If `rows` is given, only those rows of the embedding tables are included.
        """
        own = self.per_rank_state() if rows is None else rows.extract_selected_rows(self.per_rank_state())
        return self.context.run.strategy_state | gather_rank_state(self.context.comm, own)

    def get_recovery_state(self) -> Mapping[str, Array] | None:
        """Return this rank's arrays from which training can resume after another rank fails, or None if unsupported."""
        return None

    def reports_skipped_updates(self) -> bool:
        """Return whether this rank contributes to the global count of skipped non-finite updates.

        When several ranks skip the same update, only one of them reports it.
        """
        return self.context.comm.rank == 0

    def reduce_metric_sums(self, sums: Array) -> Array:
        total = sums.copy()
        self.allreduce(total)
        return total

    def evaluate(self, params: Array) -> Array:
        sums = self.context.worker.evaluate(self.parameters()).metrics
        self.allreduce(sums)
        return sums

    def collect_epoch_metrics(self) -> dict[str, Any]:
        """Return each rank's timings for the epoch.

        Communication time is the minimum over the ranks. Anything beyond that counts as waiting for stragglers.
        """
        spent_s = list(self.context.spent_s.values())
        self.context.spent_s = dict.fromkeys(SPENT, 0.0)
        data, compute, exposed = allgather_numbers(self.context.comm, spent_s)
        communication_s = float(exposed.min())
        return {
            "data_s": data.tolist(),
            "compute_s": compute.tolist(),
            "waiting_s": (exposed - communication_s).tolist(),
            "communication_s": communication_s,
            "slowest_rank": int(np.argmax(data + compute)),
        }

    def sync_stop_decision(self) -> None:
        flag = np.array([self.context.stop_request is not None], np.uint8)
        broadcast(self.context.comm, flag)
        self.context.stop_if_requested(float(flag[0]))


class WorkerStepsFactory(Protocol):
    """The interface that worker processes need from a strategy: creating their training step."""

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        """Create the training step implementation for one rank. All ranks call this together."""


def allgather_numbers(comm: Transport, numbers: Sequence[float]) -> Array:
    """Gather K numbers from each of the P ranks into an array (K, P) on all ranks."""
    table = np.zeros((comm.size, len(numbers)))
    table[comm.rank] = numbers
    allgather(comm, table.reshape(-1))
    return table.T


def gather_rank_state(comm: Transport, local_arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Gather every rank's named arrays into one dict on rank 0, for a checkpoint. Other ranks get {}.

    `local_arrays` holds the calling rank's arrays.
    Arrays with the same shape on all ranks are stacked to (ranks, ...). The others are stored under one key per rank.
    """
    own_specs = json.dumps([(name, str(a.dtype), a.shape) for name, a in local_arrays.items()])
    specs_by_rank = [
        [(name, dtype, tuple(shape)) for name, dtype, shape in json.loads(text.tobytes())]
        for text in allgatherv(comm, np.frombuffer(own_specs.encode(), np.uint8))
    ]
    # The arrays are gathered one at a time over a binomial tree, so that rank 0 needs no connection to every rank.
    if comm.rank:
        span = comm.rank & -comm.rank
        for rank in range(comm.rank, min(comm.rank + span, comm.size)):
            for name, dtype, shape in specs_by_rank[rank]:
                if rank == comm.rank:
                    flat = np.ascontiguousarray(local_arrays[name]).reshape(-1)
                else:
                    flat = np.empty(math.prod(shape), dtype)
                    comm.recv(_find_child_toward(comm.rank, rank), 0, flat)
                comm.isend(comm.rank - span, 0, flat).wait()
        return {}
    common = set.intersection(*map(set, specs_by_rank))
    gathered: dict[str, Array] = {}
    for rank, specs in enumerate(specs_by_rank):
        for name, dtype, shape in specs:
            if (name, dtype, shape) in common:
                target = gathered.setdefault(f"{BY_RANK}{name}", np.empty((comm.size, *shape), dtype))[rank, ...]
            else:
                target = gathered[f"{OF_RANK}{rank}:{comm.size}/{name}"] = np.empty(shape, dtype)
            if rank:
                comm.recv(_find_child_toward(0, rank), 0, target.reshape(-1))
            else:
                target[...] = local_arrays[name]
    return gathered


def split_rank_state(state: Mapping[str, Any]) -> tuple[dict[str, Array], dict[str, Any]]:
    """Split a strategy's checkpoint data into two dicts: arrays saved separately by each rank, and shared entries.

    Per-rank arrays are indexed by rank first. Those whose shape differs between ranks become an object array with one
    entry per rank, which is None if that rank had no such array.
    """
    own: dict[str, Array] = {}
    rest: dict[str, Any] = {}
    for key, value in state.items():
        start, _, name = key.partition("/")
        if key.startswith(BY_RANK):
            own[name] = value
        elif key.startswith(OF_RANK):
            rank, size = map(int, start.removeprefix(OF_RANK).split(":"))
            own.setdefault(name, np.full(size, None, object))[rank] = value
        else:
            rest[key] = value
    return own, rest


def _find_child_toward(rank: int, descendant: int) -> int:
    """Return the child of `rank` whose subtree of the binomial tree contains `descendant`."""
    return rank + (1 << ((descendant - rank).bit_length() - 1))
