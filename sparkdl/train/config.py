"""Training hyperparameters, and the immutable description of a fit that is sent to each worker."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Any, Literal, cast

from sparkdl._base.codec.schema import ClassRegistry, Schema
from sparkdl._base.devices import Device, parse_device
from sparkdl._base.fields import COUNT, FRACTION, POSITIVE, Interval, check_choice, check_fields
from sparkdl._base.inputs import Inputs
from sparkdl._base.limits import MAX_INTEGER, MAX_VIRTUAL_WORKERS, check_limit
from sparkdl._base.omissions import PlainDefault, resolve_field
from sparkdl._base.typing import Array
from sparkdl.columns.vision.augment import AUGMENTATIONS, Augmentation
from sparkdl.columns.vision.augmenter import Augmenter, find_tuned_images
from sparkdl.compiled.precision import Precision
from sparkdl.data import DataInfo
from sparkdl.data.shards.batch_plan import BatchPlan
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.nn import Model
from sparkdl.nn.transforms.channel_order import takes_channels_first
from sparkdl.optim import Clip, ConstantRate, Muon, Optimizer, Schedule
from sparkdl.optim.groups import ElementwiseOptimizer
from sparkdl.train.local_steps import LocalStepPolicy
from sparkdl.train.matrices import bind_to_model
from sparkdl.train.metrics.metric_set import MetricSet
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings
from sparkdl.train.step.distillation import Teacher
from sparkdl.train.step.divisor import Divisor, has_class_weights

Effort = Literal["fast", "default", "best"]

LOOPBACK = "127.0.0.1"
MAX_PORT = 65535
_SCHEMA = Schema({Augmentation: ClassRegistry(AUGMENTATIONS)}, omit_defaults=True)


def parse_listen_address(setting: bool | int | str) -> tuple[str, int] | None:
    """Parse the `dashboard` option into (host, port), or None if it is disabled. Port 0 means any free port."""
    if isinstance(setting, bool):
        return (LOOPBACK, 0) if setting else None
    host, _, port = str(setting).rpartition(":")
    if not port.isdecimal() or int(port) > MAX_PORT or (isinstance(setting, str) and not host):
        raise InvalidValueError(
            f'dashboard must be true, false, a port up to {MAX_PORT}, or "HOST:PORT"; got {setting!r}.'
        )
    return host.strip("[]") or LOOPBACK, int(port)


def _parse_augmentations(steps: Any) -> tuple[Augmentation, ...]:
    """Convert the names and dicts among one or several augmentations to objects."""
    steps = [steps] if isinstance(steps, str | Mapping | Augmentation) else steps or ()
    return tuple(step if callable(step) else _SCHEMA.convert_argument(Augmentation, step, "augment") for step in steps)


@dataclass(frozen=True)
class Training:
    """Training hyperparameters that apply to every strategy.

    A fit may choose `epochs`, `batch_size`, `augment` and `precision` if they are None. It never changes a value that
    you set. If no rule applies, it trains for 10 epochs with batches of 32 rows, without augmentation and in float32.

    Args:
        epochs: Number of passes over the training data. By default, a named network derives it from the rows.
        batch_size: Minibatch size, summed over all workers. By default, a named network derives it from the rows.
        accumulate: Number of minibatches whose gradients are accumulated for each update.
        virtual_workers: Splits each minibatch into this many fixed shares, which makes results bitwise identical for
            any number of real workers. It is efficient with at least 32 rows per share.
        steps_per_epoch: Number of updates per epoch. By default an epoch uses all rows.
        validate_every: Number of epochs between validations. The last epoch is always validated.
        seed: Seed for initialization, shuffling, dropout and augmentation.
        dtype: Floating-point type of the parameters.
        clip: Gradient clipping.
        augment: Random image transformations, applied in order and redrawn for each row in each epoch. By default, a
            named network gets the flips and shifts that keep the label. () turns them off.
        mixup: Alpha of the Beta distribution for mixup (Zhang et al. 2018). Rows are paired within a worker, so results
            depend on the number of workers. Training metrics are computed on the mixed rows.
        on_nonfinite: Whether a NaN or infinite gradient raises an error ("error") or skips the update ("skip").
        profile: Whether to time each phase and layer of every update.
        dashboard: Where the driver serves the dashboard: True for a free port on localhost, a port number, "HOST:PORT",
            or False to disable it.
        embedding_updates: "sparse" updates only the rows of large embedding tables that a minibatch uses (as in lazy
            Adam), and "dense" updates all rows. "auto" is sparse if the strategy supports it, and warns otherwise.
        ema_decay: Decay per update of an exponential moving average of the weights, such as 0.99. Validation and the
            trained model then use the average. Update t uses at most (1 - 1/t)^4. 0 turns averaging off. None leaves
            the choice to the defaults, under which most built-in models average their weights.
            The average includes BatchNorm's statistics, and takes one more copy of the parameters in memory and in
            checkpoints, or two with sparse updates. In a callback, `run.params` holds the raw weights, and
            `run.copy_model_params()` returns the average.
        microbatch_size: Most rows that a worker passes through the network at once, which bounds its memory for any
            batch size. Batch normalization uses the statistics of each microbatch. The large-batch defaults set it.
        verify_import: Whether to compare an imported PyTorch module with the original on a few training rows, and to
            stop if they differ.
        precision: "bfloat16" rounds the operands of matrix products to that type, which some CPUs multiply faster.
            Sums, weights and the optimizer's state stay in float32. The trained model scores in the same precision.
            "auto" trains in bfloat16 if all workers measure a gain, and scores in bfloat16 on processors with AMX.
            If it is omitted, GPUs train in bfloat16 where their own check allows it, and the model scores in float32.
        int8: Whether large frozen dense matrices, such as the base weights under LoRA, multiply in int8 during the fit.
            The trained model keeps its float weights. By default, only a pretrained model that is the network does so,
            and only if a check of the gradient finds it safe.
        effort: How many networks the "tabular" model trains on a small table. "fast" trains one and "default" five.
            "best" trains 32 varied networks as independent tasks, and builds a model of 12 from the best variants.
        recipe: Whether the omitted settings follow the recipe of deep networks: scaled inputs, Muon, a decaying rate,
            augmentation and validation. By default, the zoo's networks follow it from random weights, unless the
            optimizer or the schedule is set. The "tabular" model and fine-tuned encoders have their own recipes.
        device: "cuda" trains on GPUs with PyTorch, and "cpu" with NumPy. "auto" takes the GPUs that Spark assigns or
            the host has, if the fit is large enough to repay starting them. "torch:cpu" runs the GPU code on a CPU.

    Raises:
        ValueError: If a value is out of range, or bfloat16 is combined with float64.

    Example:
        >>> Training(epochs=5, batch_size=128).batch_size
        128
    """

    epochs: int | None = field(default=None, metadata=COUNT)
    batch_size: int | None = field(default=None, metadata=COUNT)
    accumulate: int = field(default=1, metadata=COUNT)
    virtual_workers: int | None = field(default=None, metadata=COUNT)
    steps_per_epoch: int | None = field(default=None, metadata=COUNT)
    validate_every: int = field(default=1, metadata=COUNT)
    seed: int = field(default=0, metadata={"within": Interval(0, math.inf, "[)", integer=True)})
    dtype: Literal["float32", "float64"] = "float32"
    clip: Clip = field(default_factory=Clip)
    augment: tuple[Augmentation, ...] | None = None
    mixup: float | None = field(default=None, metadata=POSITIVE)
    on_nonfinite: Literal["error", "skip"] = "error"
    profile: bool = False
    dashboard: bool | int | str = True
    embedding_updates: Literal["auto", "sparse", "dense"] = field(default="auto", kw_only=True)
    ema_decay: float | None = field(default=None, kw_only=True, metadata=FRACTION)
    microbatch_size: int | None = field(default=None, kw_only=True, metadata=COUNT)
    verify_import: bool = field(default=True, kw_only=True)
    precision: Precision | None = field(default=None, kw_only=True)
    int8: bool | None = field(default=None, kw_only=True)
    effort: Effort = field(default="default", kw_only=True)
    recipe: bool | None = field(default=None, kw_only=True)
    device: Device = field(default="cpu", kw_only=True)

    resolved_epochs = PlainDefault(10)
    resolved_batch_size = PlainDefault(32)
    resolved_augment = PlainDefault[tuple[Augmentation, ...]](())
    resolved_precision = PlainDefault[Precision]("float32")

    def __post_init__(self) -> None:
        object.__setattr__(self, "device", parse_device(self.device))
        check_fields(self)
        if isinstance(cast(object, self.clip), Mapping):  # as `asdict` leaves it
            object.__setattr__(self, "clip", _SCHEMA.convert_argument(Clip, self.clip, "clip"))
        check_choice("Training", "recipe", self.recipe, (None, True, False))
        if self.augment is not None:
            object.__setattr__(self, "augment", _parse_augmentations(self.augment))
        if self.precision == "bfloat16" and self.dtype != "float32":
            raise InvalidValueError(f'precision "bfloat16" needs the dtype "float32"; got {self.dtype!r}. Remove one.')
        check_limit("training.batch_size", self.resolved_batch_size, MAX_INTEGER)
        check_limit("training.virtual_workers", self.virtual_workers or 0, MAX_VIRTUAL_WORKERS)
        parse_listen_address(self.dashboard)

    def to_dict(self) -> dict[str, Any]:
        """Convert the options to plain data, for example to store them as JSON.

        Returns:
            The arguments that are set.

        Raises:
            ValueError: If an augmentation is a custom class.

        Example:
            >>> Training(epochs=10).to_dict()
            {'epochs': 10}
        """
        table: dict[str, Any] = _SCHEMA.dump(self)
        return table

    @classmethod
    def from_dict(cls, table: Mapping[str, Any]) -> Training:
        """Build the options from plain data.

        Args:
            table: Arguments by name, as `to_dict` returns them.

        Returns:
            Options that equal the original, and train the same model.

        Raises:
            ConfigError: If a key is unknown or a value is invalid.
        """
        training: Training = _SCHEMA.convert_argument(cls, table, "training")
        return training

    def fill_omitted(self) -> ResolvedTraining:
        """Return the options with the plain defaults of those that are omitted.

        :meta private:
        """
        return ResolvedTraining(**{f.name: resolve_field(self, f.name) for f in fields(self)})


class ResolvedTraining(Training):
    """`Training` with every omitted option filled in."""

    epochs: int
    batch_size: int
    augment: tuple[Augmentation, ...]
    precision: Precision


@dataclass(frozen=True)
class FitSpec:
    """Immutable description of a fit: everything that a worker needs except the data and the weights.

    Args:
        fit_id: Distinguishes fits that share worker processes.
        model: Network, loss and input shape.
        optimizer: Update rule and base learning rate.
        training: Training hyperparameters. Omitted ones get their plain defaults.
        info: Row counts, shapes and preprocessing of the data.
        metrics: Metrics to compute.
        schedule: Learning rate schedule.
        teacher: Teacher model for knowledge distillation.
        has_default_optimizer: Whether the defaults chose the optimizer, so that a strategy may adapt it.
        is_divisible: Whether the threads of a worker may split its minibatch and run the parts separately.
        scores_alone: Whether the trained network must score each row separately, because its output for a row depends
            on the other rows of the batch.
        divisor: Gives the number by which the gradient sums of a step are divided.
        step_offset: Subtracted from the step count in the learning rate schedule. It is nonzero if a resumed run's
            earlier epochs had a different number of steps.
        update_settings: The learning rate and the batch size for retraining, if that uses another optimizer.
        shared_rows: Whether the workers share the rows of each minibatch, to divide them by tokens. None until
            training begins.
        masks_by_sample: Whether a transformer's dropout masks are seeded per sample, instead of per worker.
        step_values: The K values that a `LightningModule` computes from `current_epoch` and `global_step`, as an array
            (epochs, steps or 1, K).

    Raises:
        ConfigError: If a training option is incompatible with the data or with distillation, or the optimizer names a
            matrix that the network lacks.
    """

    fit_id: str
    model: Model
    optimizer: Optimizer
    training: ResolvedTraining
    info: DataInfo
    metrics: MetricSet
    schedule: Schedule = field(default_factory=ConstantRate)
    teacher: Teacher | None = None
    has_default_optimizer: bool = field(default=False, kw_only=True)
    is_divisible: bool = field(default=True, kw_only=True)
    scores_alone: bool = field(default=False, kw_only=True, repr=False)
    divisor: Divisor = field(default=Divisor(), kw_only=True, repr=False)
    step_offset: int = field(default=0, kw_only=True, repr=False)
    update_settings: tuple[float, int] | None = field(default=None, kw_only=True, repr=False)
    shared_rows: bool | None = field(default=None, kw_only=True, repr=False)
    masks_by_sample: bool = field(default=False, kw_only=True, repr=False)
    step_values: Array | None = field(default=None, kw_only=True, repr=False, compare=False)
    _local_steps: LocalStepPolicy | None = field(default=None, kw_only=True, repr=False)

    def __post_init__(self) -> None:
        if type(self.training) is not ResolvedTraining:
            object.__setattr__(self, "training", self.training.fill_omitted())
        if self.training.device == "auto":  # until the planner chooses GPUs
            object.__setattr__(self, "training", replace(self.training, device="cpu"))
        if (self.model.precision, self.model.device) != (self.training.precision, self.training.device):
            model = replace(self.model, precision=self.training.precision, device=self.training.device, scoring=None)
            object.__setattr__(self, "model", model)
        if (teacher := self.teacher) is not None and teacher.model.device != self.model.device:
            teacher = replace(teacher, model=replace(teacher.model, device=self.model.device, scoring=None))
            object.__setattr__(self, "teacher", teacher)
        if getattr(self.model.loss, "is_sum", False):
            object.__setattr__(self, "divisor", Divisor(minibatches=self.training.accumulate))
        if isinstance(self.optimizer, Muon):
            object.__setattr__(self, "optimizer", bind_to_model(self.optimizer, self.model))
        if self.teacher is not None and self.training.mixup is not None:
            raise ConfigError("training.mixup cannot be combined with distillation from a teacher. Remove mixup.")
        if self.training.augment and len(self.info.shape) != 3 and not find_tuned_images(self.info):
            raise ConfigError(
                f"training.augment requires images (H, W, C); samples have shape {self.info.shape}. Set data.shape, "
                "or fine-tune the encoder of an image column."
            )
        if self.training.mixup and isinstance(self.info.shape, Inputs):
            raise ConfigError(
                "training.mixup does not support tabular features, because category indices cannot be interpolated. "
                "Remove mixup."
            )
        if self.training.mixup and self.model.net.sampled_table is not None:
            raise ConfigError("training.mixup cannot interpolate the items of a recommender. Remove mixup.")
        steps = self.training.steps_per_epoch
        max_steps = -(-self._num_minibatches // self.training.accumulate)
        if steps is not None and steps > max_steps:
            raise ConfigError(
                f"training.steps_per_epoch must be at most {max_steps} for {self.info.train_rows:,} rows with "
                f"batch_size={self.training.batch_size} and accumulate={self.training.accumulate}; got {steps}. "
                "Omit it to use all rows."
            )

    def with_shard_sizes(self, shards: DataInfo) -> FitSpec:
        """Return the fit for another division of its rows. The preprocessing stays, because a fit may have its own."""
        info = replace(self.info, train_counts=shards.train_counts, valid_counts=shards.valid_counts)
        return replace(self, info=info)

    @property
    def is_weighted(self) -> bool:
        """Whether sample weights or class weights make the rows count differently."""
        return self.info.spec.weight is not None or has_class_weights(self.model.loss)

    @property
    def evaluated_counts(self) -> tuple[int, ...]:
        """The number of rows of each shard that are evaluated after an epoch.

        These are the validation rows. If there are none, metric functions are evaluated on the training rows.
        """
        info = self.info
        return info.train_counts if self.metrics.function_metrics and not info.valid_rows else info.valid_counts

    @cached_property
    def evaluation_metrics(self) -> MetricSet:
        """The metrics for the evaluation after an epoch. Unlike the training metrics, they include metric functions."""
        return replace(self.metrics, rows=sum(self.evaluated_counts))

    @property
    def metric_names(self) -> tuple[str, ...]:
        """The names of the loss and the metrics in the history."""
        names = self.evaluation_metrics.names
        return (*self.metrics.names, *(f"val_{name}" for name in names)) if self.info.valid_rows else names

    @cached_property
    def augmenter(self) -> Augmenter:
        """Applies `training.augment` to stored rows."""
        is_first = self.info.spec.image == "none" and takes_channels_first(self.model.net, self.info.shape)
        return Augmenter(self.training.augment, self.info, self.training.seed, is_first)

    @property
    def local_steps(self) -> LocalStepPolicy:
        """The `LocalStepPolicy` for model averaging and gossip. The default one runs a strategy as it is configured."""
        return self._local_steps or LocalStepPolicy()

    @cached_property
    def sparse_embeddings(self) -> SparseEmbeddings | None:
        """The embedding tables that are updated sparsely, or None if all updates are dense."""
        t = self.training
        can_update_rows = isinstance(self.optimizer, ElementwiseOptimizer | Muon)
        if t.embedding_updates == "dense" or t.virtual_workers is not None or not can_update_rows:
            return None
        return SparseEmbeddings.find_in_model(self.model, t.batch_size * t.accumulate, info=self.info)

    @property
    def _num_minibatches(self) -> int:
        """Number of minibatches in a full pass over the training rows."""
        return -(-self.info.train_rows // self.training.batch_size)

    @cached_property
    def batch_plan(self) -> BatchPlan:
        """The assignment of rows to minibatches, which is identical on every worker."""
        t = self.training
        minibatches = t.steps_per_epoch and min(t.steps_per_epoch * t.accumulate, self._num_minibatches)
        return BatchPlan(self.info.train_rows, t.batch_size, t.seed, minibatches)

    @property
    def steps_per_epoch(self) -> int:
        """Number of optimizer steps per epoch. With gradient accumulation, the last step may have fewer minibatches."""
        return -(-self.batch_plan.steps // self.training.accumulate)

    def count_rows_in_step(self, index: int) -> int:
        """Return the number of rows that one optimizer step processes, summed over all workers.

        Args:
            index: Position of the step in the epoch, counted from 0.
        """
        plan = self.batch_plan
        k = self.training.accumulate
        ends = (min(i * k, plan.steps) * plan.batch_size for i in (index, index + 1))
        start, stop = (min(end, plan.rows) for end in ends)
        return stop - start

    @property
    def total_steps(self) -> int:
        """Total number of optimizer steps over all epochs."""
        return self.steps_per_epoch * self.training.epochs
