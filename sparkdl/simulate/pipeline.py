"""Simulation of pipeline and tensor parallelism."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL
from sparkdl._base.typing import Array
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.simulate.base import ComputePerUpdate, RawSimulationResult, SimulatedStrategy, SimulationInputs
from sparkdl.simulate.buckets import BACKWARD_FRACTION, SimulatedBucketedAllreduce, tune_bucket_size
from sparkdl.simulate.collective import AllreduceSimulator
from sparkdl.simulate.exchange import SCALARS_BYTES

MICROBATCHES_PER_STAGE = 4  # default microbatches per stage in a synchronous pipeline
MIN_MICROBATCH_ROWS = 8  # minimum microbatch size when the count is chosen automatically


@dataclass(frozen=True)
class SimulatedPipeline(SimulatedStrategy):
    """Simulated pipeline parallelism. Each replica of the model is spread over `stages` * `slices` workers.

    If stage s takes t_s per microbatch, M microbatches take (M - 1) max t_s + sum t_s. Each step also allreduces the
    gradients across replicas, and a few scalars twice. Workers beyond the last complete replica are idle.

    Args:
        stages: Number of pipeline stages, S.
        microbatches: Microbatches per minibatch. 0 means 4 per stage, or 1 per stage if asynchronous.
        slices: Tensor-parallel workers per stage.
        asynchronous: Never drain the pipeline, so a minibatch takes M max t_s and stage s is ceil((S - 1 - s) / M)
            updates stale. Filling the pipeline once per epoch is ignored.
        bucket_bytes: As in `SimulatedAllReduce`, but overlapping only the last microbatch's backward pass.
        compressor: The compressor for the exchanged vectors.
        loads: Each stage's share of the compute. Defaults to equal shares.
        message_bytes: Activation bytes per microbatch between stages. Transfers overlap compute, except while the
            pipeline fills and drains or if they take longer than a stage.
    """

    stages: int = field(default=2, metadata=COUNT)
    microbatches: int = field(default=0, metadata=NATURAL)
    slices: int = field(default=1, metadata=COUNT)
    asynchronous: bool = False
    bucket_bytes: float | None = 0.0
    compressor: Compressor = field(default_factory=Uncompressed)
    loads: tuple[float, ...] = ()
    message_bytes: float = 0.0

    def resolve_microbatch_count(self, workers: int, rows: float) -> SimulatedPipeline:
        """Resolve the automatic microbatch count for a batch size.

        Args:
            workers: Number of workers.
            rows: The global batch size divided by `workers`.

        Returns:
            A copy with `microbatches` set.
        """
        fitting = int(rows * self._count_stages_and_replica_workers(workers)[1] // MIN_MICROBATCH_ROWS)
        return replace(self, microbatches=self.microbatches or max(1, min(self._max_microbatches(workers), fitting)))

    def describe_compute_per_update(self, workers: int, rows: float) -> ComputePerUpdate:
        """Describe one worker's compute per update: it runs every microbatch through its part of the model.

        Args:
            workers: Number of workers.
            rows: The global batch size divided by `workers`.

        Returns:
            The microbatch size, the equivalent number of whole-model passes, and the worker's fraction of the
                parameters.
        """
        _, parts = self._count_stages_and_replica_workers(workers)
        count = self.resolve_microbatch_count(workers, rows).microbatches
        return ComputePerUpdate(rows * parts / count, count / parts, 1 / parts)

    def _count_stages_and_replica_workers(self, workers: int) -> tuple[int, int]:
        """Return the effective number of stages and the number of workers per replica."""
        stages = min(self.stages, workers)
        return stages, stages * min(self.slices, workers // stages)

    def _max_microbatches(self, workers: int) -> int:
        """Return the microbatch count before it is limited by the batch size."""
        stages = self._count_stages_and_replica_workers(workers)[0]
        return self.microbatches or (1 if self.asynchronous or stages == 1 else MICROBATCHES_PER_STAGE) * stages

    def _minibatch_seconds(self, compute_s: Array, stages: int, microbatches: int, message_s: float) -> Array:
        """Return the seconds that each model replica needs to pass one minibatch through its pipeline.

        `compute_s` holds each replica's mean compute time per stage.
        """
        loads = np.array(self.loads) if len(self.loads) == stages else np.ones(stages)
        times = np.multiply.outer(compute_s / microbatches, loads / (loads.mean() or 1.0))  # per microbatch and stage
        pace = np.maximum(times.max(axis=1), message_s)
        whole: Array = microbatches * pace
        if not self.asynchronous:
            whole += times.sum(axis=1) - pace + 2 * (stages - 1) * message_s
        return whole

    def run(self, setting: SimulationInputs) -> RawSimulationResult:
        if self.bucket_bytes is None:
            return tune_bucket_size(setting, lambda nbytes: replace(self, bucket_bytes=nbytes)).run(setting)
        cluster = setting.cluster
        stages, parts = self._count_stages_and_replica_workers(cluster.workers)
        count = self._max_microbatches(cluster.workers)
        replicas = cluster.workers // parts
        link = cluster.get_link_cost(0, parts // stages if stages > 1 else 0)
        message_s = link.alpha + self.message_bytes * link.beta if self.message_bytes and stages > 1 else 0.0
        replica_group = replace(cluster, workers=replicas, per_host=max(1, cluster.per_host // parts))
        group_setting = setting._replace(cluster=replica_group)
        reduction = SimulatedBucketedAllreduce.from_simulation_inputs(
            group_setting, "rabenseifner", self.bucket_bytes, self.compressor, 1 / parts
        )
        used = replace(cluster, workers=replicas * parts)
        scalar = AllreduceSimulator("recursive_doubling", replica_group if self.asynchronous else used, SCALARS_BYTES)
        scalar_sums = [scalar] * 2
        clocks, waited = np.zeros(used.workers), 0.0
        for seconds in setting.sample_compute_times(setting.steps):
            own = seconds[: used.workers]
            slowest = own.reshape(replicas, parts).max(axis=1)
            ends = clocks + np.repeat(self._minibatch_seconds(slowest, stages, count, message_s), parts)
            waited += float(ends.max() - (clocks + own).mean())
            last_s = slowest * BACKWARD_FRACTION / count  # backward time of one microbatch
            ends = np.repeat(reduction.simulate_finish_times(ends[::parts], last_s), parts)
            for part in scalar_sums:
                if self.asynchronous:
                    ends = np.repeat(part.simulate_finish_times(ends[::parts]), parts)
                else:
                    ends = part.simulate_finish_times(ends)
            clocks = ends
        sent = reduction.sent_bytes + sum(part.sent_bytes for part in scalar_sums)
        sent += 2 * count * self.message_bytes * (stages - 1) / stages
        if self.asynchronous and stages > 1:
            sent += SCALARS_BYTES  # scalars are also passed between stages
        staleness = -(-np.arange(stages) // count) if self.asynchronous else np.zeros(1)  # last stage first
        steps = used.workers * setting.steps
        return RawSimulationResult(steps, float(clocks.max()), sent, staleness, waited / setting.steps)
