"""Passes of a pipeline that is not drained after each minibatch (PipeDream: Harlap et al. 2018, arXiv:1806.03377).

A stage that waits for the gradient of a minibatch takes the next ones forward meanwhile. So these see weights that lack
the last updates. Their backward passes take the same weights again, which the stage has kept.
"""

from __future__ import annotations

from collections import deque
from concurrent.futures import Future
from dataclasses import dataclass

import numpy as np

from sparkdl._typing import Array
from sparkdl.strategies.model_parallel.channels import ExpectedArray
from sparkdl.strategies.model_parallel.passes import StagePasses, UpdatePasses
from sparkdl.strategies.model_parallel.schedule import Work

__all__ = ["AsynchronousPasses"]

FIGURES = ExpectedArray((3,), np.dtype(np.float64))  # loss, weight and rows of a minibatch: they follow its gradients
IS_LAST = ExpectedArray((1,), np.dtype(np.uint8))  # whether the pipeline is drained after a minibatch: goes ahead of it


@dataclass
class _UnderWay:
    """A minibatch of which this stage expects, or has had, messages: how many microbatches went forward, and back."""

    index: int
    passes: UpdatePasses
    is_last: Future[list[Array]] | None  # None where the net begins
    figures: Future[list[Array]] | None  # None where it ends
    begun: bool = False
    forward: int = 0
    back: int = 0


class AsynchronousPasses:
    """Gives a stage the gradient of one minibatch after the other, while the next ones are under way.

    Stage s of S takes S - 1 - s microbatches forward before it waits for a gradient. Minibatch i sees the weights after
    update i - `late`, or those with which the pipeline began to fill. It is drained at the end of an epoch, before all
    ranks report their state, and when the run is to stop.
    """

    def __init__(self, stage: StagePasses, grad: Array, recompute: bool) -> None:
        self._stage, self._grad, self._recompute = stage, grad, recompute
        self._ahead = stage.division.grid.pipeline - 1 - stage.place.stage
        self._late = stage.division.updates_late(stage.place.stage)
        self._kept = deque[Array](maxlen=self._late)  # the weights before each of the last updates
        self._under_way = deque[_UnderWay]()
        self._first = self._last = 0  # minibatches of the epoch between which the pipeline is not drained

    def run(self, epoch: int, index: int) -> UpdatePasses:
        """Makes passes until the gradient of minibatch `index` is complete, and all stages know its figures."""
        if not self._under_way:
            self._first, self._last = index, self._drained_after(index)
            self._expect(epoch, index)
        found = self._under_way[0]
        with np.errstate(all="ignore"):  # what is not finite is judged once, after the reduction
            while not found.begun or found.back < found.passes.microbatches:
                self._go_forward(epoch, index)
                if found.passes.microbatches:
                    found.passes.params = self._weights(found.index, index)
                    found.passes.backward(Work("backward", found.back))
                    found.back += 1
        if not found.passes.microbatches:
            self._grad[...] = 0
        self._pass_figures(found)
        self._under_way.popleft()
        if not self._under_way:
            self._stage.flush()
        self._keep()
        return found.passes

    @property
    def drained(self) -> bool:
        """Whether nothing is under way, in any stage."""
        return not self._under_way

    def drain(self, index: int) -> None:
        """Lets the pipeline drain soon after update `index`. All first stages call it together.

        The last minibatch is the first that none of them can have begun yet. They tell the other stages ahead of it.
        """
        self._last = min(self._last, index + self._late + 1)

    def _go_forward(self, epoch: int, index: int) -> None:
        """Takes microbatches forward, until one more than there are stages after this one are under way."""
        while sum(each.forward - each.back for each in self._under_way) <= self._ahead:
            rest = (each for each in self._under_way if not each.begun or each.forward < each.passes.microbatches)
            batch = next(rest, None)
            if batch is None or batch.index > index + self._late:
                return
            if not batch.begun:
                self._begin(epoch, batch)
            if batch.forward < batch.passes.microbatches:
                batch.passes.params = self._weights(batch.index, index)
                batch.passes.forward(Work("forward", batch.forward), soon=self._ahead == 0)
                batch.forward += 1

    def _begin(self, epoch: int, batch: _UnderWay) -> None:
        """Hears, and tells the next stage, whether another minibatch follows; then its messages may come."""
        batch.begun, links = True, self._stage.links
        if batch.is_last is not None and self._stage.received(batch.is_last)[0][0]:
            self._last = batch.index
        if links.outputs_out is not None:
            links.outputs_out.send([np.array([batch.index == self._last], np.uint8)])
        if batch.index < self._last:
            self._expect(epoch, batch.index + 1)

    def _expect(self, epoch: int, index: int) -> None:
        links = self._stage.links
        is_last = None if links.outputs_in is None else links.outputs_in.expect([IS_LAST])
        passes = UpdatePasses(self._stage, self._grad, epoch, index, self._recompute)
        figures = None if links.gradients_in is None else links.gradients_in.expect([FIGURES])
        self._under_way.append(_UnderWay(index, passes, is_last, figures))

    def _pass_figures(self, batch: _UnderWay) -> None:
        passes, links = batch.passes, self._stage.links
        if batch.figures is not None:
            loss, weight, rows = self._stage.received(batch.figures)[0].tolist()
            passes.loss, passes.weight, passes.rows = loss, weight, int(rows)
        if links.gradients_out is not None:
            links.gradients_out.send([np.array([passes.loss, passes.weight, passes.rows], np.float64)])

    def _drained_after(self, index: int) -> int:
        """The minibatch, from `index` on, after which the epoch ends or all ranks report their state."""
        context = self._stage.context
        last = context.task.steps_per_epoch - 1
        if context.every_steps is None:
            return last
        return min(last, index + context.every_steps - 1 - context.run.step % context.every_steps)

    def _weights(self, of: int, now: int) -> Array:
        """The weights that a minibatch takes, before update `now`."""
        behind = now - max(self._first, of - self._late)
        return self._kept[-behind] if behind else self._stage.context.run.params

    def _keep(self) -> None:
        """Copies the weights, which the update is about to change, over those that no minibatch needs any more."""
        if self._late:
            params = self._stage.context.run.params
            copy = self._kept.popleft() if len(self._kept) == self._late else np.empty_like(params)
            np.copyto(copy, params)
            self._kept.append(copy)
