"""The passes of one stage over the microbatches of its replica."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from itertools import islice, pairwise
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext
from sparkdl.nn import Ctx, Exchange, SoftmaxCrossEntropy
from sparkdl.strategies.model_parallel.channels import AHEAD, ExpectedArray, StageChannel, StageChannels
from sparkdl.strategies.model_parallel.classes import SlicedCrossEntropy
from sparkdl.strategies.model_parallel.division import Division
from sparkdl.strategies.model_parallel.microbatches import Microbatches
from sparkdl.strategies.model_parallel.rows import RowExchange
from sparkdl.strategies.model_parallel.schedule import PIPELINE_SCHEDULES, Work
from sparkdl.strategies.model_parallel.stage import Stage
from sparkdl.train import Profile
from sparkdl.train.step.gradient import DROPOUT

__all__ = ["StagePasses", "UpdatePasses"]

Batch = tuple[Array, Array, Array | None]


class _Held(NamedTuple):
    """What a microbatch leaves between its two passes. cache: None where the forward pass is to be repeated."""

    x: Array
    cache: Any
    dz: Array | None  # known where the net ends


class StagePasses:
    """Takes microbatches through one stage of a replica: from the reader or the stage before it, and on to the next.

    The first stage reads the rows. Targets and weights travel with the outputs to the last stage.

    waited_s: seconds spent waiting for other stages. data_s: seconds spent reading. ready: hears of each layer whose
    gradients are complete (see `nn.Exchange`).
    """

    def __init__(
        self,
        division: Division,
        stage: Stage,
        context: WorkerContext,
        links: StageChannels,
        ready: Callable[[str], None],
    ) -> None:
        grid, rank = division.grid, context.comm.rank
        self.division, self.context, self.links = division, context, links
        self.place, self.reader = grid.place(rank), grid.reader(rank)
        self.stage, self._ready = stage, ready
        self.microbatches = Microbatches(context.task, grid, rank, division.microbatches_of)
        self.waited_s = self.data_s = 0.0
        self.sharing = RowExchange(Subgroup(context.comm, grid.slices(rank))) if grid.tensor > 1 else None
        self.classes: SlicedCrossEntropy | None = None
        if stage.sliced:
            loss, (classes,) = context.task.model.loss, context.task.model.out_shape
            assert isinstance(loss, SoftmaxCrossEntropy)
            assert self.sharing is not None
            self.classes = SlicedCrossEntropy(loss, classes, self.sharing)
        self._targets = context.worker.reader.train_batch(np.empty(0, np.int64))[1:]  # their kinds

    @property
    def shared_s(self) -> float:
        """Seconds spent so far in exchanging rows with those who share microbatches."""
        return 0.0 if self.sharing is None else self.sharing.seconds

    def order(self, name: str, microbatches: int) -> list[Work]:
        """Returns this rank's passes over so many microbatches, by the schedule of this name."""
        division = self.division
        return PIPELINE_SCHEDULES[name](self.place.stage, division.grid.pipeline, microbatches, division.chunks)

    def begins(self, work: Work) -> bool:
        """Whether the net begins with this chunk: its input is read here, and nobody wants its gradient."""
        return self.place.stage == 0 and work.chunk == 0

    def ends(self, work: Work) -> bool:
        """Whether the net ends with this chunk: its outputs are judged here."""
        return self.place.stage + 1 == self.division.grid.pipeline and work.chunk + 1 == self.division.chunks

    def exchange(self, counts: Sequence[int], last: bool = False) -> Exchange:
        """Returns what layers need for a pass over a microbatch of which those who share it have so many rows.

        last: whether gradients are complete after the pass.
        """
        if self.sharing is not None:
            self.sharing.begin(counts)
        return Exchange(ready=self._ready if last else None, rows=self.sharing)

    def evaluate(self) -> Array:
        """Returns the metric sums of this rank's validation rows where the net ends, and zeros elsewhere."""
        task, params = self.context.task, self.context.run.params
        sums, most = task.metrics.zeros(), task.model.rows_at_once(params.dtype)
        pieces = self.microbatches.valid(most)
        order = [work for work in self.order("gpipe", len(pieces)) if work.kind == "forward"]
        with np.errstate(all="ignore"):
            for work, (x, y, w) in zip(order, self._valid_batches(order, pieces, most), strict=True):
                ctx = Ctx(keep=False, exchange=self.exchange(pieces[work.microbatch]))
                z = self.stage.forward(params, work.chunk, x, ctx)[0]
                if self.ends(work) and self.classes is not None:
                    task.metrics.update_ranks(sums, *self.classes(z, y, w).told)
                elif self.ends(work):
                    task.metrics.update(sums, z, y, w)
                else:
                    self.send_on(z, y, w)
        self.flush()
        return sums

    def expect(self, work: Work, rows: int) -> Future[list[Array]]:
        """Returns what will hold the input of a forward pass, of so many rows, from the stage before this one."""
        assert self.links.outputs_in is not None
        y, w = self._targets
        x_kind = ExpectedArray((rows, *self.stage.in_shape(work.chunk)), self.context.run.params.dtype)
        kinds = [x_kind, ExpectedArray((rows, *y.shape[1:]), y.dtype)]
        return self.links.outputs_in.expect(kinds if w is None else [*kinds, ExpectedArray((rows,), w.dtype)])

    def received(self, future: Future[list[Array]]) -> list[Array]:
        """Returns the arrays that a future will hold, and records how long that took."""
        started = time.perf_counter()
        found = future.result()
        self.waited_s += time.perf_counter() - started
        return found

    def send_on(self, z: Array, y: Array, w: Array | None) -> None:
        """Sends the outputs of a microbatch to the next stage."""
        assert self.links.outputs_out is not None
        self._send(self.links.outputs_out, [z.astype(self.context.run.params.dtype, copy=False), y, w])

    def send_back(self, dx: Array) -> None:
        """Sends the gradient of a microbatch's input to the stage before this one."""
        assert self.links.gradients_out is not None
        self._send(self.links.gradients_out, [dx.astype(self.context.run.params.dtype, copy=False)])

    def flush(self) -> None:
        """Waits until all messages have left."""
        started = time.perf_counter()
        for channel in self.links.all():
            channel.flush()
        self.waited_s += time.perf_counter() - started

    def _send(self, channel: StageChannel, arrays: Sequence[Array | None]) -> None:
        started = time.perf_counter()
        channel.send([a for a in arrays if a is not None])
        self.waited_s += time.perf_counter() - started

    def _valid_batches(self, order: Sequence[Work], pieces: Sequence[tuple[int, ...]], most: int) -> Iterator[Batch]:
        worker, model, dtype = self.context.worker, self.context.task.model, self.context.run.params.dtype
        counts = [self.microbatches.count(piece) for piece in pieces]
        read = worker.reader.valid_chunks(most)
        rest = (self.expect(work, counts[work.microbatch]) for work in order if not self.begins(work))
        coming = deque(islice(rest, AHEAD))
        for work in order:
            if self.begins(work):
                x, y, w = next(read) if counts[work.microbatch] else worker.reader.train_batch(np.empty(0, np.int64))
                yield model.taken(x, dtype), y, w
            else:
                found = self.received(coming.popleft())
                coming.extend(islice(rest, 1))
                yield found[0], found[1], found[2] if len(found) > 2 else None


class UpdatePasses:
    """The passes of one update over this rank's layers. They write the gradient sums into grad (layout.size,).

    loss, weight, rows and metrics are sums over this rank's rows; they are known where the net ends, and 0 elsewhere.
    params: the weights that the next pass takes.
    """

    def __init__(self, stage: StagePasses, grad: Array, epoch: int, step: int, recompute: bool) -> None:
        task = stage.context.task
        self._stage, self._grad, self._recompute, self._at = stage, grad, recompute, (epoch, step)
        self._held, self._begun = dict[tuple[int, int], _Held](), set[int]()  # chunks that have gradients
        self.loss, self.weight, self.rows, self.metrics = 0.0, 0.0, 0, task.metrics.zeros()
        self.profile, self.params = Profile() if task.training.profile else None, stage.context.run.params
        self._microbatches = stage.microbatches.of(epoch, step)
        self._order = stage.order(stage.division.schedule, len(self._microbatches))
        self._inputs, self._gradients = deque[Future[list[Array]]](), deque[Future[list[Array]]]()
        for work in self._order:
            rows = len(self._microbatches[work.microbatch].places)
            if work.kind == "forward" and not stage.begins(work):
                self._inputs.append(stage.expect(work, rows))
            elif work.kind == "backward" and not stage.ends(work):
                assert stage.links.gradients_in is not None
                kind = ExpectedArray((rows, *stage.stage.out_shape(work.chunk)), grad.dtype)
                self._gradients.append(stage.links.gradients_in.expect([kind]))

    def run(self) -> None:
        """Makes all passes, in the order of the schedule."""
        if not self._order:
            self._grad[...] = 0
        with np.errstate(all="ignore"):  # what is not finite is judged once, after the reduction
            for work, following in pairwise([*self._order, None]):
                assert work is not None
                if work.kind == "backward":
                    self.backward(work)
                else:
                    self.forward(work, soon=following == work._replace(kind="backward"))
        self._stage.flush()

    @property
    def microbatches(self) -> int:
        """Their number."""
        return len(self._microbatches)

    def forward(self, work: Work, soon: bool) -> None:
        """Makes a forward pass, and sends on what comes out. soon: the backward pass follows at once."""
        stage, ctx, keep = self._stage, self._ctx(work), soon or not self._recompute
        x, y, w = self._input(work, ctx)
        with ctx.span("compute"):
            z, cache = stage.stage.forward(self.params, work.chunk, x, replace(ctx, keep=keep))
        dz = None
        if stage.ends(work):
            dz = self._judge(work, z, y, w, ctx)
        else:
            stage.send_on(z, y, w)
        self._held[work[1:]] = _Held(x, cache if keep else None, dz)

    def _judge(self, work: Work, z: Array, y: Array, w: Array | None, ctx: Ctx) -> Array:
        """Adds up loss and metrics of a microbatch, and returns the gradient of its outputs."""
        task, classes = self._stage.context.task, self._stage.classes
        if classes is not None:
            with ctx.span("loss"):
                found = classes(z, y, w)
            task.metrics.update_ranks(self.metrics, *found.told)
            self.loss, self.weight, self.rows = self.loss + found.loss, self.weight + found.weight, self.rows + len(y)
            return found.dz
        mixed = self._stage.microbatches.rows.mixture(self._microbatches[work.microbatch].places, self._at[0])
        objective = task.model.loss if mixed is None else partial(mixed.loss, task.model.loss)
        with ctx.span("loss"):
            loss, weight, dz = objective(z, y, w)
        with ctx.span("metrics"):
            task.metrics.update(self.metrics, z, y, w, known=(loss, weight))
        self.loss, self.weight, self.rows = self.loss + loss, self.weight + weight, self.rows + len(z)
        return dz

    def backward(self, work: Work) -> None:
        """Makes a backward pass, and sends back the gradient of its input."""
        stage, (x, cache, dz) = self._stage, self._held.pop(work[1:])
        params, chunk = self.params, work.chunk
        if dz is None:
            (dz,) = stage.received(self._gradients.popleft())
        ctx = self._ctx(work)
        with ctx.span("compute"):
            if cache is None:
                cache = stage.stage.forward(params, chunk, x, self._ctx(work))[1]  # with the same random numbers
            dx = stage.stage.backward(params, chunk, cache, dz, self._grad, ctx, chunk not in self._begun)
        self._begun.add(chunk)
        if not stage.begins(work):
            stage.send_back(dx)

    def _input(self, work: Work, ctx: Ctx) -> Batch:
        stage, worker = self._stage, self._stage.context.worker
        if not stage.begins(work):
            found = stage.received(self._inputs.popleft())
            return found[0], found[1], found[2] if len(found) > 2 else None
        started = time.perf_counter()
        with ctx.span("data"):
            x, y, w, _ = worker.batch(self._microbatches[work.microbatch].places, self._at[0])
        stage.data_s += time.perf_counter() - started
        return stage.context.task.model.taken(x, stage.context.run.params.dtype), y, w

    def _ctx(self, work: Work) -> Ctx:
        stage, i = self._stage, work.microbatch
        place = work.chunk * stage.division.grid.pipeline + stage.place.stage
        seeds = (stage.context.task.training.seed, DROPOUT, *self._at, stage.reader, i, place)
        last = work.kind == "backward" and i + 1 == len(self._microbatches)  # the last of them in every chunk
        exchange = stage.exchange(self._microbatches[i].counts, last)
        return Ctx(True, np.random.default_rng(seeds), self.profile, exchange=exchange, dx=place > 0)
