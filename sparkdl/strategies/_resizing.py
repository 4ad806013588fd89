"""Changing the number of workers during a fit, after executors were lost or have arrived."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack

from sparkdl._base.logs import inform
from sparkdl.backends.base import Backend, Shards
from sparkdl.data import Placement
from sparkdl.strategies.base import Strategy
from sparkdl.train import TrainingLoop

log = logging.getLogger(__name__)


def is_finished(loop: TrainingLoop) -> bool:
    """Return whether the fit was stopped or has finished its last epoch."""
    return loop.run.stop_reason is not None or loop.run.epoch >= loop.task.training.epochs


def replace_shards(shards: Shards, placement: Placement, backend: Backend, stack: ExitStack) -> Shards:
    """Regroup the rows for another number of workers. The new shards replace those that `stack` deletes."""
    inform(log, "continuing with %d workers instead of %d", len(placement.parts), len(shards.handles))
    shards = backend.spread(shards, placement)
    stack.close()
    stack.callback(shards.delete)
    return shards


def train_through_driver(
    strategy: Strategy, loop: TrainingLoop, shards: Shards, backend: Backend, run_epochs: Callable[[Shards], None]
) -> None:
    """Run the remaining epochs with `run_epochs`, and call it again with more shards whenever the fit grows."""
    if loop.growth is None:
        run_epochs(shards)
        return
    with ExitStack() as stack:
        while True:
            loop.growth.record_launch(strategy, len(shards.handles))
            run_epochs(shards)
            if is_finished(loop):
                return
            with loop.save_if_failing():
                _, placement = loop.growth.place_workers(shards)
                shards = replace_shards(shards, placement, backend, stack)
            loop.task = loop.task.with_shard_sizes(shards.info)
