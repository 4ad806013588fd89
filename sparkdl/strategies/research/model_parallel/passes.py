"""Forward and backward passes of one pipeline stage."""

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

from sparkdl._base.typing import Array
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext
from sparkdl.nn import CommunicationHooks, Ctx, SoftmaxCrossEntropy
from sparkdl.strategies.research.model_parallel.channels import AHEAD, ExpectedArray, StageChannel, StageChannels
from sparkdl.strategies.research.model_parallel.classes import VocabParallelCrossEntropy
from sparkdl.strategies.research.model_parallel.division import Partitioning
from sparkdl.strategies.research.model_parallel.microbatches import MicrobatchSplitter
from sparkdl.strategies.research.model_parallel.rows import TensorParallelExchange
from sparkdl.strategies.research.model_parallel.schedule import PIPELINE_SCHEDULES, PipelinePass
from sparkdl.strategies.research.model_parallel.stage import Stage
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.step.gradient import DROPOUT

Batch = tuple[Array, Array, Array | None]


class _SavedForBackward(NamedTuple):
    """A microbatch's state between forward and backward. `cache` is None if activations are recomputed."""

    x: Array
    cache: Any
    dz: Array | None  # set on the last stage only


class PipelineStageRunner:
    """Moves microbatches through one pipeline stage.

    The first stage reads the rows. Targets and sample weights are forwarded with the activations.

    Attributes:
        waited_s: Seconds spent waiting for other stages.
        data_s: Seconds spent reading data.
    """

    def __init__(
        self,
        division: Partitioning,
        stage: Stage,
        context: WorkerContext,
        links: StageChannels,
        ready: Callable[[str], None],
    ) -> None:
        grid, rank = division.grid, context.comm.rank
        self.division, self.context, self.links = division, context, links
        self.place, self.reader = grid.get_coordinates(rank), grid.get_data_loading_rank(rank)
        self.stage, self._ready = stage, ready
        self.microbatches = MicrobatchSplitter(context.task, grid, rank, division.choose_microbatch_count)
        self.waited_s = self.data_s = 0.0
        self.sharing: TensorParallelExchange | None = None
        if grid.tensor > 1:
            self.sharing = TensorParallelExchange(Subgroup(context.comm, grid.get_tensor_parallel_ranks(rank)))
        self.classes: VocabParallelCrossEntropy | None = None
        if stage.sliced:
            loss, (classes,) = context.task.model.loss, context.task.model.out_shape
            assert isinstance(loss, SoftmaxCrossEntropy)
            assert self.sharing is not None
            self.classes = VocabParallelCrossEntropy(loss, classes, self.sharing)
        self._targets = context.worker.reader.read_training_batch(np.empty(0, np.int64))[1:]  # for shapes and dtypes

    @property
    def tensor_parallel_seconds(self) -> float:
        """Total seconds spent in tensor-parallel communication."""
        return 0.0 if self.sharing is None else self.sharing.seconds

    def list_scheduled_passes(self, name: str, microbatches: int) -> list[PipelinePass]:
        """List this rank's forward and backward passes in the order of the named pipeline schedule."""
        division = self.division
        return PIPELINE_SCHEDULES[name](self.place.stage, division.grid.pipeline, microbatches, division.chunks)

    def includes_first_layer(self, work: PipelinePass) -> bool:
        """Return whether a forward or backward pass includes the network's first layer, which reads the input."""
        return self.place.stage == 0 and work.chunk == 0

    def includes_last_layer(self, work: PipelinePass) -> bool:
        """Return whether a forward or backward pass includes the network's last layer, which feeds the loss."""
        return self.place.stage + 1 == self.division.grid.pipeline and work.chunk + 1 == self.division.chunks

    def build_communication_hooks(self, counts: Sequence[int], last: bool = False) -> CommunicationHooks:
        """Build the callbacks through which layers communicate with other ranks while processing a microbatch.

        `counts` holds each tensor-parallel rank's number of samples. `last` marks the step's final backward pass, in
        which finished gradients can already be allreduced.
        """
        if self.sharing is not None:
            self.sharing.begin_microbatch(counts)
        return CommunicationHooks(ready=self._ready if last else None, rows=self.sharing)

    def evaluate(self) -> Array:
        """Compute validation metric sums on the last stage; other stages return zeros."""
        task, params = self.context.task, self.context.run.params
        metrics = task.evaluation_metrics
        sums = metrics.create_accumulator(first_row=sum(task.evaluated_counts[: self.reader]))
        most = task.model.choose_inference_batch_size(params.dtype)
        pieces = self.microbatches.list_validation_batch_sizes(most)
        order = [work for work in self.list_scheduled_passes("gpipe", len(pieces)) if work.kind == "forward"]
        with np.errstate(all="ignore"):
            for work, (x, y, w) in zip(order, self._iter_validation_batches(order, pieces, most), strict=True):
                ctx = Ctx(keep=False, exchange=self.build_communication_hooks(pieces[work.microbatch]))
                z = self.stage.forward(params, work.chunk, x, ctx)[0]
                if self.includes_last_layer(work) and self.classes is not None:
                    metrics.update_from_ranks(sums, *self.classes(z, y, w).top_k_metric_inputs)
                elif self.includes_last_layer(work):
                    metrics.update(sums, z, y, w)
                else:
                    self.send_activations(z, y, w)
        self.flush()
        return sums

    def post_activation_receive(self, work: PipelinePass, rows: int) -> Future[list[Array]]:
        """Post the receive for `rows` rows of activations from the previous stage."""
        assert self.links.outputs_in is not None
        y, w = self._targets
        x_kind = ExpectedArray((rows, *self.stage.in_shape(work.chunk)), self.context.run.params.dtype)
        kinds = [x_kind, ExpectedArray((rows, *y.shape[1:]), y.dtype)]
        return self.links.outputs_in.post_receive(kinds if w is None else [*kinds, ExpectedArray((rows,), w.dtype)])

    def wait_for_receive(self, future: Future[list[Array]]) -> list[Array]:
        """Wait for a posted receive and record the waiting time."""
        started = time.perf_counter()
        message = future.result()
        self.waited_s += time.perf_counter() - started
        return message

    def send_activations(self, z: Array, y: Array, w: Array | None) -> None:
        """Send a microbatch's activations, targets and sample weights to the next stage."""
        assert self.links.outputs_out is not None
        self._send(self.links.outputs_out, [z.astype(self.context.run.params.dtype, copy=False), y, w])

    def send_input_gradient(self, dx: Array) -> None:
        """Send a microbatch's input gradient to the previous stage."""
        assert self.links.gradients_out is not None
        self._send(self.links.gradients_out, [dx.astype(self.context.run.params.dtype, copy=False)])

    def flush(self) -> None:
        """Wait for all pending sends."""
        started = time.perf_counter()
        for channel in self.links.list_channels():
            channel.flush()
        self.waited_s += time.perf_counter() - started

    def _send(self, channel: StageChannel, arrays: Sequence[Array | None]) -> None:
        started = time.perf_counter()
        channel.send([a for a in arrays if a is not None])
        self.waited_s += time.perf_counter() - started

    def _iter_validation_batches(
        self, passes: Sequence[PipelinePass], batch_sizes: Sequence[tuple[int, ...]], max_rows: int
    ) -> Iterator[Batch]:
        worker, model, dtype = self.context.worker, self.context.task.model, self.context.run.params.dtype
        counts = [self.microbatches.get_local_sample_count(piece) for piece in batch_sizes]
        read = worker.iter_evaluated_batches(max_rows)
        received = [work for work in passes if not self.includes_first_layer(work)]
        rest = (self.post_activation_receive(work, counts[work.microbatch]) for work in received)
        coming = deque(islice(rest, AHEAD))
        for work in passes:
            if self.includes_first_layer(work):
                x, y, w = (
                    next(read) if counts[work.microbatch] else worker.reader.read_training_batch(np.empty(0, np.int64))
                )
                yield model.cast_input(x, dtype), y, w
            else:
                message = self.wait_for_receive(coming.popleft())
                coming.extend(islice(rest, 1))
                yield message[0], message[1], message[2] if len(message) > 2 else None


class MinibatchForwardBackward:
    """Runs all forward and backward passes of one training step through this rank's layers.

    Gradients are summed into `grad`. On the last stage, `loss`, `weight` (the total sample weight), `rows` and
    `metrics` are sums over this rank's samples. On other stages they are zero. `params` holds the parameters that the
    next pass uses.
    """

    def __init__(self, stage: PipelineStageRunner, grad: Array, epoch: int, step: int, recompute: bool) -> None:
        fit_spec = stage.context.task
        self._stage = stage
        self._grad = grad
        self._recompute = recompute
        self._at = (epoch, step)
        self._saved = dict[tuple[int, int], _SavedForBackward]()
        self._started = set[int]()  # chunks that have gradients
        self.loss, self.weight, self.rows, self.metrics = 0.0, 0.0, 0, fit_spec.metrics.create_accumulator()
        self.profile, self.params = Profile() if fit_spec.training.profile else None, stage.context.run.params
        self._microbatches = stage.microbatches.list_microbatches(epoch, step)
        self._order = stage.list_scheduled_passes(stage.division.schedule, len(self._microbatches))
        self._inputs, self._gradients = deque[Future[list[Array]]](), deque[Future[list[Array]]]()
        for work in self._order:
            rows = len(self._microbatches[work.microbatch].places)
            if work.kind == "forward" and not stage.includes_first_layer(work):
                self._inputs.append(stage.post_activation_receive(work, rows))
            elif work.kind == "backward" and not stage.includes_last_layer(work):
                assert stage.links.gradients_in is not None
                kind = ExpectedArray((rows, *stage.stage.out_shape(work.chunk)), grad.dtype)
                self._gradients.append(stage.links.gradients_in.post_receive([kind]))

    def run(self) -> None:
        """Run the forward and backward passes of all microbatches, in the order of the pipeline schedule."""
        if not self._order:
            self._grad[...] = 0
        with np.errstate(all="ignore"):  # non-finite values are checked once, after the reduction
            for work, following in pairwise([*self._order, None]):
                assert work is not None
                if work.kind == "backward":
                    self.backward(work)
                else:
                    self.forward(work, soon=following == work._replace(kind="backward"))
        self._stage.flush()

    @property
    def microbatch_count(self) -> int:
        """Number of microbatches in this step."""
        return len(self._microbatches)

    def forward(self, work: PipelinePass, soon: bool) -> None:
        """Run a microbatch forward, then send its activations to the next pipeline stage or compute its loss.

        Set `soon` if its backward pass comes next. Activations are then kept even if recomputation is enabled.
        """
        stage, ctx, keep = self._stage, self._make_layer_context(work), soon or not self._recompute
        x, y, w = self._load_or_receive_input(work, ctx)
        with ctx.profile_span("compute"):
            z, cache = stage.stage.forward(self.params, work.chunk, x, replace(ctx, keep=keep))
        dz = None
        if stage.includes_last_layer(work):
            dz = self._compute_loss(work, z, y, w, ctx)
        else:
            stage.send_activations(z, y, w)
        self._saved[work[1:]] = _SavedForBackward(x, cache if keep else None, dz)

    def _compute_loss(self, pipeline_pass: PipelinePass, z: Array, y: Array, w: Array | None, ctx: Ctx) -> Array:
        """Accumulate a microbatch's loss and metrics, and return the loss gradient."""
        task, classes = self._stage.context.task, self._stage.classes
        if classes is not None:
            with ctx.profile_span("loss"):
                result = classes(z, y, w)
            task.metrics.update_from_ranks(self.metrics, *result.top_k_metric_inputs)
            self.loss, self.weight, self.rows = self.loss + result.loss, self.weight + result.weight, self.rows + len(y)
            return result.dz
        places = self._microbatches[pipeline_pass.microbatch].places
        mixed = self._stage.microbatches.rows.draw_mixup_coefficients(places, self._at[0])
        objective = task.model.loss if mixed is None else partial(mixed.loss, task.model.loss)
        with ctx.profile_span("loss"):
            loss, weight, dz = objective(z, y, w)
        with ctx.profile_span("metrics"):
            task.metrics.update(self.metrics, z, y, w, known=(loss, weight))
        self.loss, self.weight, self.rows = self.loss + loss, self.weight + weight, self.rows + len(z)
        return dz

    def backward(self, work: PipelinePass) -> None:
        """Run a backward pass and send the input gradient to the previous stage."""
        stage, (x, cache, dz) = self._stage, self._saved.pop(work[1:])
        params, chunk = self.params, work.chunk
        if dz is None:
            (dz,) = stage.wait_for_receive(self._gradients.popleft())
        ctx = self._make_layer_context(work)
        with ctx.profile_span("compute"):
            if cache is None:
                # Recompute the activations with the same random numbers.
                cache = stage.stage.forward(params, chunk, x, self._make_layer_context(work))[1]
            dx = stage.stage.backward(params, chunk, cache, dz, self._grad, ctx, chunk not in self._started)
        self._started.add(chunk)
        if not stage.includes_first_layer(work):
            stage.send_input_gradient(dx)

    def _load_or_receive_input(self, pipeline_pass: PipelinePass, ctx: Ctx) -> Batch:
        stage, worker = self._stage, self._stage.context.worker
        if not stage.includes_first_layer(pipeline_pass):
            message = stage.wait_for_receive(self._inputs.popleft())
            return message[0], message[1], message[2] if len(message) > 2 else None
        started = time.perf_counter()
        with ctx.profile_span("data"):
            x, y, w, _ = worker.load_training_batch(self._microbatches[pipeline_pass.microbatch].places, self._at[0])
        stage.data_s += time.perf_counter() - started
        return stage.context.task.model.cast_input(x, stage.context.run.params.dtype), y, w

    def _make_layer_context(self, pipeline_pass: PipelinePass) -> Ctx:
        stage, i = self._stage, pipeline_pass.microbatch
        place = pipeline_pass.chunk * stage.division.grid.pipeline + stage.place.stage
        key = (stage.context.task.training.seed, DROPOUT, *self._at)
        rng = np.random.default_rng((*key, stage.reader, i, place))
        last = pipeline_pass.kind == "backward" and i + 1 == len(self._microbatches)  # the chunk's last backward pass
        exchange = stage.build_communication_hooks(self._microbatches[i].counts, last)
        return Ctx(True, rng, self.profile, exchange=exchange, dx=place > 0, step_key=key)
