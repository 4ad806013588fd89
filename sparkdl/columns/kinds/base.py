"""The contract of a column kind: a `Kind` reads and fits a column, and the resulting `Feature` encodes it.

Their methods are the hooks through which the rest of the package treats all kinds alike.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal, NamedTuple, Protocol, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base import limits
from sparkdl._base.fields import check_fields
from sparkdl._base.inputs import Input
from sparkdl._base.typing import Array, Shape
from sparkdl.columns.vocabulary import Vocabulary
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import is_list, is_number, is_text
from sparkdl.read.io.normalize import parse_floats_recording_invalid, standardize_strings, trim_and_mask_missing

FIELD_LIMITS = {
    "hash": limits.MAX_HASH_BUCKETS,
    "length": limits.MAX_LIST_LENGTH,
    "max_length": limits.MAX_LIST_LENGTH,
    "bins": limits.MAX_BINS,
    "dim": limits.MAX_EMBEDDING_DIM,
    "min_count": limits.MAX_INTEGER,
}
COARSE_BINS = 32  # for time trends, and for adaptive columns whose values rarely repeat
MAX_EXACT_INTEGER = 2**53  # in float64

Markers = Sequence[str]  # the strings that mean a missing value
State = Mapping[str, Any]  # the output of `Feature.export_fitted_state`
ValueEncoder = Callable[[Any], Sequence[float]]  # from one raw value to its network inputs
ColumnSource = Literal["text", "whole", "number", "time", "date", "image", "audio", "nothing"]
# How a column is used, which limits its formats. "code" is a category or key that may be an integer. "verbatim" is
# parsed later by the feature encoder. "clock" is a time for a model without a time zone. "unused" is only copied.
Role = Literal["any", "number", "time", "clock", "code", "text", "verbatim", "unused"]


class EncodedCategories(NamedTuple):
    """A dictionary-encoded categorical column, so that each value is cleaned and hashed only once per batch.

    Attributes:
        values: Dictionary of int64 or string values.
        which: Indices into `values`, shape (N, ...). -1 means missing.
    """

    values: pa.Array
    which: Array

    def select_rows(self, kept: Array) -> EncodedCategories:
        """Select rows by a boolean mask or by indices."""
        return EncodedCategories(self.values, self.which[kept])

    def count_rows(self) -> Array:
        """Count the rows (K,) that hold each of the K values. A list that repeats a value counts once."""
        which = self.which
        if which.ndim > 1:
            which = np.sort(which, axis=1)
            which = which[np.diff(which, axis=1, prepend=-1) > 0]
        return np.bincount(which + 1, minlength=len(self.values) + 1)[1:]


class ColumnStats(NamedTuple):
    """What a column is fitted from. Statistics that its kind does not ask for are empty."""

    mean: Array
    std: Array
    sample: Array
    counts: pa.Table | None
    truncated: int
    initial_vocabulary: Vocabulary | None = None  # of a model that is being fine-tuned
    min_category_count: int = 1
    has_fixed_encodings: bool = False
    weights: Array | None = None  # of the rows in `sample`
    min_stored_rows: int = 1


class OnnxColumn(Protocol):
    """Adds the ONNX input of one column and the nodes that encode it. Operands are tensors or constants."""

    def add_input(self, shape: Shape) -> Any: ...
    def emit(self, op: str, *operands: Any) -> Any: ...
    def asinh(self, x: Any) -> Any: ...
    def interpolate(self, x: Any, knots: Array, values: Array) -> Any: ...
    def concatenate(self, *parts: Any) -> Any: ...
    def matmul(self, x: Any, matrix: Array) -> Any: ...
    def cast_mask(self, mask: Any) -> Any: ...


@dataclass(frozen=True)
class Kind:
    """Base class of the column kinds, such as Number, Category and Text.

    A kind specifies how a tabular column is encoded as a network input.
    """

    stored_dtype = "f8"  # of a stored value or list element
    # The statistics that `fit` needs. "joint" is moments and a sample, collected for all such columns as one matrix.
    statistic: ClassVar[Literal["none", "moments", "sample", "joint"]] = "none"
    # Retraining compares the distributions of "numbers" and "categories", but only the missing rate of "others".
    drift_group: ClassVar[Literal["numbers", "categories", "others"]] = "others"
    noun = "string"  # what a value is called in messages
    is_refitted = False  # whether fine-tuning fits the column again
    is_variable_length = False

    def __post_init__(self) -> None:
        check_fields(self)
        for name, limit in FIELD_LIMITS.items():
            limits.check_limit(name, getattr(self, name, None) or 0, limit)

    @property
    def list_length(self) -> int | None:
        """Number of elements that are stored per row, or None for scalars. A field `length` makes a kind read lists."""
        return getattr(self, "length", None)

    @property
    def is_unstructured(self) -> bool:
        """Whether the column holds text, images, sparse vectors or tensors of varying size."""
        return self.is_variable_length

    @property
    def fields(self) -> tuple[str, ...]:
        """The names of the members that the model reads of each struct in a list."""
        return ()

    @property
    def lenient_fields(self) -> Mapping[str, Kind]:
        """The kinds of those `fields` in which a string that cannot be read is missing."""
        return {}

    @property
    def stored_width(self) -> int:
        """The number of float32 values that are stored per struct in a list."""
        return 0

    @property
    def row_columns(self) -> tuple[str, ...]:
        """The names of the row's other columns that encoding this one needs."""
        return ()

    @property
    def token_bytes(self) -> int:
        """The bytes stored per token, or 0 if no transformer in the network reads this column."""
        return 0

    @property
    def has_vocabulary(self) -> bool:
        """Whether `fit` needs the counts of the `EncodedCategories` that `read` returns."""
        return False

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        """Apply this kind to a column. Raise DataError if it does not support the Arrow type."""
        needs_list = self.list_length is not None
        if self.list_length == 0:
            raise DataError(f"column {name!r} needs a maximum list length. Set it in data.columns, as in length=50.")
        # pandas gives a column without any value the type float64, whatever it usually holds.
        if pa.types.is_null(arrow_type) or (needs_list and pa.types.is_floating(arrow_type)):
            return TableColumn(name, self, "nothing")
        if needs_list != is_list(arrow_type):
            expected = "a column of lists" if needs_list else "one value per row"
            raise DataError(
                f'column {name!r} has type {arrow_type}, but kind "{type(self).__name__.lower()}" needs {expected}. '
                "Convert the column, or change its kind in data.columns."
            )
        element = arrow_type.value_type if needs_list else arrow_type
        if is_list(element):
            raise DataError(f"column {name!r} holds lists of lists, which tabular models do not support. Flatten them.")
        source = "nothing" if pa.types.is_null(element) else self.infer_source(name, element)
        return TableColumn(name, self, source, arrow_type=arrow_type)

    def infer_source(self, name: str, arrow_type: pa.DataType) -> ColumnSource:
        """Return the logical type of values or list elements, or raise DataError. By default, they are numbers."""
        if not is_text(arrow_type) and not is_number(arrow_type):
            raise build_type_error(name, arrow_type, "numbers")
        return "text" if is_text(arrow_type) else "number"

    def align_source(self, trained: ColumnSource, new: TableColumn, phrase: str, has_digits: bool) -> ColumnSource:
        """Return the type as which to read a column of new data, or raise DataError. See `align_column_types`."""
        return new.source

    def choose_role(self, trained: ColumnSource | None) -> Role | None:
        """Limit the formats that CSV and JSON readers try. `trained` is None before the model exists."""
        return None

    def with_format(self, value_format: str) -> Self:
        """Return a kind that reads strings in a number or time format, unless it has its own or that does not apply."""
        return self

    def inherit(self, trained: Self) -> Self:
        """Return this declaration with the settings in which it may differ from `trained` taken from there."""
        return self

    def read(self, column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Any:
        """Convert N values to an array of `column.dtype`, or to `EncodedCategories`. Add invalid rows to `problems`."""
        return read_floats(column, values, missing, problems)

    def find_missing(self, stored: Array) -> Array:
        """Return a mask of the stored values or list elements that are missing."""
        return np.asarray(np.isnan(stored))

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        """Fit the column's encoder."""
        raise NotImplementedError

    def restore(self, column: TableColumn, state: State) -> Feature:
        """Rebuild the encoder that `fit` returned."""
        raise NotImplementedError


@dataclass(frozen=True)
class TableColumn:
    """The name, encoding and value type of one tabular feature column.

    The encoding alone determines how values are stored, whatever their Arrow type in the input.

    Attributes:
        name: Column name.
        kind: How the column is encoded for the network.
        source: Logical type of its values. "whole" means integers; "nothing" means that all values must be missing.
        arrow_type: Physical type in the current data. It is not stored with a model.
        origin: For a companion, which reads another column in a second way, the name of that column.
        scale: For categories that are compared as strings, the decimal places with which numbers are spelled.
    """

    name: str
    kind: Kind
    source: ColumnSource
    arrow_type: pa.DataType = field(default=pa.null(), compare=False, repr=False, kw_only=True)
    origin: str = field(default="", repr=False, kw_only=True)
    is_lenient: bool = field(default=False, kw_only=True, compare=False)  # see `DataSpec.lenient`
    folds_units: bool = field(default=True, kw_only=True, compare=False, repr=False)  # see `ReadingOptions`
    scale: int | None = field(default=None, compare=False, repr=False, kw_only=True)

    @property
    def is_variable_length(self) -> bool:
        """Whether the column holds text, images or sparse vectors, whose stored size varies from row to row."""
        return self.kind.is_variable_length

    @property
    def dtype(self) -> str:
        """NumPy dtype in which the column is stored: uint64 category hashes, int64 microseconds or float64 numbers."""
        length = self.kind.list_length
        return self.kind.stored_dtype if length is None else f"({length},){self.kind.stored_dtype}"


@dataclass(frozen=True, eq=False)
class Feature(ABC):
    """The fitted encoder of one tabular column."""

    column: TableColumn

    mean_length = 0  # of the lists of structs in training

    @property
    @abstractmethod
    def input_spec(self) -> Input:
        """The name, shape and embedding settings of the network input that this column produces."""

    @abstractmethod
    def encode(self, stored: Array) -> Array:
        """Convert a batch of the column's raw values to network inputs, a matrix (rows, encoded width)."""

    @abstractmethod
    def describe(self) -> str:
        """Return a one-line summary of how the column is encoded, for the training log."""

    def export_fitted_state(self) -> dict[str, Any]:
        """Return the fitted state as a JSON-serializable dict."""
        return {}

    @property
    def observed_column(self) -> TableColumn:
        """The column with the narrowest type that holds its training values, which new data must match."""
        return self.column

    @property
    def index_vocabulary(self) -> Vocabulary | None:
        """The vocabulary whose indices `encode` returns, if any."""
        return None

    @property
    def mean_bytes(self) -> int:
        """The approximate size of an encoded list of structs."""
        return 0

    def find_hashed_category(self, text: str) -> list[str]:
        """Return the fields whose vocabulary has a hash of `text`."""
        return []

    def shuffle_derived(self, x: Array, column: str, rng: np.random.Generator) -> None:
        """Shuffle the inputs in this feature's encoded values x (N, width) that depend on another column, in place."""
        return

    def list_frequent_values(self, limit: int) -> list[Any]:
        """Return the most frequent raw values of a scalar column that has a vocabulary."""
        if self.index_vocabulary is None or self.column.kind.list_length is not None:
            return []
        return list(self.index_vocabulary.values[:limit].to_pylist())

    def choose_baseline(self) -> Any:
        """Return the raw value that attributions are relative to. None means missing."""
        return next(iter(self.list_frequent_values(1)), None)

    def build_value_encoder(self, fallback: ValueEncoder, missing: Markers) -> ValueEncoder:
        """Return a fast equivalent of `fallback`, which sends one raw value through batch preprocessing."""
        return fallback

    def choose_onnx_dtype(self, requested: str) -> str:
        """Return the dtype of the ONNX input. `requested` is "auto", "float32" or "float64"."""
        return "float32"

    def describe_onnx_input(self) -> dict[str, Any]:
        """Return what the caller of an ONNX model needs to encode the column, or raise NotImplementedError."""
        if self.column.is_variable_length:
            raise NotImplementedError(
                "text, image, audio and sparse vector columns have no ONNX equivalent. Serve the model through MLflow."
            )
        return {}

    def emit_onnx(self, graph: OnnxColumn) -> Any:
        """Add the ONNX input and return the encoded tensor. By default, the caller encodes the column."""
        return graph.add_input(self.input_spec.shape)


@dataclass(frozen=True, eq=False)
class UnusedCompanion(Feature):
    """A feature without a network input: a companion column that training found no use for, or a `ChatPart`."""

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, (0,))

    def encode(self, stored: Array) -> Array:
        return np.empty((len(stored), 0))

    def describe(self) -> str:
        return "not needed"


def build_type_error(name: str, arrow_type: pa.DataType, expected: str) -> DataError:
    """Build the error for a column whose Arrow type its kind does not support."""
    return DataError(f"column {name!r} has type {arrow_type}, but must hold {expected}. Convert it first.")


def read_floats(
    column: TableColumn,
    values: pa.Array,
    missing: Markers,
    problems: InvalidRowCollector,
    decimal: str = ".",
    value_format: str = "",
) -> Array:
    """Convert a column to float64 (N,), with NaN for missing values."""
    if is_text(values.type):
        texts = standardize_strings(column.name, trim_and_mask_missing(values, missing), value_format, problems)
        values = parse_floats_recording_invalid(column.name, texts, problems, decimal)
    x: Array = values.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
    infinite = np.flatnonzero(np.isinf(x))
    if len(infinite):
        problems.add(column.name, "infinite", infinite, x[infinite[0]])
        x = np.where(np.isinf(x), np.nan, x)
    return x


def read_list_elements[T](
    read: Callable[..., T], column: TableColumn, lists: pa.Array, missing: Markers, problems: InvalidRowCollector
) -> tuple[T, Array, Array, Array]:
    """Convert the elements of all lists with `read`. An invalid element makes its row invalid.

    Return the converted elements, the row and position of each element, and the length of each list.
    """
    element = pa.float64() if pa.types.is_null(lists.type) else lists.type.value_type
    lists = lists.cast(pa.large_list(element))
    lengths = pc.list_value_length(lists).fill_null(0).to_numpy(zero_copy_only=False).astype(np.int64)
    row = np.repeat(np.arange(len(lists)), lengths)
    element_problems = InvalidRowCollector(len(row))
    elements = read(column, lists.flatten(), missing, element_problems)
    for (name, reason), problem in element_problems.found.items():
        problems.add(name, reason, np.unique(row[element_problems.bad]), problem.text)
    return elements, row, np.arange(len(row)) - np.repeat(np.cumsum(lengths) - lengths, lengths), lengths
