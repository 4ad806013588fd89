"""The contract of tasks whose examples come from histories: the rows of one series or one user, in time order."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

import numpy as np
from typing_extensions import Self

from sparkdl._typing import Array, Shape
from sparkdl.data import DataInfo, DataSpec
from sparkdl.nn import Layer, Loss, Model
from sparkdl.optim import Optimizer, Schedule
from sparkdl.tasks._base import Task
from sparkdl.tasks._decoders import Decoder, ValueDecoder
from sparkdl.tasks._groups import Frame
from sparkdl.train import Callback, Training

ARRAYS = "task/"
BASELINE_PREFIX = "baseline_"  # of a metric that measures the task's baseline instead of the network


class HistorySpec(ABC):
    """Base class for the frozen dataclasses that name the columns of a table of histories."""

    @property
    @abstractmethod
    def group(self) -> str:
        """The column that identifies a history."""

    @property
    @abstractmethod
    def order(self) -> str | None:
        """The column that orders the rows of a history, if any."""

    @property
    @abstractmethod
    def columns(self) -> tuple[str, ...]:
        """All columns that are read."""

    @property
    def identifiers(self) -> tuple[str, ...]:
        """The columns of ids, which are read from text files as strings, so that "07" differs from "7"."""
        return (self.group,)

    @property
    def goal(self) -> object:
        """The prediction target. The promotion gate compares only models for which this is equal."""
        return self.group


class Network(NamedTuple):
    """A trained network: the model with its loss, and the flat parameter vector."""

    model: Model
    params: Array


class Defaults(NamedTuple):
    """The hyperparameters of a task's network, each of which yields to a choice of the user."""

    optimizer: Optimizer
    schedule: Schedule
    training: Training
    callbacks: Sequence[Callback] = ()


SpecT = TypeVar("SpecT", bound=HistorySpec)


class HistoryTask(Task, Generic[SpecT]):
    """Base class for tasks that make their examples from histories. Instances are immutable.

    A `data` argument is a Spark DataFrame or an Arrow table with the columns of `source`, and a returned frame is of
    the same kind.

    Args:
        source: The user's description of the table. The instance in the registry has none.
        state: What `fit_state` has learned, as JSON values. It is saved with models and checkpoints.
        arrays: Learned numeric arrays of any size. They are saved with models; a resumed fit computes them again.

    Attributes:
        network: The name of the task's network in `fit` and in `model.name`.
        section: The configuration section that holds the fields of `spec_type`.
        spec_type: The class of `source`.
        flags: The field of `spec_type` that each option of `sparkdl train` sets.
        method: The method of `TrainedModel` that applies the model.
        baseline_name: What the metrics with `BASELINE_PREFIX` measure.
    """

    network: ClassVar[str]
    section: ClassVar[str]
    spec_type: ClassVar[type[Any]]
    flags: ClassVar[Mapping[str, str]]
    method: ClassVar[str]
    baseline_name: ClassVar[str]

    def __init__(
        self,
        source: SpecT | None = None,
        state: Mapping[str, Any] | None = None,
        arrays: Mapping[str, Array] | None = None,
    ) -> None:
        self._source = source
        self.state = dict(state or {})
        self.arrays = dict(arrays or {})

    def __deepcopy__(self, memo: object) -> Self:
        return self

    @property
    def source(self) -> SpecT:
        """The user's description of the table."""
        assert self._source is not None
        return self._source

    def describe_table(self) -> DataSpec:
        """Describe the table before it is turned into examples, for the readers of files."""
        return DataSpec(self.source.columns, text=self.source.identifiers, task=self)

    def with_arrays(self, tensors: Mapping[str, Array]) -> Self:
        """Return the task with the arrays among the tensors of a saved model."""
        own = {name.removeprefix(ARRAYS): array for name, array in tensors.items() if name.startswith(ARRAYS)}
        return type(self)(self.source, self.state, own)

    def to_tensors(self) -> dict[str, Array]:
        """Return the arrays under the names that they have in a saved model."""
        return {ARRAYS + name: array for name, array in self.arrays.items()}

    def to_json(self) -> dict[str, Any]:
        """Return the description of the table and the learned state, without the arrays."""
        return {"source": asdict(self.source), "state": self.state}  # type: ignore[call-overload]

    @classmethod
    def from_json(cls, saved: Mapping[str, Any]) -> Self:
        """Rebuild a task from the result of `to_json`."""
        fields = {name: tuple(value) if isinstance(value, list) else value for name, value in saved["source"].items()}
        return cls(cls.spec_type(**fields), saved["state"])

    @abstractmethod
    def fit_state(self, data: Frame, previous: Self | None) -> Self:
        """Return the task with what it learns from the table. `previous` is the task of a model to fine-tune.

        The result must not depend on the order or the partitioning of the rows.
        """

    @abstractmethod
    def describe_examples(self) -> DataSpec:
        """Name the feature, label and validation columns of the examples."""

    @abstractmethod
    def make_training_examples(self, data: Frame) -> Frame:
        """Make the examples of a fit, with a boolean column that marks those for validation."""

    @abstractmethod
    def make_examples(self, data: Frame, spec: DataSpec) -> Frame:
        """Make the examples for evaluation, whose targets are the last rows of each history."""

    @abstractmethod
    def choose_defaults(self, info: DataInfo, is_warm_start: bool) -> Defaults:
        """Choose the hyperparameters for the examples that `info` describes."""

    @abstractmethod
    def predict(self, net: Network, data: Frame, **options: Any) -> Frame:
        """Compute the output of `sparkdl predict`. Raise ConfigError for an option that does not apply."""

    @abstractmethod
    def score_holdout(self, net: Network, history: Frame, holdout: Frame) -> Frame:
        """Measure the primary metric on the later rows `holdout`, given `history`, for the promotion gate.

        Return a row per history, with `source.group` and the doubles "total" and "weight". The metric is the ratio of
        their sums.
        """

    def describe_sizes(self) -> str:
        """Name the settings that size the network and the examples, with their values."""
        return repr(self.source)

    def count_parameters(self) -> int:
        """Return a lower bound on the network's parameters, given the fitted state."""
        return 0

    def count_example_bytes(self, data: Frame) -> int:
        """Return the size of a local table's training examples, or an upper bound that fits in memory."""
        return 0

    def list_grown_tables(self, previous: Self) -> set[tuple[int, int]]:
        """Return the old and new row count of each embedding table that has grown since `previous`."""
        return set()

    def evaluate(self, net: Network, data: Frame) -> dict[str, Any] | None:
        """Compute the result of `TrainedModel.evaluate`, or return None to apply the metrics to `make_examples`."""
        return None

    def describe(self, net: Network, data: Frame) -> dict[str, Any]:
        """Return the task's own entries of the report.

        Each of "plots" has a "title", an "x_title" and "lines", in the format of the dashboard's line charts.
        """
        return {}

    def accepts_loss(self, loss: Loss) -> bool:
        return type(loss) is type(self.default_loss)

    def adapt_loss(self, loss: Loss, net: Layer, data: DataInfo) -> tuple[Loss, DataInfo]:
        return loss, data

    def create_decoder(self, loss: Loss, data: DataInfo, shape: Shape) -> Decoder:
        return ValueDecoder(shape)

    def predict_baseline(self, loss: Loss, data: DataInfo, y: Array, w: Array) -> Array:
        return np.empty(0)  # the baseline is not a constant, so metrics measure it


def split_baseline(results: Mapping[str, Any]) -> tuple[dict[str, float], dict[str, float]]:
    """Separate the numbers among `results` into the network's metrics and the baseline's, under the same names."""
    numbers = {name: float(value) for name, value in results.items() if isinstance(value, int | float)}
    own = {name: value for name, value in numbers.items() if not name.startswith(BASELINE_PREFIX)}
    return own, {name.removeprefix(BASELINE_PREFIX): value for name, value in numbers.items() if name not in own}
