"""Simulated pipelines: a model in stages, each on a worker of its own."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.fields import COUNT, NATURAL
from sparkdl.simulate.buckets import BACKWARD, BucketedSum, fastest
from sparkdl.simulate.collective import Collective
from sparkdl.simulate.exchange import SCALARS_BYTES
from sparkdl.simulate.setting import Passes, Setting, SimulatedMode, SimulatedOutcome

__all__ = ["SimulatedPipeline"]

FULL = 4  # microbatches for each stage where their number is left open, and stages wait for each other
LEAST_ROWS = 8  # of a microbatch then


@dataclass(frozen=True)
class SimulatedPipeline(SimulatedMode):
    """Replicas of `stages` x `slices` workers take a minibatch through the stages in `microbatches` (0: 4 a stage).

    loads: what share of the work each stage has; without them all have the same. If a microbatch takes t_s seconds on
    stage s, a minibatch takes (M - 1) max t_s + sum t_s; with equal stages that is a local step times (M + S - 1) / M.
    Each worker's part of the gradients is summed over the replicas, and a few figures, twice, over all workers.
    Workers beyond the last whole replica do nothing.

    message_bytes: what a stage sends to the next for a microbatch, and gets back. It travels while stages compute: only
    messages that fill and empty the pipeline are waited for, unless one takes longer than a stage.

    bucket_bytes, compressor: as in `SimulatedAllReduce`, but gradients leave during the backward pass of the last
    microbatch alone.

    asynchronous: a minibatch takes M max t_s, since the next ones follow without a pause; there is one microbatch for
    each stage if their number is left open. The weights of stage s then lack ceil((S - 1 - s) / M) updates, and figures
    are summed over its replicas alone. Filling the pipeline, once an epoch, is left out.
    """

    stages: int = field(default=2, metadata=COUNT)
    microbatches: int = field(default=0, metadata=NATURAL)
    slices: int = field(default=1, metadata=COUNT)
    asynchronous: bool = False
    bucket_bytes: float | None = 0.0
    compressor: Compressor = field(default_factory=Uncompressed)
    loads: tuple[float, ...] = ()
    message_bytes: float = 0.0

    def for_rows(self, workers: int, rows: float) -> SimulatedPipeline:
        """Returns the same with the number of microbatches that fits a minibatch, of which each worker has `rows`."""
        fitting = int(rows * self._parts(workers)[1] // LEAST_ROWS)
        return replace(self, microbatches=self.microbatches or max(1, min(self._count(workers), fitting)))

    def passes(self, workers: int, rows: float) -> Passes:
        """As `SimulatedMode.passes`: a stage takes all microbatches of its replica through its part of the net."""
        parts, count = self._parts(workers)[1], self.for_rows(workers, rows).microbatches
        return Passes(rows * parts / count, count / parts, 1 / parts)

    def _parts(self, workers: int) -> tuple[int, int]:
        """The stages, and the workers of a replica."""
        stages = min(self.stages, workers)
        return stages, stages * min(self.slices, workers // stages)

    def _count(self, workers: int) -> int:
        """The microbatches of a large minibatch."""
        stages = self._parts(workers)[0]
        return self.microbatches or (1 if self.asynchronous or stages == 1 else FULL) * stages

    def _seconds(self, own_s: Array, stages: int, count: int, message_s: float) -> Array:
        """What a minibatch takes (R,), of which the average stage of a replica computes own_s (R,) seconds."""
        loads = np.array(self.loads) if len(self.loads) == stages else np.ones(stages)
        times = np.multiply.outer(own_s / count, loads / (loads.mean() or 1.0))  # of a microbatch, by stage
        pace = np.maximum(times.max(axis=1), message_s)
        whole: Array = count * pace
        if not self.asynchronous:
            whole += times.sum(axis=1) - pace + 2 * (stages - 1) * message_s
        return whole

    def run(self, setting: Setting) -> SimulatedOutcome:
        if self.bucket_bytes is None:
            return fastest(setting, lambda nbytes: replace(self, bucket_bytes=nbytes)).run(setting)
        cluster = setting.cluster
        (stages, parts), count = self._parts(cluster.workers), self._count(cluster.workers)
        replicas = cluster.workers // parts
        link = cluster.between(0, parts // stages if stages > 1 else 0)
        message_s = link.alpha + self.message_bytes * link.beta if self.message_bytes and stages > 1 else 0.0
        beside = replace(cluster, workers=replicas, per_host=max(1, cluster.per_host // parts))
        among = setting._replace(cluster=beside)
        reduction = BucketedSum.of(among, "rabenseifner", self.bucket_bytes, self.compressor, 1 / parts)
        used = replace(cluster, workers=replicas * parts)
        figures = [Collective("recursive_doubling", beside if self.asynchronous else used, SCALARS_BYTES)] * 2
        clocks, waited = np.zeros(used.workers), 0.0
        for seconds in setting.draw(setting.steps):
            own = seconds[: used.workers]
            slowest = own.reshape(replicas, parts).max(axis=1)
            ends = clocks + np.repeat(self._seconds(slowest, stages, count, message_s), parts)
            waited += float(ends.max() - (clocks + own).mean())
            last_s = slowest * BACKWARD / count  # of the backward pass of a microbatch
            ends = np.repeat(reduction.finish(ends[::parts], last_s), parts)
            for part in figures:
                ends = np.repeat(part.finish(ends[::parts]), parts) if self.asynchronous else part.finish(ends)
            clocks = ends
        sent = reduction.sent_bytes + sum(part.sent_bytes for part in figures)
        sent += 2 * count * self.message_bytes * (stages - 1) / stages
        if self.asynchronous and stages > 1:
            sent += SCALARS_BYTES  # figures also go from stage to stage
        late = -(-np.arange(stages) // count) if self.asynchronous else np.zeros(1)  # of the last stage first
        steps = used.workers * setting.steps
        return SimulatedOutcome(steps, float(clocks.max()), sent, late, waited / setting.steps)
