"""Partitioning of a model into pipeline stages and tensor-parallel shards."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

import numpy as np

from sparkdl._base.text import format_suggestion
from sparkdl._base.typing import Shape
from sparkdl.distributed.state_parts import ModelPartition, ParameterSlice, StatePartitioning
from sparkdl.errors import ConfigError
from sparkdl.nn import Sequential, SoftmaxCrossEntropy
from sparkdl.nn.containers.sequential import NamedSublayer
from sparkdl.nn.cost import Cost
from sparkdl.strategies.research.model_parallel.cuts import find_balanced_stage_boundaries
from sparkdl.strategies.research.model_parallel.grid import ProcessGrid
from sparkdl.strategies.research.model_parallel.needed_memory import MemoryEstimator, StageMemoryCounts
from sparkdl.strategies.research.model_parallel.schedule import PIPELINE_SCHEDULES, count_peak_in_flight
from sparkdl.strategies.research.model_parallel.splitting import TensorParallelBuilder, select_layers_to_shard
from sparkdl.strategies.research.model_parallel.stage import LayerRange, Stage
from sparkdl.train import FitSpec
from sparkdl.train.footprint import count_worker_vectors

ROWS = 8  # default minimum microbatch size; smaller matrix products are slow
FULL = 4  # microbatches per stage that keep the pipeline bubble below (S - 1) / (5 S - 1)
# FLOP-equivalent cost of an extra microbatch: 0.5 ms of messaging, and one more read of each weight.
MICROBATCH, READ = 3e7, 250
TRAINED = 3.0  # FLOPs of forward plus backward, relative to forward
# FLOP-equivalent cost of sending one value at 10 Gbit/s, and of updating one parameter.
SENT, UPDATED = 50, 10


@dataclass(frozen=True)
class Partitioning:
    """A deterministic partitioning of a model over a worker grid.

    Most fields mirror the options of `ModelParallel`. Methods raise ConfigError if no valid partitioning exists.

    Attributes:
        small: Use the smallest allowed microbatches, which need the least memory.
        remembered: Number of per-parameter state vectors that the compressor keeps.
    """

    task: FitSpec
    grid: ProcessGrid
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

    def build_stage(self, stage: int, tensor_parallel_rank: int = 0) -> Stage:
        """Build the layers that one worker runs, given its pipeline stage and tensor-parallel rank."""
        chunks, slices, sliced = list[tuple[LayerRange, Shape]](), dict[str, ParameterSlice](), False
        for at in range(stage, len(self._stage_boundaries) - 1, self.grid.pipeline):
            children = self._top_level_layers[self._stage_boundaries[at] : self._stage_boundaries[at + 1]]
            splitter = TensorParallelBuilder(tensor_parallel_rank, self.grid.tensor)
            splitter.add_layers(children, self._sharded_layer_names)
            is_last = at + 2 == len(self._stage_boundaries)
            sliced = is_last and splitter.is_output_sharded and self._supports_sharded_logits
            if not sliced:
                splitter.gather_sharded_output("output")
            chunks.append((LayerRange(tuple(splitter.named)), children[0].in_shape))
            slices |= splitter.slices
        return Stage(tuple(chunks), self.task.model, slices, sliced)

    @property
    def flops_by_layer(self) -> dict[str, float]:
        """Forward FLOPs per sample, by layer name."""
        return {child.name: cost.work for child, cost in zip(self._top_level_layers, self._layer_costs, strict=True)}

    def sum_layer_times_by_stage(self, seconds: Mapping[str, float]) -> tuple[float, ...]:
        """Sum per-layer times into per-stage times."""
        each = [seconds.get(child.name, 0.0) for child in self._top_level_layers]
        parts = [sum(each[start:stop]) for start, stop in pairwise(self._stage_boundaries)]
        return tuple(sum(parts[stage :: self.grid.pipeline]) for stage in range(self.grid.pipeline))

    @property
    def max_boundary_activation_size(self) -> int:
        """The largest activation size per sample at any stage boundary."""
        return max((math.prod(self._top_level_layers[at].in_shape) for at in self._stage_boundaries[1:-1]), default=0)

    def choose_microbatch_count(self, rows: int) -> int:
        """Choose the number of microbatches for a worker that has `rows` rows of a minibatch."""
        stages = self.grid.pipeline
        if self.microbatches or stages == 1:
            return max(1, min(self.microbatches or 1, rows))
        wanted = most = min(FULL * stages, rows // ROWS)
        if self.asynchronous:
            wanted = min(most, stages)  # then no stage is more than one update late
        elif not self.small:
            wanted = min(most, _choose_microbatch_count(self._layer_costs, stages, rows))
        return max(1, wanted - (wanted % stages if wanted > stages else 0))  # interleaving needs a multiple of S

    def weight_staleness(self, stage: int) -> int:
        """Return by how many steps a stage's weights lag behind in an asynchronous pipeline.

        For stage s of S stages and M microbatches, the lag is ceil((S - 1 - s) / M).
        """
        ahead = self.grid.pipeline - 1 - stage
        return -(-ahead // self.microbatches_per_update) if self.asynchronous else 0

    @property
    def microbatches_per_update(self) -> int:
        """Number of microbatches per replica and optimizer step."""
        return self.choose_microbatch_count(self._batch_rows_per_worker) * self.task.training.accumulate

    def build_state_partitioning(self) -> StatePartitioning:
        """Return the mapping from ranks to the parameters that they hold."""
        whole, grid = self.task.model.layout, self.grid
        held = [self.build_stage(s, t) for s in range(grid.pipeline) for t in range(grid.tensor)]
        parts = tuple(ModelPartition(stage.layout, whole, stage.slices) for stage in held)
        places = [grid.get_coordinates(rank) for rank in range(grid.size)]
        rows = tuple(place.replica * grid.tensor + place.slice for place in places)
        return StatePartitioning(parts, tuple(rank % len(parts) for rank in range(grid.size)), rows)

    @cached_property
    def _top_level_layers(self) -> Sequence[NamedSublayer]:
        net = self.task.model.net
        if not isinstance(net, Sequential):
            raise ConfigError(
                f"ModelParallel requires a Sequential network; got {type(net).__name__}. Wrap the layers in a "
                'Sequential or use the "allreduce" strategy.'
            )
        children = list(net.children(self.task.model.in_shape))
        if len(children) < self._num_virtual_stages:
            chunk_note, remedy = "", f"Lower it to {len(children)} or less"
            if self.chunks > 1:
                chunk_note = f" with strategy.chunks = {self.chunks}"
                remedy = f"Lower strategy.chunks to {max(1, len(children) // self.grid.pipeline)} or less"
            raise ConfigError(
                f"strategy.pipeline = {self.grid.pipeline}{chunk_note} needs {self._num_virtual_stages} layers "
                f"or more, and this net has {len(children)}. {remedy}."
            )
        return children

    @property
    def _supports_sharded_logits(self) -> bool:
        """Whether the loss and the metrics can be computed from logits that are sharded by class."""
        task = self.task
        is_cross_entropy = type(task.model.loss) is SoftmaxCrossEntropy
        return is_cross_entropy and task.metrics.needs_only_label_ranks and task.training.mixup is None

    @cached_property
    def _sharded_layer_names(self) -> frozenset[str]:
        if self.grid.tensor > 1:
            return select_layers_to_shard(self._top_level_layers, self.split, self.grid.tensor)
        return frozenset()

    @cached_property
    def fits_in_memory(self) -> bool:
        """Whether every stage fits within the memory limit."""
        return self._feasible_stage_boundaries is not None

    @property
    def stage_start_layers(self) -> tuple[str, ...]:
        """The names of the layers at which the second and later stages begin."""
        return tuple(self._top_level_layers[at].name for at in self._stage_boundaries[1:-1])

    @property
    def max_stages(self) -> int:
        """The largest possible number of stages."""
        return len(self._top_level_layers) // self.chunks

    @property
    def peak_memory_gb(self) -> float:
        """Peak worker memory in GB for weights, gradients, optimizer state and activations."""
        if self.cuts:
            bounds = self._resolve_configured_boundaries()
        else:
            memory = [self._estimate_stage_bytes(0, i, i + 1) for i in range(len(self._top_level_layers))]
            smallest = find_balanced_stage_boundaries(memory, [0.0] * (len(memory) + 1), self._num_virtual_stages)
            assert smallest is not None
            bounds = smallest
        return max(self._estimate_stage_bytes(s, *pair) for s, pair in enumerate(pairwise(bounds))) / 1e9

    @property
    def _stage_boundaries(self) -> tuple[int, ...]:
        """The stage boundaries as layer indices. Raises ConfigError if the stages exceed the memory limit."""
        if self._feasible_stage_boundaries is None:
            raise ConfigError(
                f"a worker would need {self.peak_memory_gb:.3g} GB for weights, gradients, optimizer and "
                f"activations, and strategy.memory_gb allows {self.memory_gb:g}. "
                f"Raise strategy.pipeline from {self.grid.pipeline}, "
                f"{'' if self.recompute else 'set strategy.recompute, '}or lower training.batch_size."
            )
        return self._feasible_stage_boundaries

    @cached_property
    def _feasible_stage_boundaries(self) -> tuple[int, ...] | None:
        """The stage boundaries as layer indices, or None if the stages exceed the memory limit."""
        if self.cuts:
            bounds = self._resolve_configured_boundaries()
            fits = all(self._stage_fits_in_memory(s, *pair) for s, pair in enumerate(pairwise(bounds)))
            return bounds if fits else None
        sizes = [math.prod(child.in_shape) for child in self._top_level_layers] + [0]
        rows = self._batch_rows_per_worker
        loads = [TRAINED * rows * cost.work + UPDATED * cost.parameters for cost in self._layer_costs]
        transfers = [SENT * rows * size for size in sizes]
        return find_balanced_stage_boundaries(loads, transfers, self._num_virtual_stages, self._stage_fits_in_memory)

    def _resolve_configured_boundaries(self) -> tuple[int, ...]:
        names = [child.name for child in self._top_level_layers]
        for name in self.cuts:
            if name not in names[1:]:
                raise ConfigError(
                    f"strategy.cuts must name top-level layers after the first; got {name!r}. "
                    + format_suggestion(name, names[1:], noun="layers")
                )
        bounds = (0, *map(names.index, self.cuts), len(names))
        if len(bounds) != self._num_virtual_stages + 1 or list(bounds) != sorted(set(bounds)):
            raise ConfigError(
                f"strategy.cuts must name {self._num_virtual_stages - 1} layers in network order to make "
                f"{self._num_virtual_stages} stages; got {', '.join(self.cuts)}."
            )
        return bounds

    @cached_property
    def _layer_costs(self) -> Sequence[Cost]:
        return [child.layer.estimate_cost(child.in_shape) for child in self._top_level_layers]

    @property
    def _num_virtual_stages(self) -> int:
        """The number of consecutive layer ranges that the model is cut into, over all pipeline stages."""
        return self.grid.pipeline * self.chunks

    @cached_property
    def _batch_rows_per_worker(self) -> int:
        """Number of minibatch rows per worker of a stage."""
        rows = min(self.task.training.batch_size, max(1, self.task.info.train_rows))
        return -(-rows // (self.grid.data * self.grid.tensor))

    def _stage_fits_in_memory(self, stage: int, start: int, stop: int) -> bool:
        return not self.memory_gb or self._estimate_stage_bytes(stage, start, stop) <= self.memory_gb * 1e9

    def _estimate_stage_bytes(self, stage: int, start: int, stop: int) -> float:
        """Estimate the bytes of weights, gradients, optimizer state and activations of layers start..stop."""
        footprint = self._stage_memory_footprints[stage % self.grid.pipeline]
        return self._memory_estimator.estimate_stage_bytes(start, stop, footprint, self.chunks)

    @cached_property
    def _memory_estimator(self) -> MemoryEstimator:
        slices = [
            self.grid.tensor if child.name in self._sharded_layer_names else 1 for child in self._top_level_layers
        ]
        parameters = [cost.parameters / count for cost, count in zip(self._layer_costs, slices, strict=True)]
        summed = [self.remembered * (self.grid.data * self.grid.tensor > count) for count in slices]
        remembered = [own * count for own, count in zip(parameters, summed, strict=True)]
        itemsize = np.dtype(self.task.training.dtype).itemsize
        return MemoryEstimator(self._top_level_layers, itemsize, parameters, remembered)

    @cached_property
    def _stage_memory_footprints(self) -> Sequence[StageMemoryCounts]:
        """For each pipeline stage, how many parameter-sized vectors and how many samples' activations it stores."""
        count = self.choose_microbatch_count(self._batch_rows_per_worker)
        stages = self.grid.pipeline
        per_stage = []
        flowing, each = max(count, stages) if self.asynchronous else count, -(-self._batch_rows_per_worker // count)
        vectors = count_worker_vectors(self.task)
        for stage in range(stages):
            held = count_peak_in_flight(PIPELINE_SCHEDULES[self.schedule](stage, stages, flowing, self.chunks))
            late = self.weight_staleness(stage)  # stashed weight versions
            per_stage.append(StageMemoryCounts(vectors + late, held * each, each if self.recompute else None))
        return per_stage


def _choose_microbatch_count(costs: Sequence[Cost], stages: int, rows: int) -> int:
    """Choose the number of microbatches that minimizes the estimated step time.

    With stage times t, M microbatches and overhead c for each, the estimate is max t + (sum t - max t) / M + c M.
    """
    work, largest = sum(cost.work for cost in costs), max(cost.work for cost in costs)
    waiting = TRAINED * rows * (work - max(work / stages, largest))
    return round(math.sqrt(waiting / (MICROBATCH + READ * sum(cost.parameters for cost in costs))))
