"""Workers of one host that update the same weights in shared memory, without locks.

Niu et al. 2011 (HOGWILD!, arXiv:1106.5730).
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport, barrier
from sparkdl.comm.transport.memory_sharing import shared_zeros
from sparkdl.distributed.context import BY_RANK, WorkerContext, WorkerSteps, allgather_numbers
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.distributed.worker.work_queue import AsyncWorkerTrainer
from sparkdl.errors import ConfigError
from sparkdl.simulate import SimulatedStrategy
from sparkdl.simulate.hogwild import SimulatedHogwild
from sparkdl.strategies._core_steps import ReducerSteps
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import PartialResult, StepStats, StepVector, TrainState, apply_update


@dataclass(frozen=True)
class Hogwild(PeerStrategy):
    """Lock-free asynchronous SGD on weights that the workers of one host keep in shared memory.

    Each worker reads the weights, computes an update with its own optimizer state, and adds the nonzero entries.
    Concurrent writes to one entry may lose an update, which is rare with sparse gradients; disjoint gradients give the
    serial result. A work queue assigns minibatches to idle workers. All workers must run on one host, for example in
    one executor or under local[N]. The size of /dev/shm does not limit the model.

    The history records `staleness`, the number of other updates between a worker's read and its write. See
    `PeerStrategy` for the arguments.
    """

    @property
    def traits(self) -> StrategyTraits:
        return super().traits._replace(is_resizable=True, has_local_updates=True, exchange="rare", state="shared")

    def simulated(self, workers: int) -> SimulatedStrategy:
        return SimulatedHogwild()

    def recover(self, run: TrainState, survivors: SurvivorStates) -> bool:
        # Any survivor has the latest shared-memory weights.
        survivors.restore_training_progress(run)
        run.params[...] = survivors.arrays[survivors.most_advanced_rank]["params"]
        for name in set(survivors.list_array_names()) - {"params"}:
            run.strategy_state[f"{BY_RANK}{name}"] = survivors.stack_rank_arrays(name)
        return True

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        return _HogwildTrainer(context)


class _HogwildTrainer(ReducerSteps, AsyncWorkerTrainer):
    """Runs lock-free SGD on one rank. The weights and each worker's update count are in shared memory."""

    def __init__(self, context: WorkerContext) -> None:
        _check_workers_on_same_host(context.comm)
        super().__init__(context)
        params = context.run.params
        size = context.comm.size
        self._sums = StepVector.empty(context.task.model.layout, params.dtype)
        counts_offset = -(-params.nbytes // 64) * 64
        memory = shared_zeros(context.comm, counts_offset + 8 * size)
        if memory is None:
            raise ConfigError(
                f"Hogwild needs {params.nbytes / 1e6:.1f} MB of shared memory, but its workers can share neither "
                "memory nor a temporary file of that size (spark.io.encryption.enabled rules out the file). "
                "Run them in one executor, or use the allreduce strategy."
            )
        self._weights: Array = memory[: params.nbytes].view(params.dtype)
        self._counts: Array = memory[counts_offset:].view(np.int64)
        self._staleness: list[int] = []
        context.restore_rank_state(self.per_rank_state())
        if context.comm.rank == 0:
            self._weights[...] = params
        barrier(context.comm)

    def train_on_minibatch(self, epoch: int, index: int) -> tuple[PartialResult, StepStats]:
        context = self.context
        weights = self._weights
        started = time.perf_counter()
        updates_before = int(self._counts.sum())
        snapshot: Array = weights.copy()
        context.run.params[...] = snapshot
        part = context.worker.gradient(context.run.params, epoch, index, self._sums)
        sums = apply_update(context.task, context.run, self._sums)
        change = context.run.params
        change -= snapshot
        self._staleness.append(int(self._counts.sum()) - updates_before)
        np.add(weights, change, out=weights, where=change != 0)
        self._counts[context.comm.rank] += 1
        context.record_time_breakdown(started, part.data_s, 0.0)
        return part, sums

    def parameters(self) -> Array:
        """Return a consistent copy of the shared weights. All ranks call this together."""
        barrier(self.context.comm)
        self.context.run.params[...] = self._weights
        barrier(self.context.comm)  # no rank writes before all have read
        return self.context.run.params

    def reports_skipped_updates(self) -> bool:
        return True

    def per_rank_state(self) -> Mapping[str, Array]:
        return {f"opt/{name}": slot for name, slot in self.context.run.opt_state.items()}

    def get_recovery_state(self) -> Mapping[str, Array]:
        return {"params": self._weights.copy(), **self.per_rank_state()}

    def collect_epoch_metrics(self) -> dict[str, Any]:
        own = len(self._staleness), sum(self._staleness), max(self._staleness, default=0)
        self._staleness = []
        counts, sums, maxima = allgather_numbers(self.context.comm, own)
        mean = sums.sum() / max(counts.sum(), 1)
        return super().collect_epoch_metrics() | {"staleness": float(mean), "staleness_max": int(maxima.max())}


def _check_workers_on_same_host(comm: Transport) -> None:
    if len(set(comm.hosts)) > 1:
        raise ConfigError(
            f"Hogwild requires all workers on one host, but they run on {len(set(comm.hosts))} hosts. "
            "Give one executor as many cores as there are workers, or use parameter_server, gossip or allreduce."
        )
