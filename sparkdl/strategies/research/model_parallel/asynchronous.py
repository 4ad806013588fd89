"""An asynchronous pipeline with weight stashing (PipeDream; Harlap et al. 2018, arXiv:1806.03377).

While a stage waits for the gradient of one minibatch, it runs the next minibatches forward on slightly stale weights.
It stashes those weights and reuses them in the backward pass.
"""

from __future__ import annotations

from collections import deque
from concurrent.futures import Future
from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.strategies.research.model_parallel.channels import ExpectedArray
from sparkdl.strategies.research.model_parallel.passes import MinibatchForwardBackward, PipelineStageRunner
from sparkdl.strategies.research.model_parallel.schedule import PipelinePass

TOTALS = ExpectedArray((3,), np.dtype(np.float64))  # loss, weight and row count, sent after the gradients
IS_LAST = ExpectedArray((1,), np.dtype(np.uint8))  # sent before a minibatch: whether the pipeline drains after it


@dataclass
class _InFlightMinibatch:
    """An in-flight minibatch, with the number of microbatches that have run forward and backward."""

    index: int
    passes: MinibatchForwardBackward
    is_last: Future[list[Array]] | None  # None on the first stage
    totals: Future[list[Array]] | None  # None on the last stage
    started: bool = False
    forward: int = 0
    back: int = 0


class AsyncPipelineRunner:
    """Runs one stage of an asynchronous pipeline, which starts new minibatches before earlier ones finish.

    A stage runs one microbatch ahead per later stage before it waits for a gradient. Minibatches therefore use weights
    that are a fixed number of steps old, or those from when the pipeline started to fill. The pipeline drains at the
    end of an epoch, before a checkpoint and on a stop request.
    """

    def __init__(self, stage: PipelineStageRunner, grad: Array, recompute: bool) -> None:
        self._stage, self._grad, self._recompute = stage, grad, recompute
        self._ahead = stage.division.grid.pipeline - 1 - stage.place.stage
        self._staleness = stage.division.weight_staleness(stage.place.stage)
        self._stash = deque[Array](maxlen=self._staleness)  # stashed weights of recent updates
        self._in_flight = deque[_InFlightMinibatch]()
        self._first = self._last = 0  # minibatches of the epoch between which the pipeline is not drained

    def run(self, epoch: int, index: int) -> MinibatchForwardBackward:
        """Run forward and backward passes until the gradient and the loss of minibatch `index` are complete."""
        if not self._in_flight:
            self._first, self._last = index, self._find_next_pipeline_flush_step(index)
            self._post_receives(epoch, index)
        oldest = self._in_flight[0]
        with np.errstate(all="ignore"):  # non-finite values are checked once, after the reduction
            while not oldest.started or oldest.back < oldest.passes.microbatch_count:
                self._fill_pipeline(epoch, index)
                if oldest.passes.microbatch_count:
                    oldest.passes.params = self._get_weight_version(oldest.index, index)
                    oldest.passes.backward(PipelinePass("backward", oldest.back))
                    oldest.back += 1
        if not oldest.passes.microbatch_count:
            self._grad[...] = 0
        self._pass_loss_to_previous_stage(oldest)
        self._in_flight.popleft()
        if not self._in_flight:
            self._stage.flush()
        self._stash_weights()
        return oldest.passes

    @property
    def is_pipeline_empty(self) -> bool:
        """Whether no minibatch is in flight."""
        return not self._in_flight

    def schedule_pipeline_drain(self, index: int) -> None:
        """Stop feeding new minibatches into the pipeline soon after step `index`, so that it empties.

        The first stage of every model replica must call this. All of them choose the same final minibatch: the earliest
        that none can have started yet.
        """
        self._last = min(self._last, index + self._staleness + 1)

    def _fill_pipeline(self, epoch: int, index: int) -> None:
        """Run microbatches forward until the downstream stages are full."""
        while sum(each.forward - each.back for each in self._in_flight) <= self._ahead:
            rest = (each for each in self._in_flight if not each.started or each.forward < each.passes.microbatch_count)
            batch = next(rest, None)
            if batch is None or batch.index > index + self._staleness:
                return
            if not batch.started:
                self._start_minibatch(epoch, batch)
            if batch.forward < batch.passes.microbatch_count:
                batch.passes.params = self._get_weight_version(batch.index, index)
                batch.passes.forward(PipelinePass("forward", batch.forward), soon=self._ahead == 0)
                batch.forward += 1

    def _start_minibatch(self, epoch: int, batch: _InFlightMinibatch) -> None:
        """Start a minibatch, and pass on to the next stage whether the pipeline drains after it.

        If the pipeline does not drain, also post the receives for the following minibatch.
        """
        batch.started, links = True, self._stage.links
        if batch.is_last is not None and self._stage.wait_for_receive(batch.is_last)[0][0]:
            self._last = batch.index
        if links.outputs_out is not None:
            links.outputs_out.send([np.array([batch.index == self._last], np.uint8)])
        if batch.index < self._last:
            self._post_receives(epoch, batch.index + 1)

    def _post_receives(self, epoch: int, index: int) -> None:
        links = self._stage.links
        is_last = None if links.outputs_in is None else links.outputs_in.post_receive([IS_LAST])
        passes = MinibatchForwardBackward(self._stage, self._grad, epoch, index, self._recompute)
        totals = None if links.gradients_in is None else links.gradients_in.post_receive([TOTALS])
        self._in_flight.append(_InFlightMinibatch(index, passes, is_last, totals))

    def _pass_loss_to_previous_stage(self, batch: _InFlightMinibatch) -> None:
        passes, links = batch.passes, self._stage.links
        if batch.totals is not None:
            loss, weight, rows = self._stage.wait_for_receive(batch.totals)[0].tolist()
            passes.loss, passes.weight, passes.rows = loss, weight, int(rows)
        if links.gradients_out is not None:
            links.gradients_out.send([np.array([passes.loss, passes.weight, passes.rows], np.float64)])

    def _find_next_pipeline_flush_step(self, index: int) -> int:
        """Find the next minibatch that ends the epoch or triggers a checkpoint."""
        context = self._stage.context
        last = context.task.steps_per_epoch - 1
        if context.every_steps is None:
            return last
        return min(last, index + context.every_steps - 1 - context.run.step % context.every_steps)

    def _get_weight_version(self, minibatch: int, current_step: int) -> Array:
        """Return the possibly stale weights that a minibatch must use in both its forward and backward passes."""
        behind = current_step - max(self._first, minibatch - self._staleness)
        return self._stash[-behind] if behind else self._stage.context.run.params

    def _stash_weights(self) -> None:
        """Save a copy of the weights before an update, for the backward passes of minibatches still in flight."""
        if self._staleness:
            params = self._stage.context.run.params
            copy = self._stash.popleft() if len(self._stash) == self._staleness else np.empty_like(params)
            np.copyto(copy, params)
            self._stash.append(copy)
