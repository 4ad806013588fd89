"""Dataclasses for the sections of a configuration. Optimizers, losses and strategies define their own keys."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from sparkdl._base.codec.annotations import FlattenKeysMarker, ImportedType
from sparkdl._base.codec.location import format_value
from sparkdl._base.fields import COUNT, NON_NEGATIVE, PATH, POSITIVE, Interval, check_fields
from sparkdl._base.limits import MAX_SIMULATED_STEPS, MAX_TRIALS, MAX_WORKERS, check_limit
from sparkdl.columns.text.encoders import choose_model_task
from sparkdl.comm.cost import LinkCost
from sparkdl.config.choices import DEFAULT, SCHEMA, ModelConfig, names_pretrained_model
from sparkdl.config.retraining import (
    DataQualityChecksConfig,
    LakeConfig,
    MonitorConfig,
    PromotionRulesConfig,
    RegistryConfig,
    TrainingWindowConfig,
)
from sparkdl.data.spec import DataSpec
from sparkdl.errors import InvalidValueError
from sparkdl.nn import Loss
from sparkdl.nn.losses.basic import SoftmaxCrossEntropy
from sparkdl.optim import Adam, ConstantRate, Optimizer, Schedule
from sparkdl.samplers import Sampler
from sparkdl.samplers.halving import SuccessiveHalving
from sparkdl.samplers.space import Space
from sparkdl.simulate.cluster import ComputeTimeModel
from sparkdl.strategies import Auto, Strategy
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.tasks import Task
from sparkdl.tasks.registry import HISTORY_TASKS, choose_task, describe_histories, lacks_label
from sparkdl.train.callbacks.base import BestModel, Callback, EarlyStopping, StopAtValue, TimeBudget
from sparkdl.train.callbacks.monitor import MonitorMode, get_metric_direction
from sparkdl.train.config import Training
from sparkdl.train.metrics import Metric

if TYPE_CHECKING:
    from sparkdl.apps.forecasting.spec import TimeSeries
    from sparkdl.apps.recommendation.spec import Interactions
else:
    TimeSeries = Annotated[object, ImportedType("sparkdl:TimeSeries")]
    Interactions = Annotated[object, ImportedType("sparkdl:Interactions")]

Count = Annotated[int, COUNT["within"]]
Natural = Annotated[int, Interval(0, float("inf"), "[)", integer=True)]
Path = Annotated[str, PATH]
CHANGEABLE = {"optimizer": Optimizer, "schedule": Schedule}


@dataclass(frozen=True)
class DataConfig:
    """The [data] section: where the data is and how to interpret its columns.

    Args:
        spec: Column roles and preprocessing. In TOML, the fields of `DataSpec` are written directly under [data].
        train: Path of the training data.
        valid: Path of the validation data. Alternatively, split `train` with `valid_fraction`, `valid_column`
            or `valid_time`.
        test: Path of the test data, which is evaluated after training.
        format: A format that `spark.read` supports. Inferred from the file extension by default.
        options: Options for the reader, such as the CSV delimiter.
        classes: All labels in index order. Set this if the training data may lack some classes.
        synthetic: Number of random rows to train on instead of reading data, for benchmarks.
    """

    spec: Annotated[DataSpec, FlattenKeysMarker(without=("dtype", "entries"))]
    train: Path | None = None
    valid: Path | None = None
    test: Path | None = None
    format: str | None = None
    options: Mapping[str, bool | int | float | str] = field(default_factory=dict, repr=False)
    classes: tuple[int | str, ...] | None = None
    synthetic: Count | None = None

    def __post_init__(self) -> None:
        if lacks_label(self.spec):
            raise InvalidValueError("label is required: a string naming the column to predict.")
        split_keys = [name for name in ("valid_fraction", "valid_column", "valid_time") if getattr(self.spec, name)]
        if self.valid is not None and split_keys:
            raise InvalidValueError(f"valid and data.{split_keys[0]} cannot be combined. Remove one of them.")
        if self.classes is not None and len({*self.classes}) < max(2, len(self.classes)):
            raise InvalidValueError(
                f"classes must be a list of at least 2 different labels; got {format_value(self.classes)}."
            )


@dataclass(frozen=True)
class TrainingConfig:
    """The [training] section: hyperparameters, metrics, stopping rules and workers.

    Args:
        settings: Training hyperparameters. In TOML, the fields of `Training` are written directly under [training],
            with gradient clipping as `clip_norm` and `clip_value`.
        metrics: Metrics to compute. The default depends on the loss.
        early_stopping: Stops training when a metric no longer improves.
        best_model: Restores the weights of the best epoch after training.
        stop_at: Stops training when a metric reaches a target value.
        time_budget_s: Maximum training time in seconds.
        scale_lr: Whether to multiply the learning rate by the number of workers, or of virtual workers if set.
        backend: Where to train: "" for Spark, "threads" for this process, or "processes" for local processes. Only
            strategies whose workers communicate directly use separate processes.
        workers: Number of workers. 0 uses as many of the available task slots as shorten the fit.
    """

    settings: Annotated[Training, FlattenKeysMarker()] = field(default_factory=Training)
    metrics: tuple[Metric, ...] = ()
    early_stopping: EarlyStopping | None = None
    best_model: BestModel | None = None
    stop_at: StopAtValue | None = None
    time_budget_s: Annotated[float, POSITIVE["within"]] | None = None
    scale_lr: bool = False
    backend: Literal["", "threads", "processes"] = ""
    workers: Natural = 0

    def __post_init__(self) -> None:
        check_limit("training.workers", self.workers, MAX_WORKERS)

    @property
    def callbacks(self) -> list[Callback]:
        """The configured callbacks that stop training or restore the best weights."""
        callbacks: list[Callback] = [c for c in (self.early_stopping, self.best_model, self.stop_at) if c]
        return callbacks if self.time_budget_s is None else [*callbacks, TimeBudget(self.time_budget_s)]


@dataclass(frozen=True)
class CheckpointConfig:
    """The [checkpoint] section: when to save checkpoints and how to resume.

    Args:
        folder: Checkpoint directory. None disables checkpoints.
        every_steps: Interval between checkpoints in optimizer steps. 0 disables this trigger.
        every_epochs: Interval between checkpoints in epochs. 0 disables this trigger.
        keep_last: Number of most recent checkpoints to keep. If some are incremental, as many full ones are kept.
        keep_best: A metric, such as "val_loss", whose best checkpoint is also kept.
        mode: Whether "min" or "max" of `keep_best` is better. "auto" infers it from the metric's name.
        resume: "auto" resumes from the newest checkpoint in `folder`, "never" starts from scratch, and a path resumes
            from that directory.
    """

    folder: Path | None = None
    every_steps: Natural = 0
    every_epochs: Natural = 1
    keep_last: Count = 2
    keep_best: str | None = None
    mode: MonitorMode = "auto"
    resume: Literal["auto", "never"] | Path = "auto"

    def __post_init__(self) -> None:
        if self.keep_best is not None:
            get_metric_direction(self.keep_best, self.mode)


@dataclass(frozen=True)
class OutputConfig:
    """The [output] section: where to save the model and its metrics.

    Args:
        model: Directory for the trained model.
        overwrite: Whether to replace an existing model, and the files that `history` and `metrics` name.
        history: A .csv, .jsonl or .json file for the training history, updated after each epoch.
        metrics: File for the final metrics. Defaults to metrics.json in the model directory.
    """

    model: Path | None = None
    overwrite: bool = False
    history: Path | None = None
    metrics: Path | None = None


@dataclass(frozen=True)
class TrackingConfig:
    """The [tracking] section: logging to MLflow and TensorBoard.

    Args:
        mlflow: URI of an MLflow tracking server or database.
        experiment: Name of the MLflow experiment.
        register: Name of the MLflow registered model to which the trained model is added as a version.
        tensorboard: TensorBoard log directory. Each run gets a subdirectory.
    """

    mlflow: str | None = field(default=None, repr=False)  # may contain a password
    experiment: str = "sparkdl"
    register: str | None = None
    tensorboard: Path | None = None


@dataclass(frozen=True)
class NetworkLinkConfig:
    """Latency and bandwidth of a simulated network link.

    Args:
        alpha_us: Latency per message in microseconds.
        gbit_s: Bandwidth in gigabits per second.
        gamma: Time to sum received data, in seconds per byte.
    """

    alpha_us: float = field(default=50.0, metadata=POSITIVE)
    gbit_s: float = field(default=10.0, metadata=POSITIVE)
    gamma: float = field(default=1e-10, metadata=NON_NEGATIVE)

    @property
    def link_cost_model(self) -> LinkCost:
        """The network latency and bandwidth, converted to seconds per message and seconds per byte."""
        return LinkCost(self.alpha_us * 1e-6, 8e-9 / self.gbit_s, self.gamma)


@dataclass(frozen=True)
class MeasuredNetworkSpeeds:
    """Measured network latency and bandwidth for the cluster simulator, as stored in `simulate.link_file`.

    Args:
        between: The link between hosts.
        within: The link between workers on one host, if it differs.
    """

    between: NetworkLinkConfig
    within: NetworkLinkConfig | None = None


@dataclass(frozen=True)
class SimulateConfig:
    """The [simulate] section: the cluster that `sparkdl simulate` assumes.

    Args:
        compute_s: Duration of one worker's step in seconds. 0 measures it on this machine.
        rows: Rows per worker and step. 0 divides `training.batch_size` among the workers.
        compute: Random variation of the step time, including stragglers. Its fields are keys of [simulate].
        per_host: Number of workers that share a host and its network link.
        link: The link between hosts. Its fields are keys of [simulate].
        link_file: A file of measured links, which replaces `link`.
        steps: Number of steps to simulate. Increased automatically if few workers have random step times.
        seed: Random seed.
    """

    compute_s: float = field(default=0.0, metadata=NON_NEGATIVE)
    rows: Natural = 0
    compute: Annotated[ComputeTimeModel, FlattenKeysMarker(without=("seconds",))] = field(
        default_factory=ComputeTimeModel
    )
    per_host: Count = 1
    link: Annotated[NetworkLinkConfig, FlattenKeysMarker()] = field(default_factory=NetworkLinkConfig)
    link_file: Path | None = None
    steps: Count = 20
    seed: Natural = 0

    def __post_init__(self) -> None:
        check_limit("simulate.steps", self.steps, MAX_SIMULATED_STEPS)


@dataclass(frozen=True)
class TuneConfig:
    """The [tune] section: the hyperparameter search that `sparkdl tune` runs.

    Args:
        space: The configuration keys to search, with their candidate values.
        sampler: The search algorithm.
        monitor: The metric that ranks trials. Defaults to the validation loss.
        mode: Whether "min" or "max" of `monitor` is better. "auto" infers it from the metric's name.
        slots: Number of concurrent trials. 0 runs as many as the cluster allows.
        workers: Number of workers per trial.
        timeout_s: Time in seconds after which a trial counts as failed.
        ensemble: Number of best trials whose predictions the final model averages.
        folder: Directory for the log of trials, from which an interrupted search resumes.
        max_parameters: Most parameters of the final model. Larger trials are not trained.
        max_operations: Most operations with which the final model predicts one row, as a limit on its latency.
    """

    space: Space = field(default_factory=Space)
    sampler: Sampler = field(default_factory=SuccessiveHalving)
    monitor: str | None = None
    mode: MonitorMode = "auto"
    slots: Natural = 0
    workers: Count = 1
    timeout_s: Annotated[float, POSITIVE["within"]] = 3600.0
    ensemble: Count = 1
    folder: Path | None = None
    max_parameters: float | None = field(default=None, kw_only=True, metadata=POSITIVE)
    max_operations: float | None = field(default=None, kw_only=True, metadata=POSITIVE)

    def __post_init__(self) -> None:
        check_limit("tune.slots", self.slots, MAX_WORKERS, lowest=0)
        check_limit("tune.workers", self.workers, MAX_WORKERS, lowest=0)
        check_limit("tune.ensemble", min(self.ensemble, MAX_TRIALS), MAX_TRIALS, lowest=1)
        if self.monitor is not None:
            get_metric_direction(self.monitor, self.mode)
        check_fields(self)


@dataclass(frozen=True)
class Config:
    """A complete, validated configuration, with one field per TOML section.

    Create it with `load` or `from_dict`. The model defaults to `tabular`. Training data comes from `data.train`, or
    from `lake` for retraining.

    Attributes:
        given: The sections and dotted keys that the user set explicitly.
    """

    data: DataConfig
    model: ModelConfig = field(default_factory=lambda: ModelConfig(DEFAULT))
    loss: Loss = field(default_factory=SoftmaxCrossEntropy)
    optimizer: Optimizer = field(default_factory=Adam)
    schedule: Schedule = field(default_factory=ConstantRate)
    training: TrainingConfig = field(default_factory=TrainingConfig)
    strategy: Strategy = field(default_factory=Auto)
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)
    output: OutputConfig = field(default_factory=OutputConfig)
    tracking: TrackingConfig = field(default_factory=TrackingConfig)
    simulate: SimulateConfig = field(default_factory=SimulateConfig)
    tune: TuneConfig = field(default_factory=TuneConfig)
    lake: LakeConfig | None = None
    window: TrainingWindowConfig = field(default_factory=TrainingWindowConfig)
    checks: DataQualityChecksConfig = field(default_factory=DataQualityChecksConfig)
    evaluation: PromotionRulesConfig = field(default_factory=PromotionRulesConfig)
    registry: RegistryConfig | None = None
    monitor: MonitorConfig | None = field(default=None, kw_only=True)
    timeseries: TimeSeries | None = field(default=None, kw_only=True)
    interactions: Interactions | None = field(default=None, kw_only=True)
    given: ClassVar[frozenset[str]] = frozenset()  # set per instance by load() and from_dict()

    def __post_init__(self) -> None:
        if self.data.train is None and self.data.synthetic is None and self.lake is None:
            raise InvalidValueError("data.train is required: a path. Alternatively, set data.synthetic or add [lake].")
        if self.lake is not None and lacks_label(self.data.spec):
            raise InvalidValueError("[lake] needs data.label, by which retraining compares versions. Remove [lake].")
        if self.lake is not None and self.lake.label_delay and self.data.spec.label is None:
            raise InvalidValueError(
                f"lake.label_delay must be 0 without data.label, as for a forecaster or a recommender; got "
                f"{self.lake.label_delay:g}. Remove it."
            )
        if self.lake is not None and self.lake.events and (self.timeseries or self.interactions):
            raise InvalidValueError("lake.events cannot be used with a forecaster or a recommender. Remove it.")
        check_compatibility(self.strategy, self.training.settings, optimizer=self.optimizer)

    def __eq__(self, other: object) -> bool:
        return self._list_sections() == other._list_sections() if isinstance(other, Config) else NotImplemented

    def __repr__(self) -> str:
        return f"Config({', '.join(f'{name}={value!r}' for name, value in self._list_sections().items())})"

    def _list_sections(self) -> dict[str, Any]:
        """Return the sections as a fit receives them. An unset optimizer, for example, differs from Adam."""
        sections = {section.name: getattr(self, section.name) for section in fields(self)}
        sections |= {name: self.get_user_specified_section(name) for name in CHANGEABLE}
        return {name: value for name, value in sections.items() if value is not None}

    def resolve_spec(self) -> DataSpec:
        """Return the columns as `fit` takes them: those of a section such as [timeseries], or else those of [data].

        :meta private:
        """
        sources = filter(None, (getattr(self, section) for section in HISTORY_TASKS))
        specs = (describe_histories(source.with_skipped_partitions(self.checks.exclude)) for source in sources)
        spec = next(specs, self.data.spec)
        name = self.model.name
        return choose_model_task(spec, name or "", self.model.args) if names_pretrained_model(name) else spec

    def resolve_task(self) -> Task:
        """Return the task that the configuration trains.

        :meta private:
        """
        return choose_task(self.resolve_spec(), self.get_user_specified_section("loss"))

    def get_user_specified_section(self, section: str) -> Any:
        """Return what the user configured for a section, as opposed to its defaults.

        Args:
            section: Section name, such as "optimizer".

        Returns:
            The section's object, or None if the user left the section unset, so that the model's recommended settings
            may apply. For an optimizer or schedule without a `name`, the result is a dict of only the keys that the
            user set.
        """
        value, default = getattr(self, section), getattr(Config(self.data, lake=self.lake), section)
        keys = [key.partition(".")[2] for key in self.given if key.startswith(f"{section}.")]
        if section in CHANGEABLE and keys and "name" not in keys:
            table = SCHEMA.dump(value, CHANGEABLE[section])
            return {key: table[key] for key in keys}
        return value if section in self.given or value != default else None
