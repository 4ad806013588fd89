"""The `LabelKind` interface, through which the rest of the package handles every type of label."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.images import Size
from sparkdl._base.typing import Array, Shape
from sparkdl.columns.kinds.base import Role
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.storage_fields import StorageField
from sparkdl.read.io.sentences import TagRequest


class LabelProfile(NamedTuple):
    """Evidence from a sample of the rows and from the network, by which a label kind and its task are detected.

    Attributes:
        modality: The input of a pretrained network: "text", "image" or "chat". Empty for other networks.
        holds_images: Whether both the feature and the label are images, as in segmentation.
        tagged: Name of the sequence feature, if the label has one class per word or step of that feature.
    """

    modality: str = ""
    holds_images: bool = False
    tagged: str | None = None


@dataclass
class LabelBatch:
    """The argument of `LabelKind.read`: a batch of rows, with the settings and the collectors for its labels.

    Attributes:
        rows: The input rows.
        spec: The data spec, which names the label columns.
        storage: The stored form of the labels. `read` fills in the shape if none was declared.
        problems: Collects the invalid rows.
        image_sizes: The size of each row's image before it was resized.
        missing_labels: The class names that mean a missing value.
        standardize: Rewrites numeric strings in the plain number format.
        stored: Arrays by shard column, which the shards store instead of the result of `read`.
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
        unit: The noun for one labeled item in error messages: "row", "pixel" or "step".
        modality: The required type of the features: "image", "chat", or "" for any.
    """

    task: ClassVar[str | None] = None
    unit: ClassVar[str] = "row"
    modality: ClassVar[str] = ""
    shape_advice: ClassVar[str] = "Make the targets equal in length."

    def matches(self, profile: LabelProfile) -> bool:
        """Return whether `profile` indicates this label kind, and thus its `task`."""
        return False

    def choose_role(self, spec: DataSpec) -> Role | None:
        """Return the label's role in CSV and JSON type inference, such as "number", or None for the default."""
        return None

    def request_sentences(self, spec: DataSpec) -> TagRequest | None:
        """Return the word and tag columns to read from a CoNLL-style file, or None to read files as tables."""
        return None

    def add_names(self, spec: DataSpec, known: LabelMap | None, read_schema: Callable[[str], pa.Schema]) -> DataSpec:
        """Return `spec` with the names of the class IDs, from the Arrow metadata of `read_schema(column)`."""
        return spec

    def list_file_columns(self, spec: DataSpec) -> list[str]:
        """List the feature and label columns that hold file paths if the labels are files, or else return []."""
        return []

    @abstractmethod
    def choose_storage(self, spec: DataSpec, schema: pa.Schema) -> StorageField:
        """Choose how the labels are stored. Raise DataError if their column has an unsupported type."""

    @abstractmethod
    def read(self, batch: LabelBatch) -> pa.Array:
        """Convert the labels to their stored form (N,), and add invalid rows to `batch.problems`."""

    def list_classes(self, spec: DataSpec, stored: pa.Array) -> tuple[pa.Array, Array | None]:
        """Flatten stored labels to classes (M,) and their row indices (M,), which are None for one class per row."""
        return stored, None

    def drop_marks(self, spec: DataSpec, counts: dict[Any, int]) -> DataSpec:
        """Remove missing-label sentinels, such as 255, from `counts` in place. Return a spec that ignores them."""
        return spec

    def fit_classes(self, spec: DataSpec, counts: Mapping[Any, int], known: LabelMap | None) -> LabelMap:
        """Build the label map from the count of each label, extending the declared or stored classes `known`."""
        return LabelMap.fit(counts) if known is None else known.extend(counts)

    def imply_classes(self, count_outputs: Callable[[], int]) -> list[int] | None:
        """Return the classes that the network's output count implies, or None if the labels must supply them."""
        return None

    def encode(self, spec: DataSpec, stored: Array, classes: LabelMap, shape: Shape) -> Array:
        """Convert stored labels to class indices, with -1 at ignored positions. `shape` is one row's positions."""
        return classes.encode(stored)

    def get_ignored_label(self, spec: DataSpec) -> int | None:
        """Return the label value that marks a pixel or a step to ignore, or None if there is no such value."""
        return None

    def list_row_labels(self, spec: DataSpec) -> tuple[str, ...]:
        """List the label columns in which a missing value or `spec.unlabelled` makes the whole row unlabeled."""
        return spec.label_columns

    def inherit(self, spec: DataSpec, trained: DataSpec) -> DataSpec:
        """Return `spec` with the label settings that fine-tuning inherits from `trained`, the initial model's spec."""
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
