"""The contract of tasks whose examples come from histories: the rows of one series or one user, in time order."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, replace
from typing import Any, ClassVar, Self

import numpy as np

from sparkdl._base.limits import check_memory
from sparkdl._base.typing import Array, Shape
from sparkdl.data import DataFiles, DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import Layer, Loss
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.copies import CopyTarget
from sparkdl.read.io.files import FileDataset, open_file_dataset
from sparkdl.read.io.normalize import trim_and_mask_missing
from sparkdl.read.io.values import BOOLEAN, MISSING_MARKERS, PLAIN, parse_values
from sparkdl.tasks.decoders import Decoder, ValueDecoder
from sparkdl.tasks.groups import Frame, concat_marked, is_spark, open_groups
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.lifecycle import InputDescription, Network, PredictionKeys, ScoringModel, TaskLifecycle
from sparkdl.tasks.network_task import NetworkTask, split_baseline
from sparkdl.train import Metric

ARRAYS = "task/"
# Copies of the parameters. The driver has two, and local workers add the optimizer's two moments.
DRIVER_COPIES = 2
LOCAL_COPIES = 4


class GainSpread(Metric):
    """The standard deviation of an example's gain in the primary metric over the best of several `baselines`."""

    name = "gain_spread"
    target = "values"
    baselines: ClassVar[int] = 1

    @abstractmethod
    def compute_gains(self, z: Array, y: Array) -> Array:
        """Return the gains (baselines, N) of the examples for which the metric is defined."""

    def accumulator_size(self, out_shape: Shape) -> int:
        return 3 * self.baselines

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        gains = self.compute_gains(z, y).astype(np.float64)
        acc += np.concatenate([(gains**power).sum(axis=1) for power in range(3)])

    def result(self, acc: Array) -> float:
        _, means, squares = acc.reshape(3, -1) / max(acc[0], 1)
        return math.sqrt(max(0, (squares - means**2)[means.argmin()]))


class HistoryTask[SpecT: HistorySpec](NetworkTask):
    """Base class for tasks that make their examples from histories. Instances are immutable.

    A `data` argument is a Spark DataFrame or an Arrow table with the columns of `source`, and a returned frame is of
    the same kind.

    Args:
        source: The user's description of the table. The instance in the registry has none.
        state: What `fit_state` has learned, as JSON values, with the number of histories under `evaluation_unit`. It
            is saved with models and checkpoints.
        arrays: Learned numeric arrays of any size. They are saved with models; a resumed fit computes them again.

    Attributes:
        section: The configuration section that holds the fields of `spec_type`.
        spec_type: The class of `source`.
        implied_fields: Values of the required fields of `spec_type` that a configuration may omit.
        flags: The field of `spec_type` that each option of `sparkdl train` sets.
        method: The method that applies the model, of both the task and `TrainedModel`.
    """

    needs_label_column = False

    section: ClassVar[str]
    spec_type: ClassVar[type[Any]]
    implied_fields: ClassVar[Mapping[str, Any]] = {}
    flags: ClassVar[Mapping[str, str]]
    method: ClassVar[str]

    recipe_name = "histories"
    reads_histories = True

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

    @property
    def result_keys(self) -> tuple[str, ...]:
        """The columns that identify a row of the predictions."""
        return (self.source.group,)

    def get_column_section(self, spec: DataSpec) -> tuple[str, Any]:
        return self.section, self.source

    def describe_table(self) -> DataSpec:
        """Describe the table before it is turned into examples, for the readers of files."""
        return DataSpec(self.source.columns, text=self.source.text_columns, task=self)

    def with_arrays(self, tensors: Mapping[str, Array]) -> Self:
        own = {name.removeprefix(ARRAYS): array for name, array in tensors.items() if name.startswith(ARRAYS)}
        return type(self)(self.source, self.state, own)

    def to_tensors(self) -> dict[str, Array]:
        return {ARRAYS + name: array for name, array in self.arrays.items()}

    def to_json(self) -> dict[str, Any]:
        return {"source": asdict(self.source), "state": self.state}  # type: ignore[call-overload]

    @classmethod
    def from_json(cls, saved: Any) -> Self:
        fields = {name: tuple(value) if isinstance(value, list) else value for name, value in saved["source"].items()}
        return cls(cls.spec_type(**fields), saved["state"])

    def limit_state(self, saved: Mapping[str, Any]) -> Self:
        state = {name: value for name, value in self.state.items() if name in saved["state"]}
        return type(self)(self.source, state, self.arrays)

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

    def predict(self, net: Network, data: Frame, **options: Any) -> Frame:
        """Compute forecasts or recommendations from histories. `score_options` lists the valid options."""
        return getattr(self, self.method)(net, data, **options)

    @abstractmethod
    def score_holdout(self, net: Network, history: Frame, holdout: Frame) -> Frame:
        """Measure the primary metric on the later rows `holdout`, given `history`, for the promotion gate.

        Return a row per history, with `source.group` and the doubles "total" and "weight". The metric is the ratio of
        their sums.
        """

    @abstractmethod
    def create_gain_spread(self, loss: Loss) -> GainSpread:
        """Create the metric from which the noise of the comparison with the baseline follows."""

    def count_independent_examples(self, examples: int) -> float:
        """Return how many independent observations this many validation examples are worth."""
        return self.count_units(examples)

    def measure_chance_gain(self, loss: Loss, examples: int, measure: Callable[[Metric], Any]) -> float:
        count = self.count_independent_examples(examples)
        critical = 2 + 4 / count  # about Student's t for a one-sided test at 2.5 %
        return float(critical * measure(self.create_gain_spread(loss)) / math.sqrt(count))

    def count_parameters(self) -> int:
        """Return a lower bound on the network's parameters, given the fitted state."""
        return 0

    def count_example_bytes(self, data: Frame) -> int:
        """Return the size of a local table's training examples, or an upper bound that fits in memory."""
        return 0

    def describe(self, net: Network, data: Frame) -> dict[str, Any]:
        """Return further entries of the report.

        Each of "plots" has a "title", an "x_title" and "lines", in the format of the dashboard's line charts.
        """
        return {}

    def options(self, in_shape: Shape, classes: int) -> Layer:
        """Raise ConfigError in place of a builder of the model zoo, since the options are fields of `source`."""
        raise self.build_missing_spec_error()

    def build_missing_spec_error(self) -> ConfigError:
        """Build the error for this task, or its network, without the description of the table."""
        return ConfigError(
            f"The network {self.network!r} needs a description of the table. Pass "
            f"sparkdl.{self.spec_type.__name__}(...) as the spec, or add the section [{self.section}]."
        )

    def check_fit(
        self, options: Mapping[str, Any], loss: object, metrics: Sequence[Metric], has_validation_set: bool
    ) -> tuple[Metric, ...]:
        if self._source is None:
            raise self.build_missing_spec_error()
        if has_validation_set or metrics:
            raise ConfigError(
                f"With {self.spec_type.__name__}, a fit validates on the latest rows with its own metrics. Omit valid "
                "and metrics."
            )
        return ()

    def adapt_metric(self, metric: Metric) -> Metric:
        if metric != self.primary_metric:
            raise ConfigError(f"The task {self.name!r} has its own metrics; got {metric.name!r}. Omit metrics.")
        return metric

    def build_model(self, data: DataInfo, options: Mapping[str, Any], loss: Loss | None) -> tuple[Layer, Loss]:
        net = self.build_network(data)
        assert net is not None
        return net, loss or self.default_loss

    def accepts_loss(self, loss: Loss) -> bool:
        return type(loss) is type(self.default_loss)

    def adapt_loss(self, loss: Loss, net: Layer, data: DataInfo) -> tuple[Loss, DataInfo]:
        return loss, data

    def create_decoder(self, loss: Loss, data: DataInfo, shape: Shape) -> Decoder:
        return ValueDecoder(shape)

    def open_frame(self, data: Any, *, is_complete: bool = True) -> Frame:
        """Return the task's columns as a frame. Unless `is_complete`, some may be absent."""
        return open_groups(data, self.describe_table(), time=self.source.order, is_complete=is_complete)

    def hold_rows(self, rows: Frame) -> AbstractContextManager[Frame]:
        if not is_spark(rows):
            return nullcontext(rows)
        from sparkdl.data.spark.snapshots import hold_columns

        return hold_columns(rows)

    def describe_training_examples(self, rows: Frame, spec: DataSpec, previous: TaskLifecycle | None) -> DataSpec:
        if previous is not None and not isinstance(previous, type(self)):
            raise ConfigError(f"weights must be a saved {self.network}; got a model of the task {previous.name!r}.")
        task = self.fit_state(rows, previous)
        task._check_sizes(rows, spec.dtype)
        return replace(task.describe_examples(), task=task, dtype=spec.dtype).with_target(task.default_loss.target)

    def _check_sizes(self, rows: Frame, dtype: str) -> None:
        """Raise ConfigError if the network or a local table's examples, which do not exist yet, exceed the memory."""
        copies = DRIVER_COPIES if is_spark(rows) else LOCAL_COPIES
        purpose = f"A {self.network} with {self.describe_sizes()}"
        remedy = "Lower the largest of these settings."
        check_memory(copies * np.dtype(dtype).itemsize * self.count_parameters(), purpose, remedy)
        if not is_spark(rows):
            remedy = f"{remedy} With a Spark DataFrame, the examples are not held in memory."
            check_memory(self.count_example_bytes(rows), purpose, remedy)

    def make_fit_examples(self, rows: Frame, spec: DataSpec) -> Frame:
        return self.make_training_examples(rows)

    def describe_split(self, data: DataInfo) -> str:
        groups = f"{self.state[self.evaluation_unit]:,} {self.evaluation_unit}"
        return f"{data.train_rows:,} training and {data.valid_rows:,} validation examples from {groups}"

    def count_units(self, examples: int) -> int:
        return int(min(self.state[self.evaluation_unit], examples))

    def describe_input(self, data: DataInfo) -> InputDescription:
        return InputDescription(self.describe_table(), None)  # `data` describes the examples

    def open_local_files(self, data: DataInfo, files: DataFiles, copies: CopyTarget | None) -> FileDataset:
        return open_file_dataset(files, spec=self.describe_table())

    def require_plain_estimator(self) -> None:
        raise ConfigError(f"The network {self.network!r} reads histories. Train it with sparkdl.ml.{self.estimator}.")

    def require_single_rows(self) -> None:
        raise ConfigError(
            f"A {self.network} reads whole histories and cannot be applied to single rows. Call its method "
            f"{self.method}, or run `sparkdl predict MODEL IN OUT`."
        )

    def score_frame(self, model: ScoringModel, data: Any, **options: Any) -> Frame:
        self.check_score_options(options)
        return self.predict(Network(model.model, model.params), self.open_frame(data), **options)

    def answer_request(
        self, model: ScoringModel, rows: Any, params: Mapping[str, Any], predict_rows: Callable[..., Any]
    ) -> Any:
        """Parse the numbers and booleans that a CSV request gives as text. Ids and categories stay as they are."""
        table = self.open_frame(rows)
        kept = self.describe_table().text
        for i, name in enumerate(table.column_names):
            if name in kept or not is_text(table[name].type):
                continue
            texts = trim_and_mask_missing(table[name].combine_chunks(), MISSING_MARKERS)
            for value_format in (PLAIN, BOOLEAN):
                if (values := parse_values(texts, value_format)) is not None:
                    table = table.set_column(i, name, values)
                    break
        options = {name: value for name, value in params.items() if name in self.request_params}
        return self.score_frame(model, table, **options).to_pandas()

    def list_response_types(self, prediction: Any, untyped: Any) -> dict[str, Any]:
        return dict.fromkeys((*self.result_keys, self.result_column), untyped)

    def describe_frame(self, net: Network, data: Any, evaluate: Callable[[Any], Mapping[str, Any]]) -> dict[str, Any]:
        rows = self.open_frame(data)
        results = evaluate(rows)
        metrics, baseline = split_baseline(results)
        comparison = [[name, value, baseline.get(name)] for name, value in metrics.items()]
        description = self.describe(net, rows)
        return {"results": dict(results), "comparison": comparison, "baseline": self.baseline_name, **description}

    def select_test_rows(self, train: Any, test: Any) -> tuple[Any, Any]:
        """Append the test rows to the training rows, because a prediction needs the whole history."""
        if test is None:
            return None, train
        both = concat_marked(self.open_frame(train), self.open_frame(test), self.source.columns, "__test")
        return both, both

    def select_checked_columns(self, spec: DataSpec) -> tuple[DataSpec, tuple[str, ...]]:
        """Leave out the keys and the times, which are new in every partition."""
        features = tuple(name for name in spec.features if name not in (*self.source.keys, self.source.order))
        spec = replace(spec, features=features, text=tuple(name for name in spec.text if name in features))
        return spec, tuple(name for name in self.source.identifiers if name in features)

    def with_skipped_partitions(self, values: Iterable[object]) -> Self:
        source = self.source.with_skipped_partitions(values)
        return self if source == self.source else type(self)(source, self.state, self.arrays)

    def select_scoring_partitions(self, values: Sequence[str], as_of: str) -> Sequence[str]:
        return values

    def name_output_partition(self, partition: str) -> str:
        return "as_of" if partition.lower() in map(str.lower, self.result_keys) else partition

    def describe_prediction_keys(self, row_keys: Sequence[str]) -> PredictionKeys:
        return PredictionKeys(self.source.keys, spans_partitions=True)

    def describe_goal(self) -> str:
        return f"{self.spec_type.__name__} with {self.source.goal}"
