"""The scorer behind every prediction API: Arrow batches in, predictions out. It does not require Spark."""

from __future__ import annotations

import hashlib
import logging
import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np
import pyarrow as pa

from sparkdl._base.device_jobs import bind_to_job, choose_local_device, count_device_rows, map_ahead
from sparkdl._base.devices import Device, has_gpu_driver
from sparkdl._base.inputs import Inputs, concatenate_padded
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array, Label, Shape
from sparkdl._base.versions import from_arrow_schema
from sparkdl.api.inference.placement import place_model, read_ahead, weigh_row
from sparkdl.api.inference.row_cost import COPY, RowCost, estimate_row_cost
from sparkdl.api.inference.small_network import SmallNetwork
from sparkdl.columns.companions import AFFIX, has_amounts
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.text.encoders import is_finished
from sparkdl.columns.vocabulary import UNSEEN
from sparkdl.columns.warnings import MIN_EMPTY_ROWS, count_missing_values, warn_of_empty_features
from sparkdl.compiled.dispatch import inherit_kernels
from sparkdl.data import DataInfo, Number, Tensor, Text, Words
from sparkdl.data.info import get_statistics
from sparkdl.data.ml_attributes import check_ml_attributes, list_vector_sizes
from sparkdl.data.schema import RowStorageSpec, resolve_column_storage
from sparkdl.data.shards.pack import ValidatedLabeledRows, features_to_array, labeled_batch_to_arrays
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError, InvalidRowError
from sparkdl.nn import GraphLoss, Model
from sparkdl.nn.losses.graph import decode_positions, has_choices
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.read.io.normalize import find_present_values
from sparkdl.read.names import match_batch
from sparkdl.tasks import Decoder, OutputColumns, Task
from sparkdl.tasks.classification import expand_binary_probabilities
from sparkdl.tasks.decoders import DOUBLE_LIST, LABEL_TYPES
from sparkdl.tasks.lifecycle import Network
from sparkdl.tasks.registry import get_task
from sparkdl.train.step.allocator import USUAL, retain_freed_memory
from sparkdl.train.step.threads import MinibatchThreadPool, get_worker_core_count

if TYPE_CHECKING:
    from pyspark.sql.types import StructType


log = logging.getLogger(__name__)

CHUNK_BYTES = 64 << 20  # network inputs and outputs that are processed at once
GENERATED_ROWS = 16_384  # at once on a device, which is half idle while the last answers of each call end
GENERATED_BYTES = 512 << 20
BYTES_PER_OUTPUT = 32  # logit, probability and raw prediction, including their float64 copies
DECODED_COLUMNS = ("prediction", "probability", "raw", "label", "flag", "spans")
FEATURE_MAP = pa.map_(pa.string(), pa.float64())
UNSEEN_WARNING_SHARE = 0.01


class _Chunk(NamedTuple):
    """A chunk of a record batch that is scored at once.

    `x` holds the network inputs of the valid rows, and `valid` is a boolean mask over `rows`. `ends_batch` is true for
    the last chunk of a batch.
    """

    x: Array
    valid: Array
    rows: pa.RecordBatch
    ends_batch: bool


class _Part(NamedTuple):
    """The rows of a chunk, with how they are read, the number of the first, and whether missing values are counted."""

    rows: pa.RecordBatch
    ends_batch: bool
    packing: RowStorageSpec
    first: int
    counts_missing: bool


class FeatureAttributionMethod(Protocol):
    """Protocol for feature attribution methods, which compute each feature's contribution to a prediction."""

    @property
    def features(self) -> Mapping[str, slice]:
        """Mapping from each feature's name to the slice of the network input that holds that feature."""

    @property
    def ranks(self) -> Array:
        """Position of each feature in each permutation. A row costs about one pass of the network per element."""

    def explain(self, scorer: Scorer, x: Array) -> Array:
        """Compute feature attributions for N preprocessed rows with F features.

        Returns:
            An array (N, F + 1). The last column is the prediction for the baseline row that the rows are compared with.
        """


@dataclass(frozen=True, eq=False)
class Scorer:
    """Validates and encodes raw feature columns, runs the network and decodes its outputs.

    A row is invalid if its features fail validation or its outputs are NaN. Depending on `data.spec.handle_invalid`,
    such a row raises DataError or gets a missing prediction.
    """

    model: Model
    params: Array
    data: DataInfo
    outputs: OutputColumns = field(default_factory=OutputColumns)

    def __post_init__(self) -> None:
        spec = self.data.spec.restrict_labels(unwrap_loss(self.model.loss))
        if spec is not self.data.spec:
            object.__setattr__(self, "data", replace(self.data, spec=spec))

    @property
    def bound_task(self) -> Task:
        return get_task(self.data, self.model.loss)

    @cached_property
    def _decoder(self) -> Decoder:
        return self.bound_task.create_decoder(self.model.loss, self.data, self.prediction_shape)

    @property
    def predicts_probabilities(self) -> bool:
        """Whether the model predicts probabilities rather than regression values."""
        return self._decoder.predicts_probabilities

    @property
    def prediction_shape(self) -> Shape:
        """Shape of one row's prediction, after averaging over ensemble members."""
        return self.model.loss.infer_prediction_shape(self.model.out_shape)

    @property
    def classes(self) -> tuple[Label, ...]:
        """Class labels: (0, 1) for a single sigmoid output, and () for regression and multi-label models."""
        return self._decoder.classes

    @property
    def targets(self) -> tuple[Label, ...]:
        """The name of each output of a quantile, multi-label or multi-target model. Empty for other models."""
        return self._decoder.targets

    @property
    def output_labels(self) -> tuple[Label, ...]:
        """A label for each predicted value: its class, its target name, or its index if it has neither."""
        return self._decoder.labels

    @property
    def output_width(self) -> int:
        """Number of values in one row's prediction vector, such as its class probabilities."""
        return int(max(self.classes)) + 1 if self.outputs.index_by_label else math.prod(self.prediction_shape)

    def count_entries(self, output: str) -> int:
        """Return the length of the lists in an output column, or 0 if it varies or is unknown."""
        if self.model.net.has_varying_outputs or self._decoder.reads_rows or output not in DECODED_COLUMNS:
            return 0
        z = np.zeros((1, *self.model.out_shape), self.params.dtype)
        with np.errstate(all="ignore"):
            values = self._decoder.decode(z, self.model.loss.to_predictions(z), self.outputs).get(output)
        return values.size if isinstance(values, np.ndarray) and values.ndim > 1 else 0

    @cached_property
    def row_cost(self) -> RowCost:
        """The estimated cost of scoring one row."""
        operations = self.model.net.estimate_cost(self.model.in_shape).work
        return estimate_row_cost(self.data.scoring_spec, self.data.encoders, operations)

    @cached_property
    def max_rows_per_chunk(self) -> int:
        """Number of rows to score at once, so that their inputs and outputs fit the memory budget `CHUNK_BYTES`."""
        input_bytes = 8 if isinstance(self.data.shape, Inputs) else self.params.itemsize
        width = max(math.prod(self.model.out_shape), self.output_width)
        budget = CHUNK_BYTES * (1 if self.model.device in ("cpu", "auto") else 2)  # 64 photos, as a GPU prefers
        rows = max(1, budget // (math.prod(self.data.shape) * input_bytes + width * BYTES_PER_OUTPUT))
        return min(rows, self.data.max_batch_rows or rows)

    @property
    def arrow_schema(self) -> pa.Schema:
        """Arrow schema of the output columns, with fields named after the attributes of `OutputColumns`."""
        types = dict(self._decoder.get_column_types(self.outputs))
        own = {key for key in types if not key.startswith(("prediction_", "probability_"))}  # those are per label
        if not own <= {*DECODED_COLUMNS}:
            raise ConfigError(
                f"A decoder's columns must be among {', '.join(DECODED_COLUMNS)}; got {', '.join(types)}. Put several "
                "values into one list column."
            )
        if self.outputs.top_k:
            self._check_top_k(self.outputs.top_k)
            types["top_labels"] = pa.list_(LABEL_TYPES[type(self.output_labels[0])])
            types["top_probabilities"] = pa.list_(pa.float64())
        types |= {"attributions": FEATURE_MAP, "baseline": pa.float64()}
        has_probabilities = self.predicts_probabilities and len(self.prediction_shape) <= 1
        if has_probabilities and self.classes:
            types["prediction_probability"] = pa.float64()
        if self.outputs.class_probabilities and not has_probabilities:
            raise ConfigError("Class probabilities require a classifier with one probability per label. Omit them.")
        types |= {str(i): pa.float64() for i in range(len(self.outputs.class_probabilities))}
        types["unseen"] = pa.list_(pa.string())
        return pa.schema({name: dtype for name, dtype in types.items() if self.outputs.get_column_name(name)})

    @property
    def schema(self) -> StructType:
        """Spark schema of the output columns, such as the prediction and the probabilities."""
        return from_arrow_schema(self.arrow_schema)

    @cached_property
    def categorical_input_slices(self) -> dict[str, slice]:
        """Mapping from each categorical feature's name to its slice of the network input. Omits hashed features."""
        encoder = self.data.preprocess
        if not isinstance(encoder, TableEncoder):
            return {}
        return {  # of an amount, only the text around the number can be unseen
            feature.column.name: position
            for feature, position in encoder.iter_slices()
            if feature.index_vocabulary is not None and not has_amounts(feature.column)
            if not isinstance(feature.column.kind, Words)  # new words are normal
            if not feature.column.origin or feature.column.name.endswith(AFFIX)
        }

    def score(self, batch: pa.RecordBatch) -> pa.StructArray:
        """Score one Arrow batch and return a struct array with a field per output column. Invalid rows get nulls."""
        (scored,) = self.score_batches([batch], split=False)
        return scored

    def score_batches(
        self, batches: Iterable[pa.RecordBatch], split: bool = True, *, start: int = 0
    ) -> Iterator[pa.StructArray]:
        """Score record batches and yield the output columns in input order.

        With `split=True`, a large input batch may give several smaller results. Otherwise it gives exactly one.
        `start` is the number of the first row in error messages.
        """
        schema = self.arrow_schema

        def score(chunk: _Chunk) -> tuple[pa.StructArray, bool]:
            x, valid, rows, ends_batch = chunk
            columns = {} if schema.names == ["unseen"] else self._compute_output_columns(x, valid, rows, schema)
            if self.outputs.explainer is not None:
                columns |= self._compute_attributions(self.outputs.explainer, x, valid)
            if "unseen" in schema.names:
                unseen = _list_flagged_names_per_row(self.find_unseen_categories(x), len(x))
                columns["unseen"] = _insert_nulls_for_invalid_rows(unseen, valid)
            return pa.StructArray.from_arrays([columns[name] for name in schema.names], fields=list(schema)), ends_batch

        pending = []
        for scored, ends_batch in self._map_chunks(score, batches, start):
            pending.append(scored)
            if split or ends_batch:
                yield pa.concat_arrays(pending) if len(pending) > 1 else pending[0]
                pending.clear()

    def predict(self, rows: Iterable[pa.RecordBatch] | Array) -> Array:
        """Return probabilities or regression values of shape (N, *prediction_shape), with NaN for invalid rows."""
        if self.samples_answers and not isinstance(rows, np.ndarray):
            return self.predict_labels(rows)
        return self.apply_to_preprocessed_rows(self.predict_preprocessed, rows)

    @property
    def skips_blank_texts(self) -> bool:
        """Whether the model is a zero-shot classifier, for which a blank text has no class."""
        from sparkdl.nn.layers.text_readers import HypothesisScorer

        kinds = self.data.spec.columns.values()
        embeds = bool(self.data.classes) and all(type(kind) is Text and not kind.head for kind in kinds)
        return is_finished(self.data) and (embeds or isinstance(self.model.net, HypothesisScorer))

    @property
    def samples_answers(self) -> bool:
        """Whether the model is a language model that samples its answers."""
        return self._decoder.generates and self.row_cost.is_sampled

    def number_copies(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield the batches, with the column `COPY` if the model samples its answers.

        That column counts the earlier rows with the same features, so that copies in different batches get different
        answers.
        """
        names = self.data.scoring_spec.required_columns
        counts = Counter[bytes]()
        for batch in batches:
            if not self.samples_answers or COPY in batch.schema.names:
                yield batch
                continue
            copies = []
            for row in match_batch(batch, names).select(names).to_pylist():
                digest = hashlib.sha256(repr(row).encode()).digest()
                copies.append(counts[digest])
                counts[digest] += 1
            yield batch.append_column(COPY, pa.array(copies, pa.int64()))

    def predict_preprocessed(self, x: Array, rows: pa.RecordBatch | None = None) -> Array:
        """Predict probabilities or regression values for inputs that are already preprocessed from `rows`."""
        z = self._compute_outputs(x, rows)
        y = self._decoder.convert_predictions(z, self.model.loss.to_predictions(z))
        if (is_filled := self._find_filled_positions(x, y)) is not None:
            y[~is_filled] = np.nan
        return y

    @property
    def reads_rows(self) -> bool:
        """Whether decoding needs the input rows besides the network's outputs."""
        return self._decoder.reads_rows

    @cached_property
    def has_custom_decoder(self) -> bool:
        """Whether a custom task's own code turns the predicted values into the column "prediction"."""
        return self._has_own_decode and not self.predicts_probabilities

    @property
    def _has_own_decode(self) -> bool:
        is_custom = not type(self._decoder).decode.__module__.startswith("sparkdl.")
        return is_custom and self.data.spec.reading.applies_decoder

    @cached_property
    def custom_label_type(self) -> pa.DataType | None:
        """The Arrow type of a custom decoder's "prediction" if it holds classes or strings, and otherwise None.

        `predict` returns only numbers, so it cannot return such a column.
        """
        dtype = self._decoder.get_column_types(self.outputs).get("prediction") if self._has_own_decode else None
        return dtype if self.classes or dtype == pa.string() else None

    def decode_prediction(self, x: Array) -> Array:
        """Return the decoder's column "prediction" for preprocessed inputs."""
        z = self._compute_outputs(x)
        return np.asarray(self._decoder.decode(z, self.model.loss.to_predictions(z), self.outputs)["prediction"])

    def predict_steps(self, rows: Iterable[pa.RecordBatch]) -> Array:
        """Predict a tagger's probabilities, also for the rows that have more steps than the network."""

        def predict(chunk: _Chunk) -> Array:
            x, valid, batch, _ = chunk
            y = self.predict_preprocessed(x, batch.filter(pa.array(valid)))
            return _insert_nan_for_invalid_rows(self._bind_decoder(batch, valid).complete_predictions(y), valid)

        chunks = list(self._map_chunks(predict, rows))
        return concatenate_padded(chunks, np.nan) if chunks else self.predict(())

    def predict_decoded(self, x: Array) -> Array:
        """Predict like `predict_preprocessed`, but apply a custom decoder if its "prediction" holds numbers."""
        if not self.has_custom_decoder or not len(x):
            return self.predict_preprocessed(x)
        z = self._compute_outputs(x)
        y = self.model.loss.to_predictions(z)
        values = np.asarray(self._decoder.decode(z, y, self.outputs)["prediction"])
        if values.dtype.kind not in "biuf":
            return self._decoder.convert_predictions(z, y)
        return values.astype(np.result_type(values, y)).reshape(y.shape if values.size == y.size else values.shape)

    def _find_filled_positions(self, x: Array, y: Array) -> Array | None:
        """Return a mask (N, T) of the predictions y that are not for padding, or None if their length is fixed."""
        if not self.model.net.has_varying_outputs:
            return None
        return np.arange(y.shape[1]) < self.model.net.measure_outputs(x)[:, None]

    def apply_to_preprocessed_rows(
        self, function: Callable[[Array], Array], rows: Iterable[pa.RecordBatch] | Array
    ) -> Array:
        """Preprocess `rows` in chunks, apply `function` to each chunk of network inputs, and concatenate its outputs.

        Invalid rows get NaN.
        """
        return concatenate_padded(list(self.apply_to_chunks(function, rows)), np.nan)

    def predict_labels(self, rows: Iterable[pa.RecordBatch] | Array) -> Array:
        """Predict class labels, and keep the probabilities of only one chunk of rows at a time."""
        if isinstance(rows, np.ndarray) or not (self._decoder.reads_rows or self.samples_answers):
            return np.concatenate(list(map(self.decode_labels, self.apply_to_chunks(self._score_classes, rows))))

        def predict(chunk: _Chunk) -> Array:
            x, valid, batch, _ = chunk
            labels = np.full(len(valid), None)
            y = self.predict_preprocessed(x, batch.filter(pa.array(valid)))
            labels[valid] = self._bind_decoder(batch, valid).decode_labels(y, self.outputs)
            return labels

        return np.concatenate([np.empty(0, object), *self._map_chunks(predict, self.number_copies(rows))])

    def _score_classes(self, x: Array) -> Array:
        """Return the class scores (N, K, ...) from which labels are chosen: probabilities, or a one-hot class."""
        if has_choices(self.model.loss) and not self.outputs.thresholds:
            return self._compute_outputs(x)[:, len(self.classes) :]
        return self.predict_preprocessed(x)

    def _bind_decoder(self, rows: pa.RecordBatch, valid: Array) -> Decoder:
        if not self._decoder.reads_rows:
            return self._decoder
        return self._decoder.for_rows(rows.filter(pa.array(valid))).with_predictor(lambda more: self.predict([more]))

    def apply_to_chunks(
        self, function: Callable[[Array], Array], rows: Iterable[pa.RecordBatch] | Array
    ) -> Iterator[Array]:
        """Yield the function's results for at least one chunk of rows, with NaN for the invalid rows."""
        if isinstance(rows, np.ndarray):
            return self._apply_to_array_chunks(function, rows)
        return self._apply_to_batches(function, rows)

    def _apply_to_batches(self, function: Callable[[Array], Array], rows: Iterable[pa.RecordBatch]) -> Iterator[Array]:
        def apply(chunk: _Chunk) -> Array:
            return _insert_nan_for_invalid_rows(function(chunk.x), chunk.valid)

        chunk = None
        for chunk in self._map_chunks(apply, rows, reports_cuts=True):
            yield chunk
        if chunk is None:
            yield function(np.empty((0, *self.data.shape), self.params.dtype))

    @property
    def _has_numeric_columns_only(self) -> bool:
        """Whether the features would form a plain array, had some of them not been embedded as identifiers."""
        encoder = self.data.preprocess
        has_plain_numbers = self.data.spec.numbers in (None, Number(), Number(scale="asinh"))
        if not (isinstance(encoder, TableEncoder) and has_plain_numbers):
            return False
        return all(column.source in ("number", "whole") for column in encoder.columns if not column.origin)

    def _apply_to_array_chunks(self, function: Callable[[Array], Array], x: Array) -> Iterator[Array]:
        if isinstance(self.data.shape, Inputs):
            names = self.data.scoring_spec.required_columns
            is_tensor = isinstance(self.data.spec.columns.get(names[0]), Tensor) and x.shape[1:] == self.data.shape
            if len(names) == 1 and (is_tensor or list_vector_sizes(self.data)) and x.ndim == 2:  # one vector column
                table = pa.table({names[0]: pa.FixedSizeListArray.from_arrays(x.ravel(), x.shape[1])})
                return self._apply_to_batches(function, table.to_batches())
            if x.shape[1:] == (len(names),) and self._has_numeric_columns_only:
                table = pa.table(dict(zip(names, x.T, strict=True)))
                return self._apply_to_batches(function, table.to_batches())
            raise DataError(
                f"This model requires the named columns {', '.join(names)}; got an array. Pass a pandas DataFrame, a "
                "pyarrow Table or a dict."
            )
        x = _reshape_samples(x, self.data.shape)
        step = self.max_rows_per_chunk
        parts = (x[start : start + step] for start in range(0, max(len(x), 1), step))
        return self._map_on_device(lambda part: function(self.data.preprocess(part)), parts, self.choose_device(len(x)))

    @cached_property
    def _label_array(self) -> Array:
        return np.array(self.output_labels, object)

    def select_top_k(self, y: Array, k: int) -> tuple[Array, Array]:
        """Return each row's k most probable labels and their probabilities, each of shape (N, k).

        `y` holds the predicted probabilities of N rows. Ties go to the lowest class index.
        """
        self._check_top_k(k)
        y = expand_binary_probabilities(y) if self.classes else y
        order = np.argsort(-y, axis=1, kind="stable")[:, :k]
        labels = self._label_array[order]
        probabilities = np.take_along_axis(y, order, axis=1)
        labels[np.isnan(probabilities)] = None
        return labels, probabilities

    def decode_labels(self, y: Array) -> Array:
        """Convert the probabilities from `predict` to class labels (N,), with None for invalid rows."""
        if isinstance(loss := self.model.loss, GraphLoss) and loss.link == "last_softmax":
            return decode_positions(y, loss.class_names)
        return self._decoder.decode_labels(y, self.outputs)

    def convert_labelled_batch_to_arrays(
        self, batch: pa.RecordBatch, spec: DataSpec | None = None, start: int = 0
    ) -> ValidatedLabeledRows | None:
        """Validate an Arrow batch and convert its features, labels and sample weights to NumPy arrays.

        Return None if no row is valid.

        `spec` defaults to the model's evaluation spec. `start` is the number of the first row in error messages.
        """
        storage = resolve_column_storage(spec or self.data.evaluation_spec, batch.schema)
        return labeled_batch_to_arrays(batch, self.data.match_training_column_types(storage), start)

    def forward(self, x: Array) -> Array:
        """Preprocess a NumPy array of raw feature values and return the network outputs (N, *out_shape)."""
        return self._run_network(self.data.preprocess(x))

    def find_unseen_categories(self, x: Array) -> dict[str, Array]:
        """For each categorical feature, return a mask (N,) of the encoded rows with an out-of-vocabulary value."""
        slices = self.categorical_input_slices
        masks = {name: np.asarray((x[:, at] == UNSEEN).any(axis=1)) for name, at in slices.items()}
        if (statistics := get_statistics(self.data)) is not None:  # they know values that are too rare to embed
            for name in masks.keys() & statistics.vocabularies.keys():
                masks[name] &= statistics.find_unseen(x, name)
        return masks

    def place(self, data: Any, spark: Any = None) -> Scorer:
        """Return the scorer for a job on the frame `data`, or on unknown rows of a Spark session. See `place_job`."""
        model, info = place_model(self.model, self.data, self.row_cost, data, spark)
        return self if model is self.model else replace(self, model=model, data=info)

    @property
    def _device_rows(self) -> float:
        """The row count from which "auto" means a GPU, or 0 if the device is not "auto"."""
        if self.model.device != "auto":
            return 0
        return count_device_rows(weigh_row(self.row_cost)) if has_gpu_driver() else math.inf

    def choose_device(self, rows: float) -> Device:
        """Return the device of a job with this many rows in this process."""
        return choose_local_device(rows >= limit) if (limit := self._device_rows) else self.model.device

    def _map_on_device[T, R](self, function: Callable[[T], R], items: Iterable[T], device: Device) -> Iterator[R]:
        if device == "cpu":
            return map(function, items)
        retain_freed_memory(USUAL)
        return map_ahead(inherit_kernels(function), items, device)

    def _map_chunks[R](
        self,
        function: Callable[[_Chunk], R],
        batches: Iterable[pa.RecordBatch],
        start: int = 0,
        *,
        reports_cuts: bool = False,
    ) -> Iterator[R]:
        """Preprocess Arrow batches in memory-bounded chunks of rows, and yield the function's result for each.

        For a device, threads work on several chunks at once. A language model gets those of a batch joined.
        """
        reports_cuts |= not self.bound_task.scores_in_windows(self.model.net)
        is_small = True
        if 0 < (limit := self._device_rows) < math.inf:
            is_small, batches = read_ahead(batches, limit)
        device = self.choose_device(0 if is_small else math.inf)
        later = bind_to_job(function, device) if self._decoder.generates else None

        def process(part: _Part) -> tuple[Any, int, Mapping[str, int], Mapping[str, int]]:
            chunk, missing = self._preprocess(part, reports_cuts)
            unseen = {name: int(mask.sum()) for name, mask in self.find_unseen_categories(chunk.x).items()}
            result = chunk._replace(x=self._decoder.trim_inputs(chunk.x)) if later else function(chunk)
            return result, len(chunk.valid), unseen, missing

        unseen = Counter[str]()
        missing = Counter[str]()
        rows = 0
        waiting: list[_Chunk] = []
        for result, count, *found in self._map_on_device(process, self._list_parts(batches, start), device):
            unseen.update(found[0])
            missing.update(found[1])
            rows += count
            if later is None:
                yield result
                continue
            waiting.append(result)
            if device == "cpu" or result.ends_batch or _fill_a_device(waiting):
                yield later(_join_chunks(waiting))
                waiting.clear()
        warn_of_empty_features(getattr(self.data.preprocess, "columns", ()), missing, rows)
        if not self.outputs.unseen:  # otherwise the caller receives them as a column
            log_unseen_categories(unseen, rows)

    def _list_parts(self, batches: Iterable[pa.RecordBatch], start: int) -> Iterator[_Part]:
        rows = 0
        for given in batches:
            spec = self.data.scoring_spec
            batch = match_batch(given, spec.required_columns)
            packing = self.data.match_training_column_types(resolve_column_storage(spec, batch.schema))
            check_ml_attributes(batch, self.data, spec.required_columns)
            for part, ends_batch in self._divide_batch(batch):
                counts_missing = rows + batch.num_rows >= MIN_EMPTY_ROWS  # spares single requests the time
                yield _Part(part, ends_batch, packing, start + rows, counts_missing)
                rows += part.num_rows

    def _preprocess(self, part: _Part, reports_cuts: bool) -> tuple[_Chunk, Mapping[str, int]]:
        """Return the network inputs of some rows, and the number of missing values in each column."""
        packed, valid = features_to_array(part.rows, part.packing, part.first, reports_cuts=reports_cuts)
        if is_finished(self.data):  # which has never learned what a missing input means
            skip_blank = self.skips_blank_texts
            features = self.data.scoring_spec.features
            has_input = np.any([find_present_values(part.rows[name], skip_blank) for name in features], axis=0)
            packed = packed[has_input[valid]]
            valid = valid & has_input
        x = self.data.preprocess(packed) if len(packed) else np.empty((0, *self.data.shape), self.params.dtype)
        missing = count_missing_values(part.packing.features.table, packed) if part.counts_missing else {}
        return _Chunk(x, valid, part.rows, part.ends_batch), missing

    def _divide_batch(self, batch: pa.RecordBatch) -> Iterator[tuple[pa.RecordBatch, bool]]:
        """Split a batch into chunks that can be scored at once. Yield each chunk and whether it is the last."""
        most = self.max_rows_per_chunk
        while (count := self._decoder.for_rows(batch.slice(0, most)).limit_rows(most)) < batch.num_rows:
            yield batch.slice(0, count), False
            batch = batch.slice(count)
        yield batch, True

    @cached_property
    def _small_network(self) -> SmallNetwork:
        return SmallNetwork(self.model, self.params)

    def _run_network(self, x: Array) -> Array:
        """Return the raw outputs, with NaN for skipped rows that the network rejects. Bisection finds those rows."""
        try:
            if self.model.find_device() is not None:
                return self.model.predict_raw(self.params, x)
            if 0 < len(x) <= self._small_network.max_rows:
                return self._small_network(x)
            return _get_thread_pool().compute_model_outputs(self.model, self.params, x, prepare=True)
        except InvalidRowError as e:
            if self.data.spec.handle_invalid != "skip":
                raise DataError(f"{e} To skip such rows, call model.with_invalid_rows_allowed().") from e
        if len(x) > 1:
            return concatenate_padded([self._run_network(half) for half in np.array_split(x, 2)])
        shape = self.model.out_shape
        if self.model.net.has_varying_outputs:
            shape = (max(1, *self.model.net.measure_outputs(x)), *shape[1:])
        return np.full((len(x), *shape), np.nan, self.params.dtype)

    def _compute_outputs(self, x: Array, rows: pa.RecordBatch | None = None) -> Array:
        """Return the raw outputs for the network inputs x. `rows` are the input rows that x was encoded from."""
        if not self._decoder.generates:
            return self._run_network(x)
        decoder = self._decoder if rows is None else self._decoder.for_rows(rows)
        with _get_thread_pool().share_products():
            return decoder.generate(Network(self.model, self.params), x)

    def _compute_output_columns(
        self, x: Array, valid_mask: Array, rows: pa.RecordBatch, schema: pa.Schema
    ) -> dict[str, pa.Array]:
        was_valid = valid_mask
        prompts = rows.filter(pa.array(valid_mask)) if self._decoder.generates else None
        z, valid_mask = _drop_nan_rows(self._compute_outputs(x, prompts), valid_mask)
        y = self.model.loss.to_predictions(z)
        is_filled = self._find_filled_positions(x[valid_mask[was_valid]], y)
        if is_filled is not None:
            y[~is_filled] = np.nan
        values = dict(self._bind_decoder(rows, valid_mask).decode(z, y, self.outputs))
        if is_filled is not None and not self._decoder.reads_rows:
            values["prediction"] = _to_lists_without_padding(y, is_filled)
        if self.outputs.top_k:
            values["top_labels"], values["top_probabilities"] = self.select_top_k(y, self.outputs.top_k)
        if "prediction_probability" in schema.names or self.outputs.class_probabilities:
            probabilities = expand_binary_probabilities(y) if self.classes else y
            values |= {str(i): probabilities[:, i] for i in range(len(self.outputs.class_probabilities))}
            if self.classes:  # with thresholds, the predicted class need not be the most probable one
                positions = {label: i for i, label in enumerate(self.classes)}
                chosen = probabilities.argmax(axis=1)
                for row, label in enumerate(values["label"].tolist() if "label" in values else ()):
                    chosen[row] = positions.get(label, chosen[row])
                values["prediction_probability"] = probabilities[np.arange(len(y)), chosen]
        arrays = {f.name: _to_arrow(values[f.name], f.type) for f in schema if f.name in values}
        return {name: _insert_nulls_for_invalid_rows(array, valid_mask) for name, array in arrays.items()}

    def _compute_attributions(
        self, explainer: FeatureAttributionMethod, x: Array, valid_mask: Array
    ) -> dict[str, pa.Array]:
        result, valid_mask = _drop_nan_rows(explainer.explain(self, x), valid_mask)
        count = len(explainer.features)
        keys = pa.array(list(explainer.features)).take(np.tile(np.arange(count), len(result)))
        maps = pa.MapArray.from_arrays(np.arange(len(result) + 1, dtype=np.int32) * count, keys, result[:, :-1].ravel())
        baseline = _insert_nulls_for_invalid_rows(pa.array(result[:, -1]), valid_mask)
        return {"attributions": _insert_nulls_for_invalid_rows(maps, valid_mask), "baseline": baseline}

    def _check_top_k(self, k: int) -> None:
        if not self.predicts_probabilities or len(self.prediction_shape) > 1:
            raise ConfigError(
                "Top-k output requires a classifier with one probability per label. Omit top_k, or call predict."
            )
        if not isinstance(k, int | np.integer) or k < 1:
            raise ConfigError(f"Top-k output needs an integer k >= 1; got {k!r}.")


def _fill_a_device(chunks: list[_Chunk]) -> bool:
    rows = sum(len(chunk.x) for chunk in chunks)
    return rows >= GENERATED_ROWS or rows * max(chunk.x[:1].nbytes for chunk in chunks) >= GENERATED_BYTES


def _join_chunks(chunks: list[_Chunk]) -> _Chunk:
    if len(chunks) == 1:
        return chunks[0]
    x, valid, rows, ends_batch = zip(*chunks, strict=True)
    return _Chunk(concatenate_padded(list(x)), np.concatenate(valid), pa.concat_batches(rows), ends_batch[-1])


def log_unseen_categories(counts: dict[str, int], total_rows: int) -> None:
    """Log each column's fraction of rows with a category not seen in training. Warn if the fraction is high."""
    if shares := {name: count / total_rows for name, count in counts.items() if count}:
        inform(
            log,
            "Categories outside the training vocabulary were scored as unknown. Share of %s rows: %s",
            f"{total_rows:,}",
            ", ".join(f"{name!r} {share:.1%}" for name, share in shares.items()),
            quiet=max(shares.values()) < UNSEEN_WARNING_SHARE,
        )


@cache
def _get_thread_pool() -> MinibatchThreadPool:
    """Return the process-wide thread pool for inference. The first call also makes malloc keep freed memory."""
    retain_freed_memory(USUAL)
    return MinibatchThreadPool(get_worker_core_count())


if hasattr(os, "register_at_fork"):  # a forked process inherits the pool without its threads
    os.register_at_fork(after_in_child=_get_thread_pool.cache_clear)


def _reshape_samples(x: Array, shape: Shape) -> Array:
    """Reshape N samples to the model's input shape (N, *shape).

    Only flattening, unflattening and changing axes of length 1 are allowed. Anything else raises DataError.
    """
    if x.ndim and x.shape[1:] == shape:
        return x
    actual, expected = ([size for size in sizes if size != 1] for sizes in (x.shape[1:], shape))
    flat = min(len(actual), len(expected)) <= 1 and math.prod(actual) == math.prod(expected)
    if x.ndim and (actual == expected or flat or not len(x)):
        return x.reshape(len(x), *shape)
    hint = "Reshape or transpose the array."
    if x.shape == tuple(shape):
        hint = "For a single sample, add a batch axis: x[None]."
    elif (*x.shape[2:], *x.shape[1:2]) == tuple(shape):
        hint = "Channels must come last: np.moveaxis(x, 1, -1)."
    raise DataError(f"The model expects an array of shape (N, {', '.join(map(str, shape))}); got {x.shape}. {hint}")


def _drop_nan_rows(z: Array, valid_mask: Array) -> tuple[Array, Array]:
    """Remove the rows that contain NaN from the network outputs `z`.

    Return the remaining outputs, and a copy of the mask `valid_mask` in which the removed rows are False.
    """
    keep = ~np.isnan(z).any(axis=tuple(range(1, z.ndim)))
    valid_mask = valid_mask.copy()
    valid_mask[valid_mask] = keep
    return z[keep], valid_mask


def _list_flagged_names_per_row(masks: dict[str, Array], rows: int) -> pa.Array:
    """Turn one boolean row mask per name into an Arrow column that lists, per row, the names marked True."""
    flags = np.array(list(masks.values()), bool).reshape(len(masks), rows).T
    offsets = np.append(0, flags.sum(axis=1).cumsum()).astype(np.int32)
    return pa.ListArray.from_arrays(offsets, pa.array(list(masks), pa.string()).take(np.nonzero(flags)[1]))


def _to_arrow(values: Array, dtype: pa.DataType) -> pa.Array:
    if isinstance(values, pa.Array):
        return values
    if pa.types.is_list(dtype) and values.ndim > 1:
        offsets = np.arange(len(values) + 1, dtype=np.int32) * math.prod(values.shape[1:])
        return pa.ListArray.from_arrays(offsets, _to_arrow(values.ravel(), dtype.value_type), type=dtype)
    return pa.array(values.ravel().astype(np.float64) if dtype == pa.float64() else values, dtype)


def _to_lists_without_padding(y: Array, is_filled: Array) -> pa.Array:
    """Convert predictions (N, T, ...) to flat lists of the positions in a mask (N, T)."""
    offsets = np.append(0, is_filled.sum(axis=1).cumsum() * math.prod(y.shape[2:])).astype(np.int32)
    return pa.ListArray.from_arrays(offsets, _to_arrow(y[is_filled], pa.float64()), type=DOUBLE_LIST)


def _insert_nan_for_invalid_rows(y: Array, valid_mask: Array) -> Array:
    filled = np.full((len(valid_mask), *y.shape[1:]), np.nan, y.dtype)
    filled[valid_mask] = y
    return filled


def _insert_nulls_for_invalid_rows(column: pa.Array, valid_mask: Array) -> pa.Array:
    """Expand an Arrow column that covers only the valid rows to all rows, with null where `valid_mask` is False."""
    return column if valid_mask.all() else column.take(pa.array(np.cumsum(valid_mask) - 1, mask=~valid_mask))
