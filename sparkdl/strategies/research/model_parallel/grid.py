"""Assignment of ranks to data-parallel replicas, pipeline stages and tensor-parallel shards."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from sparkdl._base.fields import COUNT, check_fields
from sparkdl.data import Placement
from sparkdl.errors import ConfigError


class GridPosition(NamedTuple):
    """A rank's grid coordinates: data-parallel replica, pipeline stage and tensor-parallel shard."""

    replica: int
    stage: int
    slice: int


@dataclass(frozen=True)
class ProcessGrid:
    """A process grid of `data` model replicas, each with `pipeline` stages of `tensor` shards.

    rank = (replica * pipeline + stage) * tensor + shard, so tensor-parallel ranks, which communicate most, are
    adjacent.
    """

    data: int = field(default=1, metadata=COUNT)
    pipeline: int = field(default=1, metadata=COUNT)
    tensor: int = field(default=1, metadata=COUNT)

    def __post_init__(self) -> None:
        check_fields(self)

    @classmethod
    def from_worker_count(cls, workers: int, pipeline: int, tensor: int) -> ProcessGrid:
        """Build the grid for `workers` ranks; raise ConfigError unless pipeline * tensor divides that number."""
        model = pipeline * tensor
        if workers < 1 or workers % model:
            below = workers - workers % model
            fitting = f"{below} or {below + model}" if below else f"{model}"
            raise ConfigError(
                f"strategy.pipeline = {pipeline} and strategy.tensor = {tensor} put each copy of the model on {model} "
                f"workers, which does not divide training.workers = {workers}. Use {fitting} workers, or change "
                "strategy.pipeline or strategy.tensor."
            )
        return cls(workers // model, pipeline, tensor)

    @property
    def size(self) -> int:
        """The number of workers."""
        return self.data * self.pipeline * self.tensor

    def get_coordinates(self, rank: int) -> GridPosition:
        """Return the grid coordinates of a rank."""
        rest, t = divmod(rank, self.tensor)
        return GridPosition(*divmod(rest, self.pipeline), t)

    def rank(self, replica: int, stage: int, slice: int) -> int:
        """Return the rank at the given grid coordinates."""
        return (replica * self.pipeline + stage) * self.tensor + slice

    def get_data_parallel_ranks(self, rank: int) -> tuple[int, ...]:
        """Return the data-parallel group of `rank`: the ranks that hold the same parameters."""
        _, s, t = self.get_coordinates(rank)
        return tuple(self.rank(d, s, t) for d in range(self.data))

    def get_tensor_parallel_ranks(self, rank: int) -> tuple[int, ...]:
        """Return the tensor-parallel group of `rank`."""
        d, s, _ = self.get_coordinates(rank)
        return tuple(self.rank(d, s, t) for t in range(self.tensor))

    def get_data_loading_rank(self, rank: int) -> int:
        """Return the rank in the first pipeline stage that loads the samples which `rank` later processes."""
        d, _, t = self.get_coordinates(rank)
        return self.rank(d, 0, t)

    def get_stage_ranks(self, rank: int) -> tuple[int, ...]:
        """Return all ranks in the same pipeline stage as `rank`, across replicas and shards."""
        s = self.get_coordinates(rank).stage
        return tuple(self.rank(d, s, t) for d in range(self.data) for t in range(self.tensor))

    def assign_data_shards(self) -> Placement:
        """Assign one data shard to each first-stage rank."""
        parts, shard_ids = 0, list[int | None]()
        for rank in range(self.size):
            reads = self.get_data_loading_rank(rank) == rank
            shard_ids.append(parts if reads else None)
            parts += reads
        return Placement(tuple(shard_ids))
