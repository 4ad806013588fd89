"""What is to be trained, and how: one frozen value that travels to every worker once."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal

from sparkdl.data import Augmentation, DataInfo, Plan
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.fields import COUNT, POSITIVE, DefaultInt, Interval, check_fields, listening_at
from sparkdl.inputs import Inputs
from sparkdl.nn import Model
from sparkdl.optim import Clip, ConstantRate, Optimizer, Schedule
from sparkdl.optim.rule import ElementwiseRule
from sparkdl.train.metrics import MetricSet
from sparkdl.train.sparse.embedding_tables import LargeTables
from sparkdl.train.step.distillation import Teacher

__all__ = ["Task", "Training"]


@dataclass(frozen=True)
class Training:
    """Settings of a training run that hold in every mode.

    `batch_size` is the global number of rows of a minibatch, over all workers. An update sums the gradients of
    `accumulate` consecutive minibatches, exactly as one minibatch of `accumulate * batch_size` rows would.
    `augment` are random changes of the training images, one after the other, drawn for each row in each epoch. With
    `mixup`, the alpha of a Beta distribution, each row is mixed with another of the minibatch (Zhang et al. 2018), one
    that the same worker has: the mixtures depend on the number of workers. Figures of training then tell of them.
    With `virtual_workers`, the number of workers does not change a bit of the result: so many virtual workers share the
    rows of each minibatch, and a real one does the work of several. 32 rows or more for each of them keep it fast.
    `on_nonfinite` says what a NaN or infinite gradient does: "error" ends the run, "skip" counts it and leaves the
    weights as they are. `dashboard` is where the driver serves the live page of the fit: on this machine alone (True),
    nowhere, on a port of this machine, or at "HOST:PORT".
    """

    epochs: int = field(default=DefaultInt(10), metadata=COUNT)
    batch_size: int = field(default=DefaultInt(32), metadata=COUNT)
    accumulate: int = field(default=1, metadata=COUNT)
    virtual_workers: int | None = field(default=None, metadata=COUNT)
    steps_per_epoch: int | None = field(default=None, metadata=COUNT)
    validate_every: int = field(default=1, metadata=COUNT)
    seed: int = field(default=0, metadata={"within": Interval(0, math.inf, "[)", integer=True)})
    dtype: Literal["float32", "float64"] = "float32"
    clip: Clip = field(default_factory=Clip)
    augment: tuple[Augmentation, ...] = ()
    mixup: float | None = field(default=None, metadata=POSITIVE)
    on_nonfinite: Literal["error", "skip"] = "error"
    profile: bool = False
    dashboard: bool | int | str = True
    embedding_updates: Literal["auto", "sparse", "dense"] = field(default="auto", kw_only=True)

    def __post_init__(self) -> None:
        check_fields(self)
        for name, known in (("dtype", ("float32", "float64")), ("on_nonfinite", ("error", "skip"))):
            if getattr(self, name) not in known:
                raise InvalidValueError(f"{name} must be one of {', '.join(known)}; got {getattr(self, name)!r}.")
        try:
            listening_at(self.dashboard)
        except ValueError as e:
            raise InvalidValueError(f"dashboard must be {e}.") from None


@dataclass(frozen=True)
class Task:
    """Everything a worker or the driver needs to take part in one fit, save data and weights.

    `fit_id` tells fits apart that run in the same processes. A `teacher` adds its predictions to what is learnt.
    """

    fit_id: str
    model: Model
    optimizer: Optimizer
    training: Training
    info: DataInfo
    metrics: MetricSet
    schedule: Schedule = field(default_factory=ConstantRate)
    teacher: Teacher | None = None

    def __post_init__(self) -> None:
        if self.teacher is not None and self.training.mixup is not None:
            raise ConfigError("training.mixup changes the rows that a teacher is asked about. Leave it out.")
        if self.training.augment and len(self.info.shape) != 3:
            raise ConfigError(
                f"training.augment is for images (H, W, C); samples have shape {self.info.shape}. Set data.shape?"
            )
        if self.training.mixup and isinstance(self.info.shape, Inputs):
            raise ConfigError(
                "training.mixup mixes the numbers of two samples; the columns of a table also become indices, which "
                "cannot be mixed. Leave it out."
            )
        steps, most = self.training.steps_per_epoch, -(-self._minibatches // self.training.accumulate)
        if steps is not None and steps > most:
            raise ConfigError(
                f"training.steps_per_epoch lies in [1, {most}]: {self.info.train_rows:,} rows in minibatches of "
                f"{self.training.batch_size:,}, {self.training.accumulate:,} to an update, make so many updates; got "
                f"{steps}. Leave it out to use all rows."
            )

    @cached_property
    def tables(self) -> LargeTables | None:
        """Tables of which an update needs few rows, and leaves the others alone; None: all parameters are alike."""
        t = self.training
        if (
            t.embedding_updates == "dense"
            or t.virtual_workers is not None
            or not isinstance(self.optimizer, ElementwiseRule)
        ):
            return None
        return LargeTables.of(self.model, t.batch_size * t.accumulate)

    @property
    def _minibatches(self) -> int:
        """Those that the rows make."""
        return -(-self.info.train_rows // self.training.batch_size)

    @property
    def plan(self) -> Plan:
        """Which rows form which minibatch; the same on every worker."""
        t = self.training
        minibatches = None if t.steps_per_epoch is None else min(t.steps_per_epoch * t.accumulate, self._minibatches)
        return Plan(self.info.train_rows, t.batch_size, t.seed, minibatches)

    @property
    def steps_per_epoch(self) -> int:
        """Updates per epoch; the last one of an epoch may sum fewer minibatches."""
        return -(-self.plan.steps // self.training.accumulate)

    def rows_of(self, index: int) -> int:
        """Rows of update `index` of an epoch, over all workers."""
        plan, k = self.plan, self.training.accumulate
        ends = (min(i * k, plan.steps) * plan.batch_size for i in (index, index + 1))
        start, stop = (min(end, plan.rows) for end in ends)
        return stop - start

    @property
    def total_steps(self) -> int:
        """Updates of the whole run."""
        return self.steps_per_epoch * self.training.epochs
