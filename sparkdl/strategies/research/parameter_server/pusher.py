"""Computation of the gradients or weight changes that a worker pushes to the servers."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.worker.groups import WorkerGroup
from sparkdl.nn import CommunicationHooks
from sparkdl.optim.blocks import norm
from sparkdl.strategies.research.parameter_server.client import PushTotals
from sparkdl.strategies.research.parameter_server.node import ParameterServerSession
from sparkdl.strategies.research.parameter_server.slices import ServerSettings
from sparkdl.train import PartialResult, StepStats, StepVector
from sparkdl.train.sparse.exchange import EmbeddingExchange, StepGradient
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.update import check_finite_or_record_skip, learning_rate


class GradientPusher(EmbeddingExchange):
    """Computes a worker's gradients, or its weight change over several steps, and sends them to parameter servers.

    If several ranks act as one worker, their gradients are summed first. With sparse embedding updates, only the
    embedding rows in use are transferred.
    """

    def __init__(
        self,
        settings: ServerSettings,
        context: WorkerContext,
        node: ParameterServerSession,
        group: WorkerGroup,
        *,
        gradient: Callable[..., PartialResult] | None = None,
    ) -> None:
        self._gradient = gradient
        self._layout = settings.layout or context.task.model.layout
        self.settings = settings
        self.context = context
        self.node = node
        self.group = group
        self._sums = StepVector.empty(self._layout, context.run.params.dtype)
        self._factors = node.factors
        if self._factors is not None:
            context.worker.exchange = CommunicationHooks(outer=self._factors.try_store_factors)
        self._working: EmbeddingWorkingSet | None = None  # the embedding rows of the next push
        self._fetched = np.empty(0, np.int64)  # embedding rows fetched since the last pull
        self.rows = self._fetched  # embedding rows of the last minibatch
        self._from = np.empty_like(context.run.params) if settings.local else np.empty(0)  # weights as they were pulled
        self._window = StepStats(0.0, 0.0, 0, 0.0, 0.0)
        self.made = 0  # updates since the last push
        self.clock = 0  # pushes since the launch
        self.begun = (0, context.run.step)  # clock and run.step at the last pull
        self.recent = np.zeros_like(context.run.epoch_metrics)  # metric sums since the last pull
        self.exposed_s = 0.0

    def begin_local_steps(self) -> None:
        """Start a new sequence of local steps from the weights just pulled from the servers."""
        self.made = 0
        self.begun = (self.clock, self.context.run.step)
        self.recent = np.zeros_like(self.recent)
        self._fetched = self._fetched[:0]
        if self.settings.local:
            self.node.copy_dense_parameters(self.context.run.params, self._from)
            self._window = StepStats(0.0, 0.0, 0, 0.0, 0.0)

    def train_minibatch(self, epoch: int, index: int) -> tuple[PartialResult, StepStats]:
        """Train on one minibatch, push to the servers if a push is due, and increment `run.step`."""
        context = self.context
        started = time.perf_counter()
        if self._factors is not None:
            self._factors.start_collecting(self._sums.values)
        exchange = None if self.node.embedding_sharding is None else self
        part, own, self.exposed_s = context.worker.compute_step_gradient(
            exchange, context.run.params, epoch, index, self._sums, self._gradient
        )
        self._working = own.working
        total = self.reduce_gradient(own)
        summary = self._apply_local_update(total) if self.settings.local else self._push_gradient(total.sums)
        self.made += 1
        if self.settings.local and self.made == self.settings.window:
            self.push_weight_delta()
        context.record_time_breakdown(started, part.data_s, self.exposed_s)
        return part, summary

    def push_weight_delta(self) -> None:
        """Push the weight change since the last pull, if any local step was taken."""
        if not self.settings.local or not self.made:
            return
        now = self.context.run.params
        before = self._from
        window = self._window
        layout = self._layout
        if self._working is not None and self.node.embedding_sharding is not None:
            self._working = self.node.embedding_sharding.nothing.union_with_rows([self._fetched])
            now = self._working.gather_from_full_vector(now)
            before = self._working.gather_from_full_vector(before)
            layout = self._working.layout
        change = now - before
        n = layout.num_trainable
        if self.settings.quorum:
            change[:n] *= self.context.task.divisor(window.weight, window.rows)
        change[n:] = now[n:] * window.rows
        self._push(change, window.weight, window.rows, window.loss)
        self.made = 0

    def pull_rows(self, needed: EmbeddingWorkingSet) -> tuple[EmbeddingWorkingSet, None]:
        tables = self.node.embedding_sharding
        assert tables is not None
        working = needed.union_with_rows(self.group.allgather_vectors(needed.rows))
        into = [self.context.run.params, *([self._from] if self.settings.local else [])]
        tables.fetch_embedding_rows(np.setdiff1d(working.rows, self._fetched, assume_unique=True), *into)
        self._fetched = np.union1d(self._fetched, working.rows)
        self.rows = working.rows
        return working, None

    def reduce_gradient(self, own: StepGradient) -> StepGradient:
        started = time.perf_counter()
        self.group.sum_over_members(own.sums.values, everywhere=self.settings.local)
        self.exposed_s += time.perf_counter() - started
        return own

    def _apply_local_update(self, gradient: StepGradient) -> StepStats:
        """Apply an optimizer step to the local weights."""
        before = self._window
        summary = gradient.apply(self.context.task, self.context.run)
        loss, weight, rows = before.loss + summary.loss, before.weight + summary.weight, before.rows + summary.rows
        self._window = summary._replace(loss=loss, weight=weight, rows=rows)
        return summary

    def _push_gradient(self, sums: StepVector) -> StepStats:
        """Send the gradient to the servers: as a sum in synchronous mode, otherwise as a clipped mean.

        A non-finite gradient is sent as zeros.
        """
        task, run = self.context.task, self.context.run
        lr = learning_rate(task, run)
        grad_norm = 0.0
        loss, weight, rows = sums.loss, sums.sample_weight_sum, sums.num_rows
        if weight > 0 and self.group.leads:
            if self.settings.quorum:
                grad_norm = self._compute_gradient_norm(sums.gradient) / task.divisor(weight, rows)
            else:
                grad_norm = self._normalize_and_clip(sums)
            if not check_finite_or_record_skip(task, run, loss, grad_norm):
                sums.gradient_and_buffer_sums.fill(0)
                weight, rows = 0.0, 0
        if self._factors is not None and not rows:
            self._factors.zero_matrix_gradients()
        self._push(sums.gradient_and_buffer_sums, weight, rows, loss)
        run.step += 1
        return StepStats(loss, weight, rows, lr, grad_norm)

    def _normalize_and_clip(self, sums: StepVector) -> float:
        """Turn the summed gradient into a mean and clip it, in place. Return the norm before clipping."""
        clip = self.context.task.training.clip
        divisor = self.context.task.divisor
        factors = self._factors
        if factors is not None:
            factors.scale(1 / divisor(sums.sample_weight_sum, sums.num_rows))
        grad_norm = clip.apply(sums.average_gradient_in_place(divisor=divisor), self._compute_gradient_norm)
        if factors is not None and clip.norm is not None and clip.norm < grad_norm < math.inf:
            factors.scale(clip.norm / grad_norm)
        return grad_norm

    def _compute_gradient_norm(self, gradient: Array) -> float:
        """Compute the gradient norm, including the weight gradients that are stored as two low-rank factors."""
        grad_norm = norm(gradient)
        if self._factors is not None:
            grad_norm = math.sqrt(grad_norm**2 + self._factors.compute_squared_norm())
            if grad_norm > np.finfo(gradient.dtype).max:
                return math.inf  # the product would not be finite
        return grad_norm

    def _push(self, vec: Array, sample_weight_sum: float, num_samples: int, loss_sum: float) -> None:
        started = time.perf_counter()
        if self.group.leads:  # if several ranks act as one worker, only the first sends
            totals = PushTotals(sample_weight_sum, num_samples, loss_sum if np.isfinite(loss_sum) else 0.0)
            self.node.client.push(vec, self.clock, totals, self._working)
        self.clock += 1
        self.exposed_s += time.perf_counter() - started
