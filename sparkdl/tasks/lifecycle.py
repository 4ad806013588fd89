"""What the commands, the registry, the promotion gate, MLflow, estimators and reports ask of a task."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple, Protocol, Self

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Shape
from sparkdl.columns.encoder import TableEncoder
from sparkdl.data import DataFiles, DataInfo, PaddedTensor
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import Layer, Loss, Model
from sparkdl.nn.transforms.features import remove_head
from sparkdl.nn.zoo.sequence import trim_padding
from sparkdl.read.io.copies import CopyTarget
from sparkdl.read.io.files import FileDataset, open_file_dataset
from sparkdl.read.io.options import ReaderOptions
from sparkdl.read.names import select_fields
from sparkdl.train import Metric

SCORE_FLAGS = {"k": "--top-k", "quantiles": "--quantiles", "mean": "--mean", "future": "--future"}


class TrainingRows(NamedTuple):
    """Wrapper that marks rows as training data, so that a report shows examples of them but computes no metrics."""

    rows: Any


class PredictionKeys(NamedTuple):
    """The columns that match a stored prediction to its lake rows, and whether those rows span all partitions."""

    columns: Sequence[str]
    spans_partitions: bool = False


class Network(NamedTuple):
    """A trained network: the model with its loss, and the flat parameter vector."""

    model: Model
    params: Array


class ScoringModel(Protocol):
    """The part of `TrainedModel` that a task needs to score a frame."""

    @property
    def model(self) -> Model: ...
    @property
    def params(self) -> Array: ...
    def transform(self, df: Any, *, top_k: int) -> Any: ...


class InputDescription(NamedTuple):
    """How to read a model's input files: with the columns of `spec`, or with the column types of `info`."""

    spec: DataSpec | None
    info: DataInfo | None


class Outcome(NamedTuple):
    """Where a lake holds what later happened to a prediction from a history.

    Attributes:
        keys: The columns that the predictions share with the result of `tabulate_outcomes`.
        column: That result's column with the actual value, or with the items that a list should have held.
        partitions: The number of later partitions to look in, unless `days` and the partitions' dates give it.
        inputs: The lake's columns that `tabulate_outcomes` reads.
        needs_history: Whether an outcome combines partitions, so that `tabulate_outcomes` needs the earlier ones too.
        days: The length of the period that a prediction covers, or 0 if it has none.
    """

    keys: tuple[str, ...]
    column: str
    partitions: int
    inputs: tuple[str, ...]
    needs_history: bool = False
    days: float = 0.0


class StoredClasses(NamedTuple):
    """Describes how to evaluate stored predictions that hold one class per pixel or word.

    `metric` is the metric to compute, `shape` is the shape of one prediction or () if it varies, and `values` are the
    stored values that stand for the classes.
    """

    metric: Metric
    shape: Shape
    values: Array


class TaskLifecycle:
    """The part of a `Task` that is not in the extension API. The defaults suit a task that predicts single rows.

    Attributes:
        evaluation_unit: What the metrics average over, in the plural.
        recipe_name: The recipe that trains the task, unless the user's network selects it.
        network: The name in `fit` and `model.name` of a network that only this task builds.
        feature_kinds: The column kinds that the task can read. Empty means all.
        searchable_keys: The dotted configuration keys of the task's own section that a search may vary.
        listed_loss: The name of the loss that an inferred configuration lists, so that users can add its options.
        has_tags: Whether the label may be a list of tags.
        reads_histories: Whether a prediction needs the earlier rows of its series or user, so that output rows do not
            correspond to input rows.
        score_options: The options of `score_frame`, with their defaults.
        request_params: The inference parameters of a served model, with their defaults.
        result_column: The column that every result of `score_frame` has.
        stores_metrics: Whether a saved model lists its metrics. Otherwise `choose_metrics` restores them.
        measures_baseline: Whether the task's own metrics measure its baseline, if any, instead of `predict_baseline`.
        baseline_name: What messages call the baseline.
        corrupts_rows: Whether training adds noise, so that the metrics of an epoch do not describe predictions.
        contrast_metric: If set, model versions are also compared by this metric on rows with shuffled columns.
        memory_advice: What to change if a network of fixed sizes does not fit in memory.
    """

    name: ClassVar[str]
    needs_label: ClassVar[bool]

    evaluation_unit: ClassVar[str] = "rows"
    recipe_name: ClassVar[str | None] = None
    network: ClassVar[str | None] = None
    feature_kinds: ClassVar[tuple[str, ...]] = ()
    searchable_keys: ClassVar[tuple[str, ...]] = ()
    listed_loss: ClassVar[str | None] = None
    has_tags: ClassVar[bool] = False
    reads_histories: ClassVar[bool] = False
    score_options: ClassVar[Mapping[str, Any]] = {"k": 0}
    request_params: ClassVar[Mapping[str, Any]] = {"probability": False, "named": False}
    result_column: ClassVar[str] = "prediction"
    stores_metrics: ClassVar[bool] = True
    measures_baseline: ClassVar[bool] = False
    baseline_name: ClassVar[str] = "baseline"
    corrupts_rows: ClassVar[bool] = False
    contrast_metric: ClassVar[Metric | None] = None
    memory_advice: ClassVar[str] = ""

    # Description

    @property
    def needs_label_column(self) -> bool:
        """Whether the user names a column that holds the targets."""
        return self.needs_label

    def describe_prediction(self, loss: Loss, data: DataInfo) -> str:
        """Say what a model does, as in "predicts 'price'"."""
        if data.spec.label is None:
            return f"solves the task {self.name!r}"
        return f"predicts {quote_names(data.spec.label_columns)}"

    def describe_split(self, data: DataInfo) -> str:
        """Format the sizes of the training and validation sets, as in "800 training and 200 validation rows"."""
        return f"{data.train_rows:,} training and {data.valid_rows:,} validation rows"

    def count_units(self, examples: int) -> int:
        """Return how many of `evaluation_unit` this many validation examples stand for."""
        return examples

    def measure_chance_gain(self, loss: Loss, examples: int, measure: Callable[[Metric], Any]) -> float:
        """Return the gain over a measured baseline that chance can explain. `measure` evaluates on the examples."""
        return 0.0

    def select_valid_metrics(self, recorded: Mapping[str, Any]) -> Mapping[str, Any]:
        """Keep those of an epoch's metrics that describe the predictions of its weights."""
        return {} if self.corrupts_rows else recorded

    def describe_sizes(self) -> str:
        """Name the task's own settings that size the network and the examples, if any."""
        return ""

    def get_threshold(self, loss: Loss, data: DataInfo) -> float | None:
        """Return the score from which a row is flagged, if the model has one."""
        return None if data.threshold is None else data.threshold.value

    def takes_threshold(self, model: Model, data: DataInfo) -> bool:
        """Return whether the model's decoder applies `data.threshold`."""
        return False

    def suggest_column_kinds(self, features: Sequence[str]) -> dict[str, dict[str, Any]]:
        """Return the entries of [data.columns] that an inferred configuration needs."""
        return {}

    def suggest_network(self, reads_words: bool) -> tuple[str, str] | None:
        """Return the task's default network and the reason, or None to choose the network from the features."""
        return None

    # Stored state

    def to_json(self) -> dict[str, Any] | None:
        """Return what the task has learned, for models and checkpoints, or None if it has no state."""
        return None

    def from_json(self, saved: Any) -> Self:
        """Restore the task from the result of `to_json`."""
        return self

    def get_column_section(self, spec: DataSpec) -> tuple[str, Any]:
        """Return the name and the object of the configuration section in which the user describes the columns."""
        return "data", spec

    def with_basic_state(self) -> Self:
        """Return the task without its optional learned state. Used if `RunOptions.learns_full_state` is false."""
        return self

    def limit_state(self, saved: Mapping[str, Any]) -> Self:
        """Return the task without any learned state that a checkpoint's task `saved` lacks, so the fit can resume."""
        return self

    def to_tensors(self) -> dict[str, Array]:
        """Return the learned arrays under the names that they have in a saved model."""
        return {}

    def with_arrays(self, tensors: Mapping[str, Array]) -> Self:
        """Restore the task's arrays from the tensors of a saved model."""
        return self

    # Training

    def require_plain_estimator(self) -> None:
        """Raise ConfigError if the task has its own Spark ML estimator."""

    def open_frame(self, data: Any) -> Any:
        """Convert a DataFrame or a path to the input of the task's other methods. By default, return it unchanged."""
        return data

    def hold_rows(self, rows: Any) -> AbstractContextManager[Any]:
        """Keep the rows of `open_frame` unchanged, if a fit reads them several times."""
        return nullcontext(rows)

    def describe_training_examples(self, rows: Any, spec: DataSpec, previous: TaskLifecycle | None) -> DataSpec:
        """Learn the task's state from the rows. `previous` is the task of a model to fine-tune."""
        return spec

    def list_grown_tables(self, previous: Self, *, columns: Collection[tuple[int, int]] = ()) -> set[tuple[int, int]]:
        """Return the old and new row count of each grown embedding table, given those of the feature columns."""
        return set(columns)

    def draw_examples(self, rng: np.random.Generator, model: Model, data: DataInfo) -> tuple[Array, Array]:
        """Draw `data.train_rows` inputs and targets to time a step. Inputs are 0 or 1, which are also valid indices."""
        rows = data.train_rows
        x = rng.integers(0, 2, (rows, *model.in_shape))
        if data.lengths is not None and isinstance(data.preprocess, TableEncoder):
            texts = [at for feature, at in data.preprocess.iter_slices() if feature.column.kind.token_bytes]
            for at in texts:  # zeros are padding
                x[:, at] = np.arange(at.stop - at.start) < data.lengths.mean_tokens / len(texts)
        for feature, at in data.preprocess.iter_slices() if isinstance(data.preprocess, TableEncoder) else ():
            if isinstance(kind := feature.column.kind, PaddedTensor):  # its cells hold the bytes of a list
                x = x.astype(object)
                x[:, at] = np.ones(kind.shape).tobytes()
        shape = model.loss.infer_prediction_shape(model.out_shape) if self.needs_label_column else data.target_shape
        if data.classes:
            return x, rng.integers(0, shape[-1], (rows, *shape[:-1]))
        return x, rng.random((rows, *shape))

    def adapt_sequence_network(self, net: Layer) -> Layer:
        """Return a sequence network of the model zoo with the outputs that the task needs."""
        return trim_padding(net)

    def count_activations(self, model: Model, data: DataInfo, rows: float) -> float:
        """Count the activations that layers keep internally for `rows` rows, in addition to the layers' outputs."""
        return 0.0

    # Scoring and evaluation

    def describe_input(self, data: DataInfo) -> InputDescription:
        """Describe the files that a model with this training data reads."""
        return InputDescription(None, data)

    def open_local_files(self, data: DataInfo, files: DataFiles, copies: CopyTarget | None) -> FileDataset | None:
        """Open files with a model's column types. Return None if only Spark can read them for that model."""
        if ReaderOptions.parse(data.csv).unsupported:
            return None
        opened = open_file_dataset(files, info=data, _copies=copies)
        # Spark reads the durations of pandas as integers, which a model that was trained there expects.
        durations = (f.name for f in select_fields(opened.schema, data.spec.features) if pa.types.is_duration(f.type))
        kinds = data.scoring_spec.columns
        return opened if all(getattr(kinds.get(name), "unit", "") for name in durations) else None

    def list_scoring_packages(self) -> tuple[str, ...]:
        """Name the optional distributions that predictions need."""
        return ()

    def require_single_rows(self) -> None:
        """Raise ConfigError unless a model can be applied to each row alone."""

    def require_reconstruction(self) -> None:
        """Raise ConfigError unless a prediction holds the row's restored feature columns."""
        raise ConfigError(
            f'reconstruct needs the network "autoencoder"; got a model of the task {self.name!r}. Call predict.'
        )

    def build_extractor(self, net: Network, data: DataInfo) -> tuple[Model, Array, DataInfo]:
        """Return the model, the parameters and the data description of a network that predicts the embeddings."""
        return *remove_head(*net), replace(data, labels=None)

    def answer_request(
        self, model: ScoringModel, rows: Any, params: Mapping[str, Any], predict_rows: Callable[..., Any]
    ) -> Any:
        """Compute the result of `MlflowModel.predict`. `predict_rows(rows, params)` scores each row alone."""
        return predict_rows(rows, params)

    def list_response_types(self, prediction: Any, untyped: Any) -> dict[str, Any]:
        """Map the columns of `answer_request` to MLflow's types: that of one row's `prediction`, or else `untyped`."""
        return {self.result_column: prediction}

    def score_frame(self, model: ScoringModel, data: Any, **options: Any) -> Any:
        """Compute the predictions for a Spark DataFrame, with any of `score_options`."""
        self.check_score_options(options)
        return model.transform(data, top_k=options.get("k", 0))

    def check_score_options(self, names: Collection[str]) -> None:
        """Raise ConfigError for an option of `score_frame` that does not apply."""
        if unsuited := [name for name in names if name not in self.score_options]:
            flag = SCORE_FLAGS[unsuited[0]]
            raise ConfigError(f"{flag} does not apply to a model of the task {self.name!r}. Remove it.")

    def emit_onnx_outputs(self, writer: Any, net: Network, data: DataInfo, x: Any) -> Mapping[str, Any]:
        """Add task-specific ONNX outputs for the encoded rows x. Return {} to use the generic export."""
        return {}

    def find_prediction_terms(self, loss: Loss) -> Callable[[Array], Array] | None:
        """Return a function from the network's outputs to each feature's term, if a prediction is a sum of such terms.

        Raises:
            ConfigError: If a prediction cannot be attributed to the features at all.
        """
        return None

    def require_importance(self) -> None:
        """Raise ConfigError unless the importance of the features can be measured."""

    def draw_labels(self, stored: Array, data: DataInfo) -> Iterable[Array]:
        """Return an RGB image of each stored label, if the labels are images."""
        return ()

    def replace_label(self, spec: DataSpec, label: str) -> DataSpec:
        """Return `spec` with `label` as the label column for evaluation. Raise ConfigError if the task has none."""
        if self.reads_histories or len(spec.label_columns) > 1 or not (spec.label or spec.has_answers):
            raise ConfigError(f"label needs a model with one label column; got {label!r} for another. Omit it.")
        return replace(spec, label=label, text=tuple(label if name == spec.label else name for name in spec.text))

    def drop_undefined_metrics(self, results: dict[str, Any]) -> dict[str, Any]:
        """Remove from an evaluation the metrics that the task reports only for some data."""
        return results

    def evaluate_frame(self, net: Network, rows: Any) -> dict[str, Any] | None:
        """Compute the result of `TrainedModel.evaluate`, or return None to apply the metrics to `make_examples`."""
        return None

    def describe_frame(
        self, net: Network, data: Any, evaluate: Callable[[Any], Mapping[str, Any]]
    ) -> dict[str, Any] | None:
        """Return the evaluation for the report, or None to have single rows analyzed."""
        return None

    def compare_answers(self, net: Network, data: DataInfo, rows: Any, x: Array) -> list[dict[str, str]]:
        """Return a table of generated answers for the report, given a batch of rows and their network inputs."""
        return []

    def select_test_rows(self, train: Any, test: Any) -> tuple[Any, Any]:
        """Return (test rows, report rows) for a training job. The test rows are None if the job has no test set.

        By default, the report uses the test rows, or else the training rows wrapped in `TrainingRows`.
        """
        return test, TrainingRows(train) if test is None else test

    # Retraining

    def select_checked_columns(self, spec: DataSpec) -> tuple[DataSpec, tuple[str, ...]]:
        """Return the columns that the data checks read, and those among them whose new values are no drift."""
        return spec, ()

    def with_skipped_partitions(self, values: Iterable[object]) -> Self:
        """Return the task for a lake that is read without these partitions."""
        return self

    def select_scoring_partitions(self, values: Sequence[str], as_of: str) -> Sequence[str]:
        """Choose the partitions that the predictions for `as_of` need, among the `values` up to `as_of`."""
        return (as_of,)

    def measure_contrast(self, metric: Metric, compare: Callable[[Metric], Any]) -> Any:
        """Return `compare(contrast_metric)` if that overrules a comparison of versions by `metric`, or else None."""
        return None

    def name_output_partition(self, partition: str) -> str:
        """Name the column that partitions the predictions for a lake with this partition column."""
        return partition

    def describe_prediction_keys(self, row_keys: Sequence[str]) -> PredictionKeys:
        """Return the columns that identify what a prediction is about, given the key columns of the lake's rows."""
        return PredictionKeys(row_keys)

    def describe_view(self, data: DataInfo) -> object:
        """Return the settings that determine which region of an input is predicted, such as an image's crop, or None.

        Two model versions can be compared only if these settings are equal.
        """
        return None

    def describe_stored_classes(self, data: DataInfo) -> StoredClasses | None:
        """Describe how to score stored predictions that hold classes without probabilities, or return None."""
        return None

    def describe_outcome(self) -> Outcome | None:
        """Say how to check a stored prediction, or return None if its row has the inputs and gets the label."""
        return None

    def tabulate_outcomes(self, rows: Any, partition: str) -> Any:
        """Turn the lake's rows into outcomes. They keep the column `partition`, unless they combine partitions."""
        return rows

    def describe_goal(self) -> str:
        """Describe what is predicted, apart from the label. Only models with equal goals can be compared."""
        return "single rows"


def quote_names(names: Sequence[object]) -> str:
    """Format up to three column names, or else the number of columns."""
    return ", ".join(map(repr, names)) if len(names) <= 3 else f"{len(names):,} columns"
