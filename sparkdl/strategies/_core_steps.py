"""Base classes of per-rank trainers, which select the allreduce algorithm and time the steps of `sparkdl.core`."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable
from typing import Any

from sparkdl._base.typing import Array
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.reduce.reduction import create_reducer
from sparkdl.train import StepResult, StepStats, StepVector
from sparkdl.train.read_ahead import read_ahead
from sparkdl.train.sparse.exchange import EmbeddingExchange, StepGradient


class ReducerSteps(WorkerSteps):
    """Base class of training steps whose allreduce algorithm is configured, or chosen by a benchmark."""

    def __init__(self, context: WorkerContext, algorithm: str = "auto") -> None:
        super().__init__(context)
        self._reducer = create_reducer(algorithm, context)

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)


class CoreSteps(WorkerSteps):
    """Base class of trainers that run a `step` function of `sparkdl.core`, and record the time of its phases."""

    _sums: StepVector  # the buffer of dense gradients
    _changed_rows: Array | None = None  # for `StepResult.changed`
    _stop_requests = 0.0  # of all ranks, at the last exchange

    @abstractmethod
    def _run_step(self, epoch: int, index: int) -> StepStats:
        """Run one minibatch through the strategy's `step` function in `sparkdl.core`."""

    def step(self, epoch: int, index: int) -> StepResult:
        started = time.perf_counter()
        self._exposed_s = 0.0
        read_s = read_ahead(self.context.worker, epoch, index)
        stats = self._run_step(epoch, index)
        self.context.stop_if_requested(self._stop_requests)
        self.context.record_time_breakdown(started, read_s + self._part.data_s, self._exposed_s)
        return StepResult(stats, self._part.metrics, self._part.profile, changed=self._changed_rows)

    def _compute_gradient(self, exchange: EmbeddingExchange | None, epoch: int, index: int) -> StepGradient:
        """Compute this rank's gradient, which is sparse in the embedding tables if `exchange` is given."""
        compute = self.context.worker.compute_step_gradient
        sums = self._sums if exchange is None else None
        self._part, gradient, self._pull_s = compute(exchange, self.context.run.params, epoch, index, sums)
        return gradient

    def _sum_gradients(self, reduce: Callable[[StepGradient], StepGradient], own: StepGradient) -> StepGradient:
        """Sum the gradients and the stop requests of all ranks with `reduce`."""
        own.sums.request_stop(self.context.stop_request is not None)
        total = self._communicate(reduce, own)
        self._exposed_s += self._pull_s
        self._stop_requests = total.sums.num_stop_requests
        return total

    def _communicate[T](self, fn: Callable[..., T], *args: Any) -> T:
        """Call a function, and count its time as communication."""
        started = time.perf_counter()
        result = fn(*args)
        self._exposed_s += time.perf_counter() - started
        return result
