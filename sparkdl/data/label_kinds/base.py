"""The contract of a label kind, through which the rest of the package treats all labels alike."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._images import Size
from sparkdl._typing import Array, Shape
from sparkdl.data.io.sentences import TagRequest
from sparkdl.data.labels import LabelMap
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.storage_fields import StorageField
from sparkdl.data.tabular.kinds.base import Role


class LabelProfile(NamedTuple):
    """What a sample of the rows and the network show about the label.

    Attributes:
        modality: What a pretrained network reads: "text", "image" or "chat". Empty for other networks.
        holds_images: Whether each label is an image of its own, beside a feature that is an image.
        tagged: The feature to whose words or steps the label gives one class each, if any.
    """

    modality: str = ""
    holds_images: bool = False
    tagged: str | None = None


@dataclass
class LabelBatch:
    """A batch of rows whose labels are being read.

    Attributes:
        rows: The input rows.
        spec: Names their columns.
        storage: How the labels are stored. Reading fills in a shape that is not declared.
        problems: Collects the invalid rows.
        image_sizes: The size of each row's image before it was resized.
        missing_labels: The class names that mean a missing value.
        standardize: Rewrites the numbers among strings as plain numbers.
        stored: By shard column, what the shards store in place of the values that `read` returns.
    """

    rows: pa.RecordBatch
    spec: DataSpec
    storage: StorageField
    problems: InvalidRowCollector
    image_sizes: Mapping[int, Size]
    missing_labels: Sequence[str]
    standardize: Callable[[pa.Array], pa.Array]
    stored: dict[str, Array] = field(default_factory=dict)


class LabelKind(ABC):
    """Base class of the label kinds. The defaults suit a label with one value per row.

    Attributes:
        task: The built-in task of such labels, or None if the loss decides the task.
        unit: What has one label, for messages.
        modality: What the features must be: "image", "chat", or "" for anything.
    """

    task: ClassVar[str | None] = None
    unit: ClassVar[str] = "row"
    modality: ClassVar[str] = ""
    shape_advice: ClassVar[str] = "Make the targets equal in length."

    def matches(self, profile: LabelProfile) -> bool:
        """Return whether a label with this profile selects `task`."""
        return False

    def choose_role(self, spec: DataSpec) -> Role | None:
        """Limit the formats that the CSV and JSON readers try for the label."""
        return None

    def request_sentences(self, spec: DataSpec) -> TagRequest | None:
        """Return the columns to fill if a file with one word per line is to be read by sentences."""
        return None

    def add_names(self, spec: DataSpec, known: LabelMap | None, read_schema: Callable[[str], pa.Schema]) -> DataSpec:
        """Add the names of numbered classes from the metadata that `read_schema` finds for a column."""
        return spec

    def list_file_columns(self, spec: DataSpec) -> list[str]:
        """List the columns whose strings are paths, if the labels are files."""
        return []

    @abstractmethod
    def choose_storage(self, spec: DataSpec, schema: pa.Schema) -> StorageField:
        """Choose how the labels are stored. Raise DataError if their column has an unsupported type."""

    @abstractmethod
    def read(self, batch: LabelBatch) -> pa.Array:
        """Convert the labels to their stored form (N,), and add invalid rows to `batch.problems`."""

    def list_classes(self, spec: DataSpec, stored: pa.Array) -> tuple[pa.Array, Array | None]:
        """Return the classes (M,) in stored labels, and the row (M,) of each. None means one class per row."""
        return stored, None

    def fit_classes(self, spec: DataSpec, counts: Mapping[Any, int], known: LabelMap | None) -> LabelMap:
        """Return the classes of labels with these counts. `known` are the declared or stored classes."""
        return LabelMap.fit(counts) if known is None else known.extend(counts)

    def imply_classes(self, count_outputs: Callable[[], int]) -> list[int] | None:
        """Return the classes that a network's outputs stand for without a look at the labels, if any."""
        return None

    def encode(self, spec: DataSpec, stored: Array, classes: LabelMap, shape: Shape) -> Array:
        """Convert stored labels to class indices, with -1 for ignored positions. `shape` is that of the positions."""
        return classes.encode(stored)

    def get_ignored_label(self, spec: DataSpec) -> int | None:
        """Return the value that marks positions without a label, in rows that are kept."""
        return None

    def list_row_labels(self, spec: DataSpec) -> tuple[str, ...]:
        """List the columns in which a missing value or `spec.unlabelled` leaves the whole row without a label."""
        return spec.label_columns

    def inherit(self, spec: DataSpec, trained: DataSpec) -> DataSpec:
        """Return the spec with the label settings that fine-tuning takes from the `trained` model."""
        is_same = spec.label == trained.label and not spec.label_unit
        return replace(spec, label_unit=trained.label_unit) if is_same else spec

    def format_label(self, spec: DataSpec, row: Mapping[str, Any], stored: Array) -> list[Any]:
        """List the values that describe one row's label in a report."""
        return [row[name] for name in spec.label_columns]


def to_fixed_binary(x: Array) -> pa.Array:
    """View the rows of x (N, width) as an Arrow fixed-size binary array, copying only if x is not contiguous."""
    x = np.ascontiguousarray(x)
    return pa.FixedSizeBinaryArray.from_buffers(pa.binary(x.shape[1] * x.itemsize), len(x), [None, pa.py_buffer(x)])


def to_matrix(y: pa.Array, dtype: type = np.float64) -> Array:
    """Unpack stored numbers, tags or masks as a matrix (N, width)."""
    if not pa.types.is_fixed_size_binary(y.type):
        return np.asarray(y.to_numpy())[:, None]
    width = y.type.byte_width
    return np.frombuffer(y.buffers()[1].slice(y.offset * width, len(y) * width), dtype).reshape(len(y), -1)
