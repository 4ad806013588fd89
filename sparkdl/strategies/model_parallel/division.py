"""Divides a model over the stages of a pipeline."""

from __future__ import annotations

import difflib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

import numpy as np

from sparkdl._typing import Shape
from sparkdl.distributed.state_parts import ModelPart, ParameterSlice, StateParts
from sparkdl.errors import ConfigError
from sparkdl.nn import Sequential, SoftmaxCrossEntropy
from sparkdl.nn.containers.sequential import Child
from sparkdl.nn.cost import Cost
from sparkdl.strategies.model_parallel.cuts import balanced_cuts
from sparkdl.strategies.model_parallel.grid import Grid
from sparkdl.strategies.model_parallel.needed_memory import Kept, NeededMemory
from sparkdl.strategies.model_parallel.schedule import PIPELINE_SCHEDULES, held_at_once
from sparkdl.strategies.model_parallel.splitting import Splitting, split_names
from sparkdl.strategies.model_parallel.stage import Section, Stage
from sparkdl.train import Task

__all__ = ["Division"]

ROWS = 8  # of a microbatch at least, unless the user wants fewer: products over fewer rows are slow
FULL = 4  # microbatches for each stage: idle then are at most (S - 1) / (5 S - 1) of a pass
# What one more microbatch costs, in operations: messages take half a millisecond, and all weights are read once more.
MICROBATCH, READ = 3e7, 250
TRAINED = 3.0  # operations of both passes, to those of the forward pass
# Operations that take as long as sending a number, at 10 Gbit/s, and as updating a parameter.
SENT, UPDATED = 50, 10


@dataclass(frozen=True)
class Division:
    """The stages of a task's model on a grid. Every process finds the same.

    cuts: names of the layers at which the second and later stages begin; without them the slowest stage is made as fast
    as it can be, by counted operations. microbatches, schedule, recompute: as in `ModelParallel`. small: whether
    microbatches are as small as they may be, which takes the least memory. memory_gb: what weights, gradients, slots of
    the optimizer and activations of a worker may take; 0: anything. split: as in `split_names`. chunks: how many parts
    of the net each stage has, so that a microbatch goes round so often. asynchronous: whether minibatches follow each
    other without a pause. remembered: how many vectors a compressor keeps of the gradients that several workers sum.

    Errors: ConfigError where the model cannot be divided so.
    """

    task: Task
    grid: Grid
    cuts: tuple[str, ...] = ()
    microbatches: int = 0
    small: bool = False
    schedule: str = "1f1b"
    memory_gb: float = 0
    split: tuple[str, ...] = ()
    chunks: int = 1
    asynchronous: bool = False
    recompute: bool = False
    remembered: int = 0

    def stage(self, stage: int, number: int = 0) -> Stage:
        """Returns what the ranks with slice `number` of a stage compute: every S-th chunk of the layers."""
        chunks, slices, sliced = list[tuple[Section, Shape]](), dict[str, ParameterSlice](), False
        for at in range(stage, len(self._bounds) - 1, self.grid.pipeline):
            children = self._children[self._bounds[at] : self._bounds[at + 1]]
            found = Splitting(number, self.grid.tensor)
            found.add(children, self._split)
            sliced = at + 2 == len(self._bounds) and found.sliced and self._knows_slices
            if not sliced:
                found.finish("output")
            chunks.append((Section(tuple(found.named)), children[0].in_shape))
            slices |= found.slices
        return Stage(tuple(chunks), self.task.model, slices, sliced)

    @property
    def counted(self) -> dict[str, float]:
        """Operations of a row's forward pass, by the names of the layers."""
        return {child.name: cost.work for child, cost in zip(self._children, self._costs, strict=True)}

    def loads(self, seconds: Mapping[str, float]) -> tuple[float, ...]:
        """Returns the seconds of each stage, from those of the layers by name."""
        each = [seconds.get(child.name, 0.0) for child in self._children]
        parts = [sum(each[start:stop]) for start, stop in pairwise(self._bounds)]
        return tuple(sum(parts[stage :: self.grid.pipeline]) for stage in range(self.grid.pipeline))

    @property
    def largest_message(self) -> int:
        """Numbers that a stage sends to the next for a row, at most."""
        return max((math.prod(self._children[at].in_shape) for at in self._bounds[1:-1]), default=0)

    def microbatches_of(self, rows: int) -> int:
        """Returns into how many parts a worker's rows of a minibatch are cut; the largest has one at least."""
        stages = self.grid.pipeline
        if self.microbatches or stages == 1:
            return max(1, min(self.microbatches or 1, rows))
        wanted = most = min(FULL * stages, rows // ROWS)
        if self.asynchronous:
            wanted = min(most, stages)  # then no stage is more than one update late
        elif not self.small:
            wanted = min(most, _fastest_count(self._costs, stages, rows))
        return max(1, wanted - (wanted % stages if wanted > stages else 0))  # whole rounds, as several chunks need them

    def updates_late(self, stage: int) -> int:
        """Returns how many updates the weights lack that a stage's minibatches see: ceil((S - 1 - s) / M)."""
        ahead = self.grid.pipeline - 1 - stage
        return -(-ahead // self.microbatches_of_update) if self.asynchronous else 0

    @property
    def microbatches_of_update(self) -> int:
        """How many microbatches a replica takes through the stages for an update."""
        return self.microbatches_of(self._rows) * self.task.training.accumulate

    def parts(self) -> StateParts:
        """Returns which rank holds which parameters."""
        whole, grid = self.task.model.layout, self.grid
        held = [self.stage(s, t) for s in range(grid.pipeline) for t in range(grid.tensor)]
        parts = tuple(ModelPart(stage.layout, whole, stage.slices) for stage in held)
        places = [grid.place(rank) for rank in range(grid.size)]
        rows = tuple(place.replica * grid.tensor + place.slice for place in places)
        return StateParts(parts, tuple(rank % len(parts) for rank in range(grid.size)), rows)

    @cached_property
    def _children(self) -> Sequence[Child]:
        net = self.task.model.net
        if not isinstance(net, Sequential):
            raise ConfigError(
                f'strategy.name = "model_parallel" divides a Sequential between its layers, and this net is a '
                f'{type(net).__name__}. Put its parts into a Sequential, or take strategy.name = "allreduce".'
            )
        children = list(net.children(self.task.model.in_shape))
        if len(children) < self._count:
            often, remedy = "", f"Lower it to {len(children)} or less"
            if self.chunks > 1:
                often = f" with strategy.chunks = {self.chunks}"
                remedy = f"Lower strategy.chunks to {max(1, len(children) // self.grid.pipeline)} or less"
            raise ConfigError(
                f"strategy.pipeline = {self.grid.pipeline}{often} needs {self._count} layers or more, and this net has "
                f"{len(children)}. {remedy}."
            )
        return children

    @property
    def _knows_slices(self) -> bool:
        """Whether loss and metrics can do without all outputs of a row on one worker."""
        task = self.task
        return type(task.model.loss) is SoftmaxCrossEntropy and task.metrics.by_ranks and task.training.mixup is None

    @cached_property
    def _split(self) -> frozenset[str]:
        return split_names(self._children, self.split, self.grid.tensor) if self.grid.tensor > 1 else frozenset()

    @cached_property
    def fits(self) -> bool:
        """Whether workers have the memory for their stages."""
        return self._found is not None

    @property
    def found_cuts(self) -> tuple[str, ...]:
        """The names of the layers at which the second and later stages begin."""
        return tuple(self._children[at].name for at in self._bounds[1:-1])

    @property
    def most_stages(self) -> int:
        """Into how many the net could be cut."""
        return len(self._children) // self.chunks

    @property
    def needed_gb(self) -> float:
        """What the worker with the most needs for weights, gradients, optimizer and activations."""
        if self.cuts:
            bounds = self._given_bounds()
        else:
            memory = [self._bytes(0, i, i + 1) for i in range(len(self._children))]
            smallest = balanced_cuts(memory, [0.0] * (len(memory) + 1), self._count)
            assert smallest is not None
            bounds = smallest
        return max(self._bytes(s, *pair) for s, pair in enumerate(pairwise(bounds))) / 1e9

    @property
    def _bounds(self) -> tuple[int, ...]:
        """Errors: ConfigError where there is too little memory."""
        if self._found is None:
            raise ConfigError(
                f"a worker would need {self.needed_gb:.3g} GB for weights, gradients, optimizer and activations, and "
                f"strategy.memory_gb allows {self.memory_gb:g}. Raise strategy.pipeline from {self.grid.pipeline}, "
                f"{'' if self.recompute else 'set strategy.recompute, '}or lower training.batch_size."
            )
        return self._found

    @cached_property
    def _found(self) -> tuple[int, ...] | None:
        """The layers at which stages begin, and their number; None where they do not fit."""
        if self.cuts:
            bounds = self._given_bounds()
            return bounds if all(self._fits(s, *pair) for s, pair in enumerate(pairwise(bounds))) else None
        sizes = [math.prod(child.in_shape) for child in self._children] + [0]
        rows = self._rows
        loads = [TRAINED * rows * cost.work + UPDATED * cost.parameters for cost in self._costs]
        return balanced_cuts(loads, [SENT * rows * size for size in sizes], self._count, self._fits)

    def _given_bounds(self) -> tuple[int, ...]:
        names = [child.name for child in self._children]
        for name in self.cuts:
            if name not in names[1:]:
                near = difflib.get_close_matches(name, names[1:], 3, 0) or names[1:4]
                raise ConfigError(
                    f"strategy.cuts names layers at which the second and later stages begin; {name!r} is none. There "
                    f"are {', '.join(near)} and others."
                )
        bounds = (0, *map(names.index, self.cuts), len(names))
        if len(bounds) != self._count + 1 or list(bounds) != sorted(set(bounds)):
            raise ConfigError(
                f"strategy.cuts names {self._count - 1} layers in their order, at which the later of {self._count} "
                f"stages begin; got {', '.join(self.cuts)}."
            )
        return bounds

    @cached_property
    def _costs(self) -> Sequence[Cost]:
        return [child.layer.cost(child.in_shape) for child in self._children]

    @property
    def _count(self) -> int:
        """Into how many parts the net is cut."""
        return self.grid.pipeline * self.chunks

    @cached_property
    def _rows(self) -> int:
        """Rows of a minibatch for each worker of a stage."""
        rows = min(self.task.training.batch_size, max(1, self.task.info.train_rows))
        return -(-rows // (self.grid.data * self.grid.tensor))

    def _fits(self, stage: int, start: int, stop: int) -> bool:
        return not self.memory_gb or self._bytes(stage, start, stop) <= self.memory_gb * 1e9

    def _bytes(self, stage: int, start: int, stop: int) -> float:
        """Weights, their gradients and the optimizer's slots, and what microbatches leave for their backward passes."""
        return self._needed.of(start, stop, self._kept[stage % self.grid.pipeline], self.chunks)

    @cached_property
    def _needed(self) -> NeededMemory:
        slices = [self.grid.tensor if child.name in self._split else 1 for child in self._children]
        parameters = [cost.parameters / count for cost, count in zip(self._costs, slices, strict=True)]
        summed = [self.remembered * (self.grid.data * self.grid.tensor > count) for count in slices]
        remembered = [own * count for own, count in zip(parameters, summed, strict=True)]
        return NeededMemory(self._children, np.dtype(self.task.training.dtype).itemsize, parameters, remembered)

    @cached_property
    def _kept(self) -> Sequence[Kept]:
        """By stage."""
        count, stages, found = self.microbatches_of(self._rows), self.grid.pipeline, list[Kept]()
        flowing, each = max(count, stages) if self.asynchronous else count, -(-self._rows // count)
        vectors = 2 + len(self.task.optimizer.init(np.empty(0, np.float32))) - 1  # but for the count of updates
        for stage in range(stages):
            held = held_at_once(PIPELINE_SCHEDULES[self.schedule](stage, stages, flowing, self.chunks))
            late = self.updates_late(stage)  # older weights
            found.append(Kept(vectors + late, held * each, each if self.recompute else None))
        return found


def _fastest_count(costs: Sequence[Cost], stages: int, rows: int) -> int:
    """Returns into how many microbatches so many rows are best cut for layers of these costs.

    Stages that compute t_1, ..., t_S for all rows take max t + (sum t - max t) / M + c M with M microbatches.
    """
    work, largest = sum(cost.work for cost in costs), max(cost.work for cost in costs)
    waiting = TRAINED * rows * (work - max(work / stages, largest))
    return round(math.sqrt(waiting / (MICROBATCH + READ * sum(cost.parameters for cost in costs))))
