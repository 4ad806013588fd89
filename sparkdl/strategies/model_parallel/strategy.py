"""Model parallelism: a model is spread over several workers, each of which holds a part of it."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np

from sparkdl.backends.base import Backend, Shards, Slots
from sparkdl.comm.compress import Compressor, Uncompressed, break_even
from sparkdl.data import Placement
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.reduce.overlap import MIB
from sparkdl.distributed.reduce.reduction import from_zero
from sparkdl.distributed.state_parts import StateParts
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.fields import COUNT, NATURAL, NON_NEGATIVE
from sparkdl.optim.rule import ElementwiseRule
from sparkdl.simulate import SimulatedMode, SimulatedPipeline
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.model_parallel.choice import counted_step_s, free_memory
from sparkdl.strategies.model_parallel.division import Division
from sparkdl.strategies.model_parallel.grid import Grid
from sparkdl.strategies.model_parallel.schedule import PIPELINE_SCHEDULES
from sparkdl.strategies.model_parallel.worker import ModelParallelSteps
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.train import Loop, Task

__all__ = ["ModelParallel"]

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ModelParallel(PeerStrategy):
    """Spreads a `Sequential` over `pipeline` x `tensor` workers; the other workers are replicas of these.

    Each worker holds weights, gradients and optimizer slots of its own part alone. The layers are cut into `pipeline`
    stages, or with "auto" into as many as should train fastest within the workers' memory, by counted operations. A
    minibatch goes through them in `microbatches`, so that all stages compute at the same time. Within a stage `tensor`
    workers have a slice of each large layer, and are data-parallel in the others. The result equals that of one worker
    to rounding. But BatchNorm normalises each worker's part of a microbatch by itself, and dropout draws other numbers.

    microbatches: parts of each replica's minibatch; 0 takes at most 4 for each stage, and fewer where these would have
    less than 8 rows, or so little to compute that more of them cost more time than they save. schedule:
    "1f1b" holds few microbatches at a time, "gpipe" all. chunks: parts of the net that each stage has. With several,
    microbatches go round the stages as often, which wait less and send more. recompute: keep only the input of a
    microbatch, and make its forward pass again before the backward pass. cuts: names of the layers at which the second
    and later stages begin; without them stages are cut so that the slowest is as fast as it can be. memory_gb: what a
    worker may need for weights, gradients, slots and activations; 0 does not look. split: names of the layers that are
    split, as "dense_*"; without them all that can be and have a hundredth of the parameters, but for convolutions.

    asynchronous: stages do not wait for the end of a minibatch. Each updates its weights as soon as it has the gradient
    of one, while the next ones are under way (PipeDream: Harlap et al. 2018, arXiv:1806.03377). So these see weights
    that lack the last ceil((S - 1 - s) / microbatches) updates in stage s of S, counted from 0, and the result is not
    that of one worker. At the end of an epoch, and before a checkpoint, all stages wait for each other. Without
    a number of microbatches there is then one for each stage: more would not make them wait less.

    bucket_mb: gradients that several workers sum leave in buckets of so many MiB while the last microbatch still goes
    back; 0 does without; None tries a few sizes in the first steps. compressor: how these gradients travel, in one
    message after the pass; what a message leaves out is added to the next (see `comm.compress`). Both do the same for
    asynchronous stages.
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
        if self.cuts and self.pipeline == "auto":
            raise InvalidValueError(
                f"cuts says where the stages begin, so pipeline is {len(self.cuts) + 1}. Write that in place of "
                '"auto", or leave cuts out.'
            )
        if self.chunks > 1 and self.pipeline == 1:
            raise InvalidValueError(
                f"chunks = {self.chunks} are parts of stages, and pipeline is 1. Raise pipeline, or leave it out."
            )
        if self.schedule not in PIPELINE_SCHEDULES:
            raise InvalidValueError(f"schedule must be one of {', '.join(PIPELINE_SCHEDULES)}; got {self.schedule!r}.")

        idle = [n for n, usual in (("schedule", "1f1b"), ("chunks", 1)) if getattr(self, n) != usual]
        if self.asynchronous and idle:
            raise InvalidValueError(
                f"asynchronous stages never wait for the end of a minibatch; {idle[0]} = {getattr(self, idle[0])!r} "
                "arranges how others do. Leave one of them out."
            )
        if self.bucket_mb and self.compressor != Uncompressed():
            raise InvalidValueError(
                f"compressor sends gradients in one message after the pass, and bucket_mb = {self.bucket_mb:g} in "
                "several before its end. Leave one of them out."
            )

    @property
    def stages(self) -> int:
        """The number of stages; 1 where it is not known yet."""
        return 1 if self.pipeline == "auto" else self.pipeline

    def plan(self, workers: int, slots: Slots) -> tuple[Strategy, int]:
        """As `PeerStrategy.plan`; one replica where neither the user nor the slots say how many."""
        replica = self.stages * self.tensor
        if slots.tasks is not None and slots.tasks < replica and not slots.dynamic and self.few_slots == "run":
            raise ConfigError(
                f"strategy.pipeline = {self.pipeline} and strategy.tensor = {self.tensor} put a copy of the model on "
                f"{replica} workers at a time, and this cluster has {slots.tasks} task slots. Lower them, or add "
                "executors or cores."
            )
        strategy, workers = super().plan(workers, slots)
        return strategy, workers or (replica if strategy is self and self.pipeline != "auto" else 0)

    def workers_within(self, slots: int) -> int:
        """As `PeerStrategy.workers_within`: whole replicas of the model."""
        return slots - slots % (self.stages * self.tensor)

    def placement(self, workers: int) -> Placement:
        """As `Strategy.placement`: the workers of first stages read rows. Errors: ConfigError."""
        return self._grid(workers).placement()

    def check(self, task: Task, workers: int) -> None:
        """As `PeerStrategy.check`: the net must have so many stages, in the memory that there is."""
        if task.teacher is not None:
            raise ConfigError(
                'strategy.name = "model_parallel" has no worker with the whole net, which learning from a teacher '
                'needs. Take "allreduce".'
            )
        self._check_settings(task)
        division = self._division(task, workers)
        self._check_compressor(division)
        for number in range(self.stages):
            stage = division.stage(number)
            layers = " and ".join(f"{net.named[0][0]} to {net.named[-1][0]}" for net, _ in stage.chunks)
            log.info("stage %d: %s, %s parameters", number, layers, f"{stage.layout.size:,}")

    def state_parts(self, task: Task, workers: int) -> StateParts:
        """As `PeerStrategy.state_parts`: each rank holds its part."""
        return self._division(task, workers).parts()

    def train(self, loop: Loop, shards: Shards, backend: Backend) -> None:
        """As `PeerStrategy.train`, once it is known in how many stages."""
        if self.pipeline != "auto":
            super().train(loop, shards, backend)
            return
        workers = len(shards.handles)
        memory_gb = self.memory_gb or free_memory(backend, shards) / 1e9
        chosen = replace(self, memory_gb=memory_gb).for_task(loop.task, workers)
        loop.callbacks.phase(
            f"a model in {chosen.stages} stage{'s' * (chosen.stages > 1)} on {workers} worker{'s' * (workers > 1)}"
        )
        with ExitStack() as stack:
            if chosen.stages > 1:  # only workers of first stages have rows
                shards = backend.spread(shards, chosen.placement(workers))
                stack.callback(shards.delete)
            chosen.train(loop, shards, backend)

    def for_task(self, task: Task, workers: int) -> ModelParallel:
        """Returns the strategy with a number of stages: itself, or the one that should train fastest.

        Errors: ConfigError where no number of stages that divides the workers goes.
        """
        if self.pipeline != "auto":
            return self
        self._check_settings(task)
        self._grid(workers)  # which the user's slices must fill
        least = 1 + (self.chunks > 1)
        most = Division(task, Grid(1, least), chunks=self.chunks).most_stages
        rows, found = task.training.batch_size * task.training.accumulate / workers, dict[float, ModelParallel]()
        for stages in range(least, min(most, workers) + 1):
            strategy = replace(self, pipeline=stages)
            if workers % (stages * self.tensor) == 0 and (division := strategy._division(task, workers)).fits:
                mode = strategy._simulated(division, workers, rows, division.counted)
                found.setdefault(counted_step_s(division, mode), replace(strategy, cuts=division.found_cuts))
        if not found:
            raise self._fits_nowhere(task, workers, range(least, most + 1))
        return found[min(found)]

    def steps(self, context: WorkerContext) -> WorkerSteps:
        """As `PeerStrategy.steps`."""
        division = self._division(context.task, context.comm.size)
        return ModelParallelSteps(division, context, self.recompute, self.bucket_mb, self.compressor)

    def simulated(self, workers: int) -> SimulatedMode:
        """As `Strategy.simulated`."""
        bucket_bytes = None if self.bucket_mb is None else self.bucket_mb * MIB
        return SimulatedPipeline(
            self.stages, self.microbatches, self.tensor, self.asynchronous, bucket_bytes, self.compressor
        )

    def simulated_for(self, task: Task, workers: int, rows: float, seconds: Mapping[str, float]) -> SimulatedMode:
        """As `simulated`, with the stages of this task.

        rows: of a minibatch, for each worker. seconds: of the net's layers, by name, as far as they are known. Errors:
        ConfigError where the model cannot be divided so.
        """
        return self._simulated(self._division(task, workers), workers, rows, seconds)

    def _simulated(self, division: Division, workers: int, rows: float, seconds: Mapping[str, float]) -> SimulatedMode:
        task, mode = division.task, self.simulated(workers)
        assert isinstance(mode, SimulatedPipeline)
        count, loads = division.microbatches_of_update, division.loads(seconds) if seconds else ()
        message_bytes = division.largest_message * rows * self.stages / count * np.dtype(task.training.dtype).itemsize
        return replace(mode, microbatches=count, loads=loads, message_bytes=message_bytes)

    def _check_settings(self, task: Task) -> None:
        """Raises ConfigError for settings of the task that do not go with this mode."""
        if self.tensor > 1 and not isinstance(task.optimizer, ElementwiseRule):
            raise ConfigError(
                f"optimizer {type(task.optimizer).__name__} looks at whole tensors, of which workers have slices where "
                f"strategy.tensor = {self.tensor}. Take another, such as adam, or raise strategy.pipeline instead."
            )
        if self.asynchronous and self.pipeline != 1 and task.training.clip.norm is not None:
            raise ConfigError(
                "training.clip_norm needs the whole gradient at once, and asynchronous stages have their parts of it "
                "one after the other. Take training.clip_value, or strategy.asynchronous = false."
            )
        if self.asynchronous and self.pipeline != 1 and task.training.on_nonfinite == "skip":
            raise ConfigError(
                'training.on_nonfinite = "skip" leaves out an update on all stages, and asynchronous ones make theirs '
                'without the others. Take "error", or strategy.asynchronous = false.'
            )

    def _check_compressor(self, division: Division) -> None:
        """Warns of a compressor that moves more bytes than it saves. Errors: ConfigError where it has nothing to do."""
        grid, training = division.grid, division.task.training
        if self.compressor == Uncompressed():
            return
        if grid.data * grid.tensor == 1:
            raise ConfigError(
                f"strategy.compressor is for gradients that replicas of the model sum, and training.workers = "
                f"{grid.size} with strategy.pipeline = {grid.pipeline} are one replica. Take {2 * grid.size} workers, "
                "or leave compressor out."
            )
        itemsize = np.dtype(training.dtype).itemsize
        for stage in map(division.stage, range(grid.pipeline)):
            for part, ranks in zip(stage.parts, (grid.data * grid.tensor, grid.data), strict=True):
                trainable = from_zero([s for s in part if s.trainable])
                size = trainable[-1].stop if trainable else 0
                if warning := break_even(self.compressor, size, itemsize, ranks, trainable).warning:
                    log.warning("strategy.compressor: %s", warning)
                    return

    def _fits_nowhere(self, task: Task, workers: int, counts: range) -> ConfigError:
        """What to say where these workers can have no number of stages."""
        doubled = [n for n in counts if n & (n - 1) == 0]
        fitting = (n for n in doubled if replace(self, pipeline=n)._division(task, n * self.tensor).fits)
        least = next(fitting, None)
        if least is None:
            return ConfigError(
                f"a worker may take {self.memory_gb:.3g} GB, which is too little for its part of the model, in however "
                "many stages. Give workers more memory, or lower training.batch_size."
            )
        return ConfigError(
            f'strategy.pipeline = "auto" finds no number of stages for {workers} workers of {self.memory_gb:.3g} GB. '
            f"Take {least * self.tensor} workers, or a multiple of that."
        )

    def _grid(self, workers: int) -> Grid:
        return Grid.over(workers, self.stages, self.tensor)

    def _division(self, task: Task, workers: int) -> Division:
        division = Division(
            task,
            self._grid(workers),
            cuts=self.cuts,
            microbatches=self.microbatches,
            schedule=self.schedule,
            memory_gb=self.memory_gb,
            split=self.split,
            chunks=self.chunks,
            asynchronous=self.asynchronous,
            recompute=self.recompute,
            remembered=len(self.compressor.memory.init(0, np.dtype(task.training.dtype))),
        )
        return division if division.fits else replace(division, small=True)
