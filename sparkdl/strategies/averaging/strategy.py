"""Local updates, and a round of averaging now and then: workers exchange weights, once in `period` updates.

McMahan et al. 2017 (arXiv:1602.05629), Stich 2019 (arXiv:1805.09767), Lin et al. 2020 (post-local SGD,
arXiv:1808.07217); the outer rules and elastic averaging stand in `optim.outer`.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from sparkdl import simulate
from sparkdl._typing import Array
from sparkdl.backends.base import Backend, Shards, Slots
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.reduce.reduction import (
    CompressedSum,
    check_algorithm,
    check_hosts,
    named_memories,
    reducer_for,
    restore_memories,
)
from sparkdl.errors import InvalidValueError
from sparkdl.fields import COUNT, NATURAL
from sparkdl.optim import Average, Elastic, OuterOptimizer
from sparkdl.strategies.averaging.driver import Rounds, RoundSteps, outer_state
from sparkdl.strategies.averaging.rounds import ChangedRows, RoundWeights
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.tree_aggregate import DRIVER_BYTES_PER_S, STAGE_S
from sparkdl.train import Loop, Part, Step, StepSums, StepVector, apply_update
from sparkdl.train.sparse.dirty_rows import TableRows
from sparkdl.train.update import learning_rate

__all__ = ["ModelAveraging"]


@dataclass(frozen=True)
class ModelAveraging(PeerStrategy):
    """Every worker updates weights of its own; after `period` updates, a round, all weights are averaged.

    Each worker's weigh as much as the samples that it has trained on in the round: with period 1 and plain SGD it is
    synchronous SGD. The result, what is validated and what is saved is that average at any moment.

    period: local updates in a round. outer: how the average gives the next weights; average (local SGD), slowmo, bmuf,
    diloco.
    elastic: in place of outer, workers keep weights of their own, tied to a centre (EASGD; EAMSGD with momentum SGD).
    start_step: updates that are synchronous before the first local one (post-local SGD). optimizer_state: after a round
    each worker keeps the slots of its optimizer, or they are averaged, or reset. statistics: those of BatchNorm are
    averaged, or kept by each. compressor: of what the weights have moved by, unless elastic.

    through: "peers" average among themselves, in one barrier stage. "driver" makes a round one Spark job, whose weights
    are added up in a tree: it needs no slots at the same time, and Spark's own retries are its fault tolerance. Workers
    hold nothing between rounds, so that optimizer_state is "average" or "reset".
    """

    period: int = field(default=8, metadata=COUNT)
    outer: OuterOptimizer = field(default_factory=Average)
    elastic: Elastic | None = None
    optimizer_state: Literal["keep", "average", "reset"] = "keep"
    statistics: Literal["average", "keep"] = "average"
    start_step: int = field(default=0, metadata=NATURAL)
    compressor: Compressor = field(default_factory=Uncompressed)
    algorithm: str = "auto"
    through: Literal["peers", "driver"] = "peers"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_algorithm(self.algorithm)
        for name, known in (
            ("optimizer_state", ("keep", "average", "reset")),
            ("statistics", ("average", "keep")),
            ("through", ("peers", "driver")),
        ):
            if getattr(self, name) not in known:
                raise InvalidValueError(f"{name} must be one of {', '.join(known)}; got {getattr(self, name)!r}.")
        if self.through == "driver":
            kept = [n for n in ("optimizer_state", "statistics") if getattr(self, n) == "keep"]
            kept += ["elastic"] if self.elastic is not None else []
            kept += ["compressor"] if self.compressor != Uncompressed() else []
            if kept:
                raise InvalidValueError(
                    f'{kept[0]}: between the rounds of through = "driver" workers hold nothing. Take "average" or '
                    '"reset", no elastic and no compressor; or through = "peers".'
                )

    def plan(self, workers: int, slots: Slots) -> tuple[Strategy, int]:
        """As `Strategy.plan`; rounds through the driver need no slots at the same time."""
        if self.through == "driver":
            return self, workers
        check_hosts(self.algorithm, slots)
        return super().plan(workers, slots)

    def train(self, loop: Loop, shards: Shards, backend: Backend) -> None:
        """As `Strategy.train`."""
        if self.through == "peers":
            super().train(loop, shards, backend)
            return
        with backend.share(loop.task) as task:
            average_slots, timeout_s = self.optimizer_state == "average", self.network.operation_timeout_s
            rounds = Rounds(self.period, self.outer, self.start_step, average_slots, timeout_s)
            loop.fit(RoundSteps(rounds, loop, shards, backend, task))

    def steps(self, context: WorkerContext) -> WorkerSteps:
        """As `PeerStrategy.steps`."""
        return _AveragingSteps(self, context)

    def simulated(self, workers: int) -> simulate.SimulatedMode:
        """As `Strategy.simulated`, after `start_step`."""
        if self.through == "driver":
            return simulate.SimulatedThroughDriver(STAGE_S, DRIVER_BYTES_PER_S, self.period, slots=True)
        averaged = self.optimizer_state == "average"
        return simulate.SimulatedAveraging(self.period, self.algorithm, self.compressor, slots=averaged)


class _AveragingSteps(WorkerSteps):
    """`shared` are the weights of all after the last round, or the centre; `weight` that of the samples since then."""

    def __init__(self, strategy: ModelAveraging, context: WorkerContext) -> None:
        super().__init__(context)
        run, layout = context.run, context.task.model.layout
        self._strategy, self._m = strategy, layout.num_trainable
        self._reducer = reducer_for(strategy.algorithm, context)
        self._sums = StepVector.empty(layout, run.params.dtype)
        self._compressed: CompressedSum | None = None
        if strategy.compressor != Uncompressed():
            summed = [(self._reducer, layout.trainable_segments)]
            self._compressed = CompressedSum(strategy.compressor, summed, run.params.dtype, context.task.training.seed)
            restore_memories(self._compressed.memories, context)
        self._outer = outer_state(strategy.outer, run, self._m)
        self._shared = run.strategy_state.setdefault("shared", run.params.copy())
        self._weight = np.zeros(1)
        self._rounds, self._rounds_made, self._distance = 0, False, 0.0
        if not context.restore_own(self._own_arrays()) and strategy.elastic is None:
            self._shared[...] = run.params  # the number of ranks has changed: all go on from the average
        self._changed: ChangedRows | None = None
        if context.task.tables is not None and strategy.elastic is None and self._compressed is None:
            self._changed = ChangedRows(context.task.model, context.task.tables, run.params, self._shared)

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def step(self, epoch: int, index: int) -> Step:
        context, run, started = self.context, self.context.run, time.perf_counter()
        changed: Array | None = None
        if run.step < self._strategy.start_step:
            part = context.worker.gradient(run.params, epoch, index, self._sums)
            made, stop_requests, exposed_s = self._update_together()
        else:
            part, made = self._update_alone(epoch, index)
            stop_requests, exposed_s = self._end_round()
            changed = None if self._changed is None else self._changed.rows
        context.record_time(started, part.data_s, exposed_s)
        context.stop_if_requested(stop_requests)
        return Step(made, part.metrics, part.profile, changed=changed)

    def parameters(self) -> Array:
        """The centre, or the average of the workers as the end of a round at this moment would have it."""
        result: Array = self._shared.copy()
        share, _ = self._share()
        with self._round(result) as now:
            mean = (now.params - now.shared) * share
            self.allreduce(mean)
            at = slice(now.trainable, None) if self._strategy.elastic is not None else slice(None)
            now.shared[at] += mean[at]
        return result

    def changed_rows(self) -> TableRows | None:
        return self.context.run.changed_rows()

    def own_state(self) -> Mapping[str, Array]:
        return {**self._own_arrays(), **({} if self._compressed is None else named_memories(self._compressed.memories))}

    def figures(self) -> dict[str, Any]:
        found = super().figures() | {"rounds": self._rounds, "distance": self._distance}
        self._rounds = 0
        return found | ({} if self._compressed is None else self._compressed.figures())

    def _own_arrays(self) -> dict[str, Array]:
        """What this rank holds, but for the memory of its compressor."""
        slots = {f"opt/{name}": slot for name, slot in self.context.run.opt_state.items()}
        return {"params": self.context.run.params, "gained": self._weight, **slots}

    def _update_together(self) -> tuple[StepSums, float, float]:
        """A synchronous update; with the stop requests and the seconds spent on other ranks."""
        context, sums, started = self.context, self._sums, time.perf_counter()
        sums.request_stop(context.stop_request is not None)
        self.allreduce(sums.values)
        exposed_s = time.perf_counter() - started
        made = apply_update(context.task, context.run, sums)
        self._shared[...] = context.run.params
        return made, sums.stop_requests, exposed_s

    def _update_alone(self, epoch: int, index: int) -> tuple[Part, StepSums]:
        """An update of this rank's weights; of large tables it changes the rows that it looks up."""
        context, run, sums = self.context, self.context.run, self._sums
        working = None if self._changed is None else context.worker.read_ahead(epoch, index)
        if self._changed is None or working is None:
            part = context.worker.gradient(run.params, epoch, index, sums)
            self._weight += sums.weight
            made = apply_update(context.task, run, sums)
        else:
            params, sums = working.take(run.params), StepVector.empty(working.layout, run.params.dtype)
            part = context.worker.gradient(params, epoch, index, sums, working)
            self._weight += sums.weight
            made = working.update(context.task, run, sums, params)
            self._changed.add(working)
        return part, made._replace(rows=context.task.rows_of(index))

    def _end_round(self) -> tuple[float, float]:
        """Average the weights where a round is over; as the last two of `_update_together`."""
        if self.context.run.step % self._strategy.period:
            return 0.0, 0.0
        started = time.perf_counter()
        share, stop_requests = self._share()
        with self._round(self._shared) as weights:
            self._average(weights, share)
        if self._changed is not None:
            self._changed.clear()
            if self._strategy.optimizer_state == "reset" and not self._rounds_made:
                self._settle_slots(self.context.run.opt_state, share)  # rows that synchronous updates have changed
                self.context.run.note_changed(None)
            self._rounds_made = True
        self._weight.fill(0)
        self._rounds += 1
        return stop_requests, time.perf_counter() - started

    @contextmanager
    def _round(self, shared: Array) -> Iterator[RoundWeights]:
        """What a round averages, which changes in place; `shared` as in `RoundWeights`. All ranks call it together.

        The run learns which rows that are: the state of all changes in them, whichever rank has changed its own.
        """
        run = self.context.run
        slots = {} if self._strategy.optimizer_state == "keep" else run.opt_state
        whole = RoundWeights(run.params, shared, self._outer, slots, self._m)
        if self._changed is None:
            yield whole
            return
        working = self._changed.of_all(self.context.comm)
        run.note_changed(working.rows)
        with whole.part(working) as part:
            yield part

    def _share(self) -> tuple[float, float]:
        """This rank's share of all weight since the last round, and the stop requests."""
        figures = np.array([self._weight[0], self.context.stop_request is not None])
        self.allreduce(figures)
        total, stop_requests = figures.tolist()
        return (float(self._weight[0]) / total if total else 0.0), stop_requests

    def _average(self, weights: RoundWeights, share: float) -> None:
        """Average the weights of all workers, in place."""
        strategy, m = self._strategy, weights.trainable
        params, shared = weights.params, weights.shared
        moved = params - shared
        self._distance = float(np.linalg.norm(moved[:m]))
        moved *= share
        if strategy.elastic is not None:
            pull = strategy.elastic.pull(params[:m], shared[:m], self.context.comm.size)
            self.allreduce(pull)
            shared[:m] += pull
            self.allreduce(moved[m:])
        else:
            self._add_up(moved)
            moved[:m] += shared[:m]
            lr = learning_rate(self.context.task, self.context.run)
            strategy.outer.step(shared[:m], moved[:m], dict(weights.outer), lr, self.context.comm.size)
            params[:m] = shared[:m]
        shared[m:] += moved[m:]
        if strategy.statistics == "average":
            params[m:] = shared[m:]
        self._settle_slots(weights.slots, share)

    def _add_up(self, moved: Array) -> None:
        if self._compressed is None:
            self.allreduce(moved)
        else:
            self._compressed.add_up(moved[: self._m], self.context.run.step)
            self.allreduce(moved[self._m :])

    def _settle_slots(self, slots: Mapping[str, Array], share: float) -> None:
        """Reset those of the optimizer, or average them; there are none where each worker keeps its own."""
        if self._strategy.optimizer_state == "reset":
            for slot in slots.values():
                slot.fill(0)
            return
        for name in sorted(name for name, slot in slots.items() if slot.dtype.kind == "f"):
            slots[name][...] *= share
            self.allreduce(slots[name])
