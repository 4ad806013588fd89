"""The sections of a configuration. What optimizers, losses and the like take is said by their own classes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal

from sparkdl.comm.cost import LinkCost
from sparkdl.config.choices import DEFAULT, SCHEMA, ModelConfig
from sparkdl.config.places import show
from sparkdl.config.retraining import ChecksConfig, EvaluationConfig, LakeConfig, RegistryConfig, WindowConfig
from sparkdl.config.schema import PATH, Inline
from sparkdl.data import DataSpec
from sparkdl.errors import InvalidValueError
from sparkdl.fields import COUNT, NON_NEGATIVE, POSITIVE, Interval
from sparkdl.nn import Loss
from sparkdl.nn.losses.basic import SoftmaxCrossEntropy
from sparkdl.optim import Adam, ConstantRate, Optimizer, Schedule
from sparkdl.samplers import Sampler, Space, SuccessiveHalving
from sparkdl.simulate import Compute
from sparkdl.strategies import Auto, Strategy, check_virtual_workers
from sparkdl.train.callbacks.base import BestModel, Callback, EarlyStopping, StopAtValue, TimeBudget
from sparkdl.train.callbacks.monitor import MonitorMode, direction
from sparkdl.train.config import Training
from sparkdl.train.metrics import Metric

__all__ = [
    "CheckpointConfig",
    "Config",
    "DataConfig",
    "LinkConfig",
    "LinksConfig",
    "OutputConfig",
    "SimulateConfig",
    "TrackingConfig",
    "TrainingConfig",
    "TuneConfig",
]

Count = Annotated[int, COUNT["within"]]
Natural = Annotated[int, Interval(0, float("inf"), "[)", integer=True)]
Path = Annotated[str, PATH]
CHANGEABLE = {"optimizer": Optimizer, "schedule": Schedule}


@dataclass(frozen=True)
class DataConfig:
    """[data]: which rows, and the keys of `DataSpec` that say what their columns mean.

    `train`, `valid` and `test` are what `spark.read.format(format).options(**options)` loads; without `format` the
    file's extension says it. Validation rows come from `valid`, or from `train` by `valid_fraction` or `valid_column`.
    `classes` lists the labels in the order of their indices where the data may lack some. `synthetic` puts so many
    random rows with the same columns in the place of all others, for trials of speed.
    """

    spec: Annotated[DataSpec, Inline(without=("target", "dtype", "entries", "unlabelled"))]
    train: Path | None = None
    valid: Path | None = None
    test: Path | None = None
    format: str | None = None
    options: Mapping[str, bool | int | float | str] = field(default_factory=dict)
    classes: tuple[int | str, ...] | None = None
    synthetic: Count | None = None

    def __post_init__(self) -> None:
        if self.spec.label is None:
            raise InvalidValueError("label is required: a string, the column that training learns to predict.")
        by_rule = [name for name in ("valid_fraction", "valid_column") if getattr(self.spec, name)]
        if self.valid is not None and by_rule:
            raise InvalidValueError(f"valid and data.{by_rule[0]} exclude each other. Keep one.")
        if self.classes is not None and len({*self.classes}) < max(2, len(self.classes)):
            raise InvalidValueError(f"classes must be a list of at least 2 different labels; got {show(self.classes)}.")


@dataclass(frozen=True)
class TrainingConfig:
    """[training]: the keys of `Training` and of its `Clip` (`clip_norm`, `clip_value`), and what drives a run.

    `metrics` are those of the loss where none are named. `scale_lr` multiplies the learning rate by the number of
    workers, or of virtual ones. `master` "threads" trains in this process, without Spark, and "processes" on processes
    of this machine, which only modes whose workers train among themselves use; `workers` 0 takes as many as there are
    slots.
    """

    settings: Annotated[Training, Inline()] = field(default_factory=Training)
    metrics: tuple[Metric, ...] = ()
    early_stopping: EarlyStopping | None = None
    best_model: BestModel | None = None
    stop_at: StopAtValue | None = None
    time_budget_s: Annotated[float, POSITIVE["within"]] | None = None
    scale_lr: bool = False
    master: Literal["", "threads", "processes"] = ""
    workers: Natural = 0

    @property
    def callbacks(self) -> list[Callback]:
        """Those that may end a fit, and choose its weights."""
        found: list[Callback] = [c for c in (self.early_stopping, self.best_model, self.stop_at) if c]
        return found if self.time_budget_s is None else [*found, TimeBudget(self.time_budget_s)]


@dataclass(frozen=True)
class CheckpointConfig:
    """[checkpoint]: none are written without a `folder`. `every_steps` and `every_epochs` are off at 0.

    The last `keep_last` stay, and the best by the figure `keep_best` (`val_loss`; `mode` says whether "min" or "max" is
    better). `resume` goes on from the newest one in `folder` ("auto"), never, or from that of another folder.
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
            direction(self.keep_best, self.mode)


@dataclass(frozen=True)
class OutputConfig:
    """[output]: the model's folder, and files of figures; `metrics` is `metrics.json` beside the model by default."""

    model: Path | None = None
    overwrite: bool = False
    history: Path | None = None
    metrics: Path | None = None


@dataclass(frozen=True)
class TrackingConfig:
    """[tracking]: where figures and models go besides [output].

    `mlflow` is the address of a tracking server or a database. Each run is one of `experiment` there, and its model
    becomes a version of the registered model `register`. `tensorboard` is a folder, in which each run gets its own.
    """

    mlflow: str | None = None
    experiment: str = "sparkdl"
    register: str | None = None
    tensorboard: Path | None = None


@dataclass(frozen=True)
class LinkConfig:
    """A link: a message takes `alpha_us` microseconds and its bytes at `gbit_s` 10^9 bits a second.

    `gamma` is the seconds that adding up a byte takes.
    """

    alpha_us: float = field(default=50.0, metadata=POSITIVE)
    gbit_s: float = field(default=10.0, metadata=POSITIVE)
    gamma: float = field(default=1e-10, metadata=NON_NEGATIVE)

    @property
    def link(self) -> LinkCost:
        """As the cost model has it."""
        return LinkCost(self.alpha_us * 1e-6, 8e-9 / self.gbit_s, self.gamma)


@dataclass(frozen=True)
class LinksConfig:
    """A file of links: between hosts, and within one where that differs."""

    between: LinkConfig
    within: LinkConfig | None = None


@dataclass(frozen=True)
class SimulateConfig:
    """[simulate]: the cluster that `python -m sparkdl simulate` supposes.

    A worker's local step is one of `rows` rows, or of its share of `training.batch_size` (0), and takes `compute_s`, or
    what it takes on this machine (0); the other keys of `simulate.Compute` spread that. `per_host` workers share a host
    and its link, whose parameters stand here or in `link_file`. `steps` are played with the random numbers of `seed`,
    more of them where few workers draw random times.
    """

    compute_s: float = field(default=0.0, metadata=NON_NEGATIVE)
    rows: Natural = 0
    compute: Annotated[Compute, Inline(without=("seconds",))] = field(default_factory=Compute)
    per_host: Count = 1
    link: Annotated[LinkConfig, Inline()] = field(default_factory=LinkConfig)
    link_file: Path | None = None
    steps: Count = 20
    seed: Natural = 0


@dataclass(frozen=True)
class TuneConfig:
    """[tune]: the search that `jobs/tune.py` makes over the settings in `space`.

    Trials are compared by `monitor`, a figure of the validation rows, of which `mode` says whether "min" or "max" is
    better. `slots` of them run at a time (0: as many as fit), each on `workers` workers, and one that takes longer than
    `timeout_s` has failed. The model is the best one, or averages the predictions of the `ensemble` best ones. A search
    that was stopped goes on from its `folder`.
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

    def __post_init__(self) -> None:
        if self.monitor is not None:
            direction(self.monitor, self.mode)


@dataclass(frozen=True)
class Config:
    """A whole configuration, its text already turned into objects. given: the keys that the text holds.

    Without a [model] the network is `tabular`, which is for tables. Rows to train on are those of `data.train`, or with
    nightly retraining those of [lake].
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
    window: WindowConfig = field(default_factory=WindowConfig)
    checks: ChecksConfig = field(default_factory=ChecksConfig)
    evaluation: EvaluationConfig = field(default_factory=EvaluationConfig)
    registry: RegistryConfig | None = None
    given: ClassVar[frozenset[str]] = frozenset()  # an instance that was read has its own

    def __post_init__(self) -> None:
        if self.data.train is None and self.data.synthetic is None and self.lake is None:
            raise InvalidValueError("data.train is required: a path. Or give a number of synthetic rows, or a [lake].")
        check_virtual_workers(self.strategy, self.training.settings)

    def chosen(self, section: str) -> Any:
        """The object of a section, or None where nobody has said anything about it.

        For an optimizer or a schedule whose name is not given, a table of the keys that are: they change the one that
        comes with the network.
        """
        value, default = getattr(self, section), getattr(Config(self.data, lake=self.lake), section)
        keys = [key.partition(".")[2] for key in self.given if key.startswith(f"{section}.")]
        if section in CHANGEABLE and keys and "name" not in keys:
            table = SCHEMA.dump(value, CHANGEABLE[section])
            return {key: table[key] for key in keys}
        return value if section in self.given or value != default else None
