"""The model-parallel strategy."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL, NON_NEGATIVE
from sparkdl._base.logs import question
from sparkdl.backends.base import Backend, Shards, TaskSlots
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.compress.traffic import estimate_compression_traffic
from sparkdl.data import Placement
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.reduce.overlap import MIB
from sparkdl.distributed.reduce.reduction import shift_segment_offsets_to_zero
from sparkdl.distributed.state_parts import StatePartitioning
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.simulate import SimulatedStrategy
from sparkdl.simulate.pipeline import SimulatedPipeline
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.compatibility import check_compatibility, check_fit_compatibility
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.research.model_parallel.choice import estimate_step_seconds, measure_available_memory
from sparkdl.strategies.research.model_parallel.division import Partitioning
from sparkdl.strategies.research.model_parallel.grid import ProcessGrid
from sparkdl.strategies.research.model_parallel.schedule import PIPELINE_SCHEDULES
from sparkdl.strategies.research.model_parallel.worker import ModelParallelTrainer
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import FitSpec, TrainingLoop

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ModelParallel(PeerStrategy):
    """Partition a `Sequential` with pipeline and tensor parallelism.

    One replica spans `pipeline * tensor` workers; additional workers form data-parallel replicas. Each worker stores
    only the weights, gradients and optimizer state of its partition. The result equals single-worker training up to
    rounding, except that batch normalization works per local microbatch and dropout masks depend on the grid.

    For B rows, a sharded layer from d to k features sends about 2 * B * (d + k) values, whereas data parallelism sends
    twice the layer's weights. If `pipeline="auto"` picks several stages, the data is read twice and needs twice the
    scratch space.

    Args:
        pipeline: Number of stages. "auto" picks the fastest number that fits in memory, estimated from FLOP counts.
        tensor: Number of tensor-parallel workers per stage.
        microbatches: Microbatches per minibatch. 0 picks up to 4 per stage (1 if asynchronous), each with at least 8
            rows and enough work to outweigh its overhead.
        schedule: "1f1b" keeps the activations of few microbatches, and "gpipe" keeps all.
        recompute: Recompute activations before the backward pass instead of storing them.
        chunks: Interleaved layer chunks per stage. More chunks shrink the pipeline bubble but send more messages.
        cuts: Names of the layers that start the second and later stages. By default the stages are balanced.
        memory_gb: Limit per worker for weights, gradients, optimizer state and activations. 0 disables the check.
        split: Glob patterns of the tensor-parallel layers. Defaults to all supported layers, except convolutions, that
            hold at least 1% of the parameters.
        asynchronous: Do not drain the pipeline between minibatches (PipeDream; Harlap et al. 2018, arXiv:1806.03377).
            The weights of stage s out of S are then stale by ceil((S - 1 - s) / microbatches) steps, which changes the
            result.
        bucket_mb: Size in MiB of the gradient buckets that replicas reduce during the last backward pass. 0 disables
            the overlap, and None tunes the size during the first steps.
        compressor: Compressor for the gradients that replicas exchange.

    Raises:
        ConfigError: If two options are incompatible.
    """

    pipeline: int | Literal["auto"] = field(default=2, metadata={**COUNT, "word": "auto"})
    tensor: int = field(default=1, metadata=COUNT)
    microbatches: int = field(default=0, metadata=NATURAL)
    schedule: str = "1f1b"
    recompute: bool = False
    chunks: int = field(default=1, metadata=COUNT)
    cuts: tuple[str, ...] = ()
    memory_gb: float = field(default=0.0, metadata=NON_NEGATIVE)
    split: tuple[str, ...] = ()
    asynchronous: bool = False
    bucket_mb: float | None = field(default=None, metadata=NON_NEGATIVE)
    compressor: Compressor = field(default_factory=Uncompressed)

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "cuts", tuple(self.cuts))
        object.__setattr__(self, "split", tuple(self.split))
        if self.schedule not in PIPELINE_SCHEDULES:
            raise InvalidValueError(f"schedule must be one of {', '.join(PIPELINE_SCHEDULES)}; got {self.schedule!r}.")

        check_compatibility(self)

    @property
    def num_stages(self) -> int:
        """The number of pipeline stages, or 1 while "auto" is unresolved."""
        return 1 if self.pipeline == "auto" else self.pipeline

    def plan(self, workers: int, slots: TaskSlots) -> tuple[Strategy, int]:
        # If the cluster size is unknown, the default is enough for one model replica.
        replica = self.num_stages * self.tensor
        lacks_slots = slots.tasks is not None and slots.tasks < replica and not slots.dynamic
        if lacks_slots and self.on_insufficient_slots == "run":
            raise ConfigError(
                f"strategy.pipeline = {self.pipeline} and strategy.tensor = {self.tensor} place each model replica on "
                f"{replica} workers, but this cluster has {slots.tasks} task slots. Lower them, or add "
                "executors or cores."
            )
        strategy, workers = super().plan(workers, slots)
        return strategy, workers or (replica if strategy is self and self.pipeline != "auto" else 0)

    def max_workers_for_slots(self, slots: int) -> int:
        return slots - slots % (self.num_stages * self.tensor)

    def placement(self, workers: int) -> Placement:
        """Assign data shards to the first-stage workers. See `Strategy.placement`.

        Args:
            workers: Total number of ranks.

        Returns:
            The data shard that each rank reads, if any.

        Raises:
            ConfigError: If the worker count is not a multiple of `pipeline * tensor`.
        """
        return self._build_process_grid(workers).assign_data_shards()

    def check(self, task: FitSpec, workers: int) -> None:
        """Raise ConfigError unless the network can be partitioned within the memory limit.

        Args:
            task: The model, data description and hyperparameters of the fit.
            workers: Total number of ranks.
        """
        check_fit_compatibility(self, task)
        partitioning = self._partition_model(task, workers)
        self._check_compressor(partitioning)
        for number in range(self.num_stages):
            stage = partitioning.build_stage(number)
            layers = " and ".join(f"{net.named[0][0]} to {net.named[-1][0]}" for net, _ in stage.chunks)
            log.info("stage %d: %s, %s parameters", number, layers, f"{stage.layout.size:,}")

    def get_state_partitioning(self, task: FitSpec, workers: int) -> StatePartitioning:
        return self._partition_model(task, workers).build_state_partitioning()

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        if self.pipeline != "auto":
            super().train(loop, shards, backend)
            return
        workers = len(shards.handles)
        memory_gb = self.memory_gb or measure_available_memory(backend, shards) / 1e9
        chosen = replace(self, memory_gb=memory_gb).resolve_stage_count(loop.task, workers)
        loop.callbacks.start_phase(
            f"a model in {chosen.num_stages} stage{'s' * (chosen.num_stages > 1)} "
            f"on {workers} worker{'s' * (workers > 1)}"
        )
        with ExitStack() as stack:
            if chosen.num_stages > 1:  # only first-stage workers read data
                shards = backend.spread(shards, chosen.placement(workers))
                stack.callback(shards.delete)
            chosen.train(loop, shards, backend)

    def resolve_stage_count(self, task: FitSpec, workers: int) -> ModelParallel:
        """Resolve `pipeline="auto"` to the number of stages with the lowest estimated step time.

        Args:
            task: The specification of the fit.
            workers: Total number of workers.

        Returns:
            A strategy with a fixed number of stages.

        Raises:
            ConfigError: If no stage count both divides the workers and fits in memory.
        """
        if self.pipeline != "auto":
            return self
        check_fit_compatibility(self, task)
        self._build_process_grid(workers)  # checks that `tensor` divides the workers
        least = 1 + (self.chunks > 1)
        most = Partitioning(task, ProcessGrid(1, least), chunks=self.chunks).max_stages
        rows = task.training.batch_size * task.training.accumulate / workers
        by_step_time = dict[float, ModelParallel]()
        for stages in range(least, min(most, workers) + 1):
            strategy = replace(self, pipeline=stages)
            if (
                workers % (stages * self.tensor) == 0
                and (partitioning := strategy._partition_model(task, workers)).fits_in_memory
            ):
                mode = strategy._build_simulated_pipeline(partitioning, workers, rows, partitioning.flops_by_layer)
                candidate = replace(strategy, cuts=partitioning.stage_start_layers)
                by_step_time.setdefault(estimate_step_seconds(partitioning, mode), candidate)
        if not by_step_time:
            raise self._make_memory_error(task, workers, range(least, most + 1))
        return by_step_time[min(by_step_time)]

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        partitioning = self._partition_model(context.task, context.comm.size)
        return ModelParallelTrainer(partitioning, context, self.recompute, self.bucket_mb, self.compressor)

    @property
    def traits(self) -> StrategyTraits:
        return super().traits._replace(state="partitioned", microbatches=self.microbatches)

    def simulated(self, workers: int) -> SimulatedStrategy:
        # The stages are assumed to be balanced.
        bucket_bytes = None if self.bucket_mb is None else self.bucket_mb * MIB
        return SimulatedPipeline(
            self.num_stages, self.microbatches, self.tensor, self.asynchronous, bucket_bytes, self.compressor
        )

    def build_simulation(
        self, task: FitSpec, workers: int, rows: float, seconds: Mapping[str, float]
    ) -> SimulatedStrategy:
        """Describe the actual stages of a model to the performance simulator.

        Args:
            task: The specification of the fit.
            workers: Total number of workers.
            rows: Minibatch rows per worker.
            seconds: Measured time of each layer by name. May be empty.

        Returns:
            The simulator's model of this pipeline.

        Raises:
            ConfigError: If the model cannot be partitioned.
        """
        return self._build_simulated_pipeline(self._partition_model(task, workers), workers, rows, seconds)

    def _build_simulated_pipeline(
        self, partitioning: Partitioning, workers: int, rows_per_worker: float, layer_seconds: Mapping[str, float]
    ) -> SimulatedStrategy:
        fit_spec = partitioning.task
        mode = self.simulated(workers)
        assert isinstance(mode, SimulatedPipeline)
        count = partitioning.microbatches_per_update
        loads = partitioning.sum_layer_times_by_stage(layer_seconds) if layer_seconds else ()
        values = partitioning.max_boundary_activation_size * rows_per_worker * self.num_stages / count
        message_bytes = values * np.dtype(fit_spec.training.dtype).itemsize
        return replace(mode, microbatches=count, loads=loads, message_bytes=message_bytes)

    def _check_compressor(self, partitioning: Partitioning) -> None:
        """Reject gradient compression if no ranks exchange gradients, and warn if it would increase the traffic."""
        grid = partitioning.grid
        training = partitioning.task.training
        if self.compressor == Uncompressed():
            return
        if grid.data * grid.tensor == 1:
            raise ConfigError(
                f"strategy.compressor requires at least two model replicas, but {grid.size} workers with "
                f"strategy.pipeline = {grid.pipeline} are one replica. Use {2 * grid.size} workers or no compressor."
            )
        itemsize = np.dtype(training.dtype).itemsize
        for stage in map(partitioning.build_stage, range(grid.pipeline)):
            groups = zip(stage.replicated_and_sharded_tensors, (grid.data * grid.tensor, grid.data), strict=True)
            for part, ranks in groups:
                trainable = shift_segment_offsets_to_zero([s for s in part if s.trainable])
                size = trainable[-1].stop if trainable else 0
                if warning := estimate_compression_traffic(self.compressor, size, itemsize, ranks, trainable).warning:
                    question(log, "strategy.compressor: %s", warning)
                    return

    def _make_memory_error(self, fit_spec: FitSpec, workers: int, stage_counts: range) -> ConfigError:
        """Build the error for a model that exceeds worker memory with every usable number of pipeline stages."""
        doubled = [n for n in stage_counts if n & (n - 1) == 0]
        fitting = (
            n for n in doubled if replace(self, pipeline=n)._partition_model(fit_spec, n * self.tensor).fits_in_memory
        )
        least = next(fitting, None)
        if least is None:
            return ConfigError(
                f"The model does not fit in {self.memory_gb:.3g} GB per worker with any number of "
                "stages. Give workers more memory, or lower training.batch_size."
            )
        return ConfigError(
            f'strategy.pipeline = "auto" finds no number of stages for {workers} workers of {self.memory_gb:.3g} GB. '
            f"Use {least * self.tensor} workers, or a multiple of that."
        )

    def _build_process_grid(self, workers: int) -> ProcessGrid:
        return ProcessGrid.from_worker_count(workers, self.num_stages, self.tensor)

    def _partition_model(self, fit_spec: FitSpec, workers: int) -> Partitioning:
        partitioning = Partitioning(
            fit_spec,
            self._build_process_grid(workers),
            cuts=self.cuts,
            microbatches=self.microbatches,
            schedule=self.schedule,
            memory_gb=self.memory_gb,
            split=self.split,
            chunks=self.chunks,
            asynchronous=self.asynchronous,
            recompute=self.recompute,
            remembered=len(self.compressor.error_feedback_policy.init(0, np.dtype(fit_spec.training.dtype))),
        )
        return partitioning if partitioning.fits_in_memory else replace(partitioning, small=True)
