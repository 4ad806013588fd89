"""The interface of a training strategy."""

from __future__ import annotations

from typing import Protocol

from sparkdl.backends.base import Backend, Shards, TaskSlots
from sparkdl.data import Placement
from sparkdl.errors import InvalidValueError
from sparkdl.simulate import SimulatedStrategy
from sparkdl.train import TrainingLoop


class Strategy(Protocol):
    """Immutable description of how workers combine their gradients into parameter updates.

    Data loading, backpropagation, metrics and checkpoints are shared by all strategies and handled by `TrainingLoop`.
    A subclass must implement only `train`.
    """

    def placement(self, workers: int) -> Placement:
        """Assign data shards to ranks.

        Args:
            workers: Total number of ranks.

        Returns:
            The shard that each rank reads, if any. By default each rank has its own.

        Raises:
            ConfigError: If no rank would be left to train.
        """
        return Placement.from_rank_count(workers)

    def plan(self, workers: int, slots: TaskSlots) -> tuple[Strategy, int]:
        """Resolve the strategy and the worker count for a cluster, before any data is read.

        Args:
            workers: Requested number of workers, or 0 for the default.
            slots: The task slots that the backend offers.

        Returns:
            The strategy to train with and the number of workers, where 0 means the backend's default. By
                default both are unchanged.

        Raises:
            ConfigError: If the cluster cannot run the requested workers.
        """
        return self, workers

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        """Run the training loop to completion, updating `loop.run` in place.

        Args:
            loop: The training loop, possibly restored from a checkpoint.
            shards: The materialized training data.
            backend: The backend that runs the workers.

        Raises:
            TrainingError: If training fails and cannot be restarted.
        """

    def simulated(self, workers: int) -> SimulatedStrategy:
        """Describe this strategy to the performance simulator. Training does not need it.

        Args:
            workers: Number of simulated workers.

        Returns:
            The simulator's model of this strategy.

        Raises:
            ValueError: By default, and if the strategy cannot run on this many workers.
        """
        raise InvalidValueError(
            f"{type(self).__name__} has no performance model. Define simulated(workers), and return that of the "
            "built-in strategy with the most similar traffic, such as AllReduce().simulated(workers)."
        )
