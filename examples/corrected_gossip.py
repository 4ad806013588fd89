"""Corrected gossip: a random broadcast that still reaches every rank (Hoefler et al. 2017).

    python examples/corrected_gossip.py

Shows a collective written as a schedule, the checker that proves it correct, and the smallest synchronous strategy.
For some rounds, every informed rank sends to a random one. Each then corrects: it sends to the ranks that follow it on
the ring, up to the next informed one. A transport has no unexpected messages, so all ranks draw from one seed, and the
correction needs no probes to find the gaps. Unlike in the paper, a lost rank restarts the fit.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

import sparkdl
from sparkdl.comm import allreduce
from sparkdl.comm.checker import check_allreduce
from sparkdl.comm.schedules import Recv, ScheduleStep, Send, tree_reduce
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.nn import Array
from sparkdl.strategies import PeerStrategy
from sparkdl.train import StepResult, StepVector, apply_update

DIGITS = Path(__file__).resolve().parents[1] / "data" / "digits"
SPEC = sparkdl.DataSpec(("pixels",), "label", scale=1 / 16)
Message = tuple[int, int]  # sender, receiver


def plan_broadcast(size: int, offsets: Sequence[Sequence[int]]) -> tuple[list[Message], list[Message]]:
    """List the gossip and the corrections from rank 0. In round t, an informed rank r sends to r + offsets[t][r]."""
    informed = {0}
    gossip = []
    for offset in offsets:
        messages = [(rank, (rank + offset[rank]) % size) for rank in sorted(informed)]
        informed |= {receiver for _, receiver in messages}
        gossip += messages
    missed = [rank for rank in range(size) if rank not in informed]
    return gossip, [(max(other for other in informed if other < rank), rank) for rank in missed]


def draw_offsets(size: int, rounds: int, seed: int) -> list[list[int]]:
    """Draw every rank's random partner for each round, as a distance along the ring."""
    rng = np.random.default_rng(seed)
    return [rng.integers(1, size, size).tolist() for _ in range(rounds if size > 1 else 0)]


@dataclass(frozen=True)
class GossipSchedule:
    """An allreduce: a tree sums onto rank 0, and corrected gossip spreads the result."""

    rounds: int
    seed: int

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        yield from tree_reduce(rank, size, count, segment)
        gossip, corrections = plan_broadcast(size, draw_offsets(size, self.rounds, self.seed))
        # All ranks take their messages from one ordered list, so no two can wait for each other.
        for sender, receiver in gossip + corrections:
            if sender == rank:
                yield ScheduleStep(sends=(Send(receiver, 0, count),))
            elif receiver == rank:
                yield ScheduleStep(recvs=(Recv(sender, 0, count),))


@dataclass(frozen=True)
class CorrectedGossip(PeerStrategy):
    """Synchronous data parallelism with new random partners in every step."""

    rounds: int = 2

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        return GossipSteps(self.rounds, context)


class GossipSteps(WorkerSteps):
    """One worker's part of `CorrectedGossip`."""

    def __init__(self, rounds: int, context: WorkerContext) -> None:
        super().__init__(context)
        self.rounds = rounds
        self.sums = StepVector.empty(context.task.model.layout, context.run.params.dtype)

    def allreduce(self, vec: Array) -> None:
        allreduce(self.context.comm, vec, algorithm=GossipSchedule(self.rounds, seed=self.context.run.step))

    def step(self, epoch: int, index: int) -> StepResult:
        context = self.context
        local = context.worker.gradient(context.run.params, epoch, index, self.sums)
        self.sums.request_stop(context.stop_request is not None)
        self.allreduce(self.sums.values)
        context.stop_if_requested(self.sums.num_stop_requests)
        return StepResult(apply_update(context.task, context.run, self.sums), local.metrics)


def main(epochs: int = 10, workers: int = 6) -> None:
    """Show how the rounds trade gossip against corrections on 256 ranks, then train with the schedule."""
    print("rounds  gossip messages  corrections")
    for rounds in (4, 8, 12, 16):
        gossip, corrections = plan_broadcast(256, draw_offsets(256, rounds, seed=0))
        print(f"{rounds:6} {len(gossip):16} {len(corrections):12}")
    check_allreduce(GossipSchedule(rounds=2, seed=0), workers, count=100, segment=100)
    model = sparkdl.fit(
        DIGITS / "train.parquet",
        "mlp",
        SPEC,
        training={"epochs": epochs, "batch_size": 64},
        strategy=CorrectedGossip(rounds=2),
        workers=workers,
    )
    print(f"test accuracy with {workers} workers: {model.evaluate(DIGITS / 'test.parquet')['accuracy']:.3f}")


if __name__ == "__main__":
    main()
