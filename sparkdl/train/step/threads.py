"""Data parallelism within a worker: each thread runs forward and backward on a slice of the minibatch.

Kernels release the GIL. Threads synchronize at the loss, in layers that need batch statistics (`nn.Exchange.allreduce`)
and when a layer's gradients are complete (`nn.Exchange.ready`). Results are deterministic for a given thread count and
equal the single-threaded result up to rounding.
"""

from __future__ import annotations

import functools
import itertools
import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from threading import Barrier, BrokenBarrierError
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled.blas import share_products, single_threaded_blas, warm_up_blas
from sparkdl.compiled.dispatch import inherit_kernels
from sparkdl.nn import CommunicationHooks, Ctx, Layer, Model
from sparkdl.nn.model import BatchLossTotals, Objective
from sparkdl.nn.step_plan import StepPlan
from sparkdl.ops.matmul import can_share_products

LossFunction = Callable[[Array], tuple[float, float, Array]]  # outputs z -> loss, weight, dz
THREADS_ENV_VAR = "OMP_NUM_THREADS"  # Spark sets it to spark.task.cpus in Python workers
LEAST_ROWS = 8  # per thread
LEAST_WORK = 1.5e8  # operations per thread; below about 2 ms, threads lose more by waiting for the GIL than they gain
LEAST_REUSE = 2000  # operations per parameter; each thread reads all weights and writes a full gradient
# An idle worker keeps its last step's vectors alive. Larger models gain nothing measurable from that.
MAX_RETAINED_VALUES = 1 << 20


def get_worker_core_count() -> int:
    """Return a worker's core count from OMP_NUM_THREADS (spark.task.cpus on Spark), or 1 if it is unset."""
    text = os.environ.get(THREADS_ENV_VAR, "1").split(",")[0]  # further numbers configure nested parallelism
    return int(text) if text.isdecimal() and int(text) > 0 else 1


class MinibatchThreadPool:
    """A pool of `count` threads that splits a minibatch by rows.

    A batch with little work uses fewer threads. If the batch is small relative to the network, the calling thread runs
    the pass, and the threads share each large matrix product. The BLAS uses the cores instead if the network's outputs
    vary in length, or if no step is split and no compiled product can be shared.
    """

    def __init__(self, count: int) -> None:
        self.count = max(count, 1)
        self._pool = ThreadPoolExecutor(count, "sparkdl-rows") if count > 1 else None
        self._grads: Array = np.empty((0, 0), np.float32)
        self._plan: StepPlan | None = None
        self._net: Layer | None = None
        self._release_blas: Callable[[], object] | None = None
        self._work = 0  # operations of one row's forward pass through `_net`
        if self._pool is None:
            warm_up_blas()
        else:
            start_barrier = Barrier(count)
            wait([self._pool.submit(_warm_up_blas_buffers, start_barrier) for _ in range(count)])

    def accumulate_gradients(
        self,
        model: Model,
        params: Array,
        grad: Array,
        x: Array,
        y: Array,
        w: Array | None,
        ctx: Ctx,
        objective: Objective | None = None,
        first: bool = False,
    ) -> tuple[BatchLossTotals, Array]:
        """Run a forward and backward pass with the rows split across threads, and add the gradient to `grad`.

        w holds the sample weights (N,) or None. `objective` replaces the model's loss, as in mixup or distillation.
        If `first` is true, `grad` is overwritten instead. Return the batch's loss totals and the network outputs.
        """
        self.limit_blas(model, len(x))
        count = self._count_useful_threads(model, len(x), cost_in_forward_passes=3)
        if self._pool is None or count == 1 or ctx.exchange.outer is not None:
            planned = ctx._replace(_plan=self._plan_step(model, params, grad))
            with self.share_products():
                return model.accumulate_gradients(params, grad, x, y, w, planned, objective, first)
        size = model.layout.size
        if len(self._grads) < count - 1 or self._grads.shape[1] != size or self._grads.dtype != grad.dtype:
            self._grads = np.empty((count - 1, size), grad.dtype)
        grads = [grad[:size], *self._grads[: count - 1]]
        return _ThreadedForwardBackward(
            model, params, grads, first, x, ctx, lambda z: (objective or model.loss)(z, y, w)
        ).run(self._pool)

    def compute_model_outputs(self, model: Model, params: Array, x: Array, *, prepare: bool = False) -> Array:
        """Compute `model.predict_raw` for x, with the rows split across threads."""
        predict = inherit_kernels(functools.partial(model.predict_raw, params, prepare=prepare))
        count = self._count_useful_threads(model, len(x), cost_in_forward_passes=1)
        if self._pool is None or count == 1:
            with self.share_products():
                return predict(x)
        own, *others = (x[rows] for rows in _split_evenly(len(x), count))
        with single_threaded_blas():  # only for this batch, because scoring never closes its pool
            futures = [self._pool.submit(_call_with_errstate, np.geterr(), predict, part) for part in others]
            return np.concatenate([predict(own), *(future.result() for future in futures)])

    def parallel_map[T, U](self, function: Callable[[U], T], items: Iterable[U]) -> Iterator[T]:
        """Map `function` over `items` in parallel, preserving their order."""
        return map(function, items) if self._pool is None else self._pool.map(inherit_kernels(function), items)

    def limit_blas(self, model: Model, max_rows: int) -> None:
        """Limit the BLAS to one thread until the pool is closed, if the pool's threads can share a training step.

        Every step then needs the limit, even if it is not split. Otherwise its rounding would depend on whether an
        earlier batch was split, which a resumed fit cannot know. `max_rows` bounds the rows of any step.
        """
        if self._pool is None or self._release_blas is not None or model.net.has_varying_outputs:
            return
        if can_share_products() or self._count_useful_threads(model, max_rows, cost_in_forward_passes=3) > 1:
            limit = ExitStack()
            limit.enter_context(single_threaded_blas())
            self._release_blas = weakref.finalize(self, limit.close)  # a cached worker is dropped without `close`

    def share_products(self) -> AbstractContextManager[None]:
        """Return a context in which the pool's threads share each large matrix product."""
        return nullcontext() if self._pool is None else share_products(self._pool, self.count)

    def _plan_step(self, model: Model, params: Array, grad: Array) -> StepPlan:
        """Return the previous step's plan if the vectors are the same, or else a new plan."""
        if self._plan is not None and self._plan.try_reuse(model.layout, params, grad):
            return self._plan
        plan = StepPlan(model.layout, params, grad)
        self._plan = plan if model.layout.size <= MAX_RETAINED_VALUES else None
        return plan

    def _count_useful_threads(self, model: Model, num_rows: int, cost_in_forward_passes: int) -> int:
        """Return how many threads should share a batch. A backward pass costs as much as two forward passes."""
        if self._pool is None or model.net.has_varying_outputs:
            return 1
        if model.net is not self._net:
            self._net = model.net
            self._work = model.net.estimate_cost(model.in_shape).work
        work = cost_in_forward_passes * num_rows * self._work
        is_bound_by_weights = work < LEAST_REUSE * model.layout.num_trainable
        if is_bound_by_weights and can_share_products():
            return 1
        counts = range(min(self.count, num_rows // LEAST_ROWS), 1, -1)
        return next((count for count in counts if work >= count * LEAST_WORK), 1)

    def close(self) -> None:
        """Shut down the thread pool, and release the BLAS and the vectors of the last step."""
        self._plan = None
        if self._pool is not None:
            self._pool.shutdown(wait=True)
        if self._release_blas is not None:
            self._release_blas()


class _ThreadedForwardBackward:
    """One multithreaded forward and backward pass: thread i processes rows[i] and accumulates into grads[i]."""

    def __init__(
        self, model: Model, params: Array, grads: list[Array], first: bool, x: Array, ctx: Ctx, loss_fn: LossFunction
    ) -> None:
        self.model = model
        self.params = params
        self.grads = grads
        self.first = first
        self.x = x
        self.ctx = ctx
        self.loss_fn = loss_fn
        self.rows = _split_evenly(len(x), len(grads))
        self.z = np.empty((len(x), *model.out_shape), params.dtype)
        self.dz = self.total = self.z
        self.sums = BatchLossTotals(0.0, 0.0, len(x))
        self.operands: list[Array] = [self.z] * len(grads)
        self.reduced: set[str] = set()  # names of parameters whose gradients have been summed
        self.action: Callable[[], None] = _do_nothing
        self.barrier = Barrier(len(grads), action=lambda: self.action())
        rngs = [None] * len(grads) if ctx.rng is None else ctx.rng.spawn(len(grads))
        self.contexts = [self._create_thread_context(i, rng) for i, rng in enumerate(rngs)]

    def run(self, pool: ThreadPoolExecutor) -> tuple[BatchLossTotals, Array]:
        """Run all threads and return the loss sums and outputs. If a thread fails, re-raise its error."""
        futures: list[Future[None]] = []
        failed: list[BaseException | None] = []
        run_pass = inherit_kernels(self._run_thread_pass)
        try:
            for i in range(1, len(self.grads)):
                futures.append(pool.submit(_call_with_errstate, np.geterr(), run_pass, i))  # noqa: PERF401 - needed if a later submit fails
            self._run_thread_pass(0)
        except BrokenBarrierError as error:
            failed.append(error)
        except BaseException:  # e.g. Ctrl-C during startup: running threads must not wait for the others
            self.barrier.abort()
            raise
        finally:
            wait(futures)
        failed += [future.exception() for future in futures]
        errors = sorted((e for e in failed if e is not None), key=lambda e: isinstance(e, BrokenBarrierError))
        if errors:
            raise errors[0]
        return self.sums, self.z

    def _create_thread_context(self, thread_index: int, rng: np.random.Generator | None) -> Ctx:
        """Create one thread's forward-pass context: random generator, communication hooks and (thread 0) profiler."""
        ready = None if self.ctx.exchange.ready is None else functools.partial(self._on_gradients_ready, thread_index)
        clock = self.ctx.clock if thread_index == 0 else None
        exchange = CommunicationHooks(ready, functools.partial(self._allreduce_across_threads, thread_index))
        return replace(self.ctx, rng=rng, clock=clock, exchange=exchange)

    def _run_thread_pass(self, thread_index: int) -> None:
        model = self.model
        rows = self.rows[thread_index]
        ctx = self.contexts[thread_index]
        try:
            self.z[rows], cache = model.forward(self.params, self.x[rows], ctx)
            self._wait_at_barrier(thread_index, self._compute_loss)
            first = self.first or thread_index > 0  # the extra gradient buffers are always overwritten
            model.backward(self.params, cache, self.dz[rows], self.grads[thread_index], replace(ctx, dx=False), first)
            self._wait_at_barrier(thread_index, _do_nothing)
            self._sum_remaining_gradients(thread_index)
            self._wait_at_barrier(thread_index, _do_nothing)
        except BaseException:
            self.barrier.abort()
            raise

    def _wait_at_barrier(self, thread_index: int, action: Callable[[], None]) -> None:
        """Wait for all threads, then run `action` once. Raise BrokenBarrierError if a thread has failed."""
        if thread_index == 0:
            self.action = action
        self.barrier.wait()

    def _compute_loss(self) -> None:
        with self.ctx.profile_span("loss"):
            loss, weight, self.dz = self.loss_fn(self.z)
        self.sums = BatchLossTotals(loss, weight, len(self.x))

    def _allreduce_across_threads(self, thread_index: int, array: Array) -> None:
        self.operands[thread_index] = array
        self._wait_at_barrier(thread_index, self._sum_allreduce_inputs)
        array[...] = self.total

    def _sum_allreduce_inputs(self) -> None:
        self.total = functools.reduce(np.add, self.operands[1:], self.operands[0])
        if self.ctx.exchange.allreduce is not None:
            self.ctx.exchange.allreduce(self.total)

    def _on_gradients_ready(self, thread_index: int, layer_path: str) -> None:
        self._wait_at_barrier(thread_index, functools.partial(self._sum_layer_gradients, layer_path))

    def _sum_layer_gradients(self, layer_path: str) -> None:
        """Sum a layer's gradients across threads, then signal that they are ready to be sent to other workers."""
        for segment in self.model.layout.trainable_segments:
            if segment.name not in self.reduced and (not layer_path or segment.name.startswith(f"{layer_path}/")):
                self._sum_gradient_range(segment.start, segment.stop)
                self.reduced.add(segment.name)
        if self.ctx.exchange.ready is not None:
            self.ctx.exchange.ready(layer_path)

    def _sum_remaining_gradients(self, thread_index: int) -> None:
        """Sum one thread's portion of the gradients that have not been reduced yet."""
        if not self.reduced:
            share = _split_evenly(len(self.grads[0]), len(self.grads))[thread_index]
            self._sum_gradient_range(share.start, share.stop)
        elif thread_index == 0:
            for segment in self.model.layout.segments:
                if segment.name not in self.reduced:
                    self._sum_gradient_range(segment.start, segment.stop)

    def _sum_gradient_range(self, start: int, stop: int) -> None:
        first, *others = (grad[start:stop] for grad in self.grads)
        for other in others:
            first += other


def _split_evenly(count: int, parts: int) -> list[slice]:
    """Split range(count) into `parts` slices of nearly equal length."""
    cuts = [count * i // parts for i in range(parts + 1)]
    return [slice(*pair) for pair in itertools.pairwise(cuts)]


def _warm_up_blas_buffers(start_barrier: Barrier) -> None:
    """Make BLAS allocate a work buffer for this thread.

    All threads first meet at the barrier, because calls that do not overlap in time would share one buffer.
    """
    start_barrier.wait()
    warm_up_blas()


def _do_nothing() -> None:
    """Serve as the action of a barrier that only synchronizes."""


def _call_with_errstate[T](errstate: Any, function: Callable[..., T], *args: Any) -> T:
    """Call a function under the given `np.errstate`, which threads do not inherit."""
    with np.errstate(**errstate):
        return function(*args)
