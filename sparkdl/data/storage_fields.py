"""`StorageField`, which describes how feature or label columns become one stored array."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np
import pyarrow as pa

from sparkdl._base.images import PixelRange
from sparkdl._base.typing import Shape
from sparkdl.columns.kinds.base import TableColumn
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.columns.vision.views import ImageView
from sparkdl.columns.vocabulary import Vocabulary
from sparkdl.data.shards.records import parse_record_layout
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import fits_int64, get_logical_type, is_ml_vector_type, is_number, is_text
from sparkdl.read.io.quantities import is_time_span

TEXT_REMEDY = "Convert strings to numbers first, for example with StringIndexer and OneHotEncoder."
TIME_REMEDY = "Convert times to numbers first, for example with unix_timestamp, hour or dayofweek."
PARTS_REMEDY = "Select the nested fields that you need as separate columns."


@dataclass(frozen=True)
class StorageField:
    """Describes how input columns become one stored array of features or labels: its source, dtype and shape.

    Attributes:
        columns: Source columns.
        kind: "scalars", "list", "vector", "binary" or "image" for arrays, "table" for tabular features, and "bool",
            "int", "float" or "string" for scalar labels. "mask" and "steps" are labels with a class per position.
        dtype: Storage dtype. Scalars of mixed types list one per column, as in "int32,float32".
        shape: Shape of one sample, or None until a row has been seen.
        depth: Nesting depth of a list column.
        channels: Number of image channels to convert to.
        keep: Convert nulls to NaN and accept non-finite values.
        table: The columns of a tabular field.
        resize: Image resizing method.
        learnt: Whether `shape` was inferred from the first row.
        largest: Largest magnitude that the training dtype can represent.
        formats: For scalar columns, the number format in which each reads strings. Empty for plain numbers.
        pads: Whether lists are padded or cut at their start to fit `shape`.
        crop_fraction: Share of each side that is kept of a resized image.
        reduces_jpegs: Whether large JPEG files are decoded at a reduced size.
        crops_after_resizing: Whether a whole image is resized before its center is cropped.
        pixel_range: The values that become black and white in image files of more than 8 bits.
        payloads: What the shards store instead of an image's pixels: "originals" for random crops, or "files" where
            those are smaller.
        spellings: The known categories by column, which scored values match in any letter case.
    """

    columns: tuple[str, ...]
    kind: str
    dtype: str
    shape: Shape | None = ()
    depth: int = 0
    channels: int | None = None
    keep: bool = False
    table: tuple[TableColumn, ...] = ()
    resize: str = "none"
    learnt: bool = False
    largest: float = float(np.finfo(np.float64).max)
    formats: tuple[str, ...] = dataclasses.field(default=(), kw_only=True)
    spellings: Mapping[str, Vocabulary] | None = dataclasses.field(
        default=None, kw_only=True, compare=False, repr=False
    )
    pads: bool = dataclasses.field(default=False, kw_only=True)
    crop_fraction: float = dataclasses.field(default=1.0, kw_only=True)
    reduces_jpegs: bool = dataclasses.field(default=False, kw_only=True)
    crops_after_resizing: bool = dataclasses.field(default=False, kw_only=True)
    pixel_range: PixelRange | None = dataclasses.field(default=None, kw_only=True)
    payloads: Literal["none", "files", "originals"] = dataclasses.field(default="none", kw_only=True)
    # Whether the EXIF orientation and transparency of images are ignored.
    _ignores_metadata: bool = dataclasses.field(default=False, kw_only=True, repr=False)

    @property
    def name(self) -> str:
        """Name of the first input column that the features or labels are read from."""
        return self.columns[0]

    @property
    def view(self) -> ImageView:
        """How images or masks are fitted to `shape`."""
        size = (self.shape[0], self.shape[1]) if self.shape else None
        decoding = self._ignores_metadata, self.reduces_jpegs, self.pixel_range, self.crops_after_resizing
        return ImageView(size, self.channels, self.resize, self.crop_fraction, *decoding)

    @property
    def has_declared_shape(self) -> bool:
        """Whether the sample shape comes from the spec or schema, rather than from the first row."""
        return self.shape is not None and not self.learnt

    @property
    def column_dtypes(self) -> list[str]:
        """The NumPy dtype in which each input column's values are stored."""
        types = self.dtype.split(",")
        return types if len(types) > 1 else types * len(self.columns)

    @property
    def row_bytes(self) -> int:
        """Stored size of one sample in bytes. Valid once the shape is known."""
        size = np.dtype(self.dtype).itemsize
        return size if parse_record_layout(self.dtype) else size * math.prod(self.shape or ())


def choose_array_column_storage(
    columns: tuple[str, ...], arrow_type: pa.DataType, shape: Shape | None, training_dtype: str, is_label: bool = False
) -> StorageField:
    """Return the `StorageField` of a list or vector column. Raise DataError if its elements or nesting are invalid."""
    if is_ml_vector_type(arrow_type):
        return StorageField(columns, "vector", training_dtype, shape)
    depth, element = unnest(arrow_type)
    if not is_number(element):
        remedy = suggest_numeric_conversion(element)
        raise DataError(
            f"column {columns[0]!r} has type {arrow_type}, but its elements must be numbers. {remedy}".rstrip()
        )
    if depth > 1 and not is_label and shape is not None and (len(shape) < depth or math.prod(shape[depth:]) > 1):
        raise DataError(
            f"column {columns[0]!r} holds lists nested {depth} deep, which needs a data.shape of {depth} sizes, one "
            f"per level; got {shape}."
        )
    return StorageField(columns, "list", choose_storage_dtype(element, training_dtype), shape, depth)


def choose_storage_dtype(element_type: pa.DataType, training_dtype: str) -> str:
    """Choose the storage dtype for an Arrow type. Unsigned integers become the signed type that Spark uses."""
    signed = {"bool": "uint8", "uint8": "int16", "uint16": "int32", "uint32": "int64"}
    if fits_int64(element_type):
        return "int64" if pa.types.is_decimal(element_type) else signed.get(str(element_type), str(element_type))
    if pa.types.is_floating(element_type):
        return training_dtype if pa.types.is_float64(element_type) else "float32"
    return "float64"


def get_max_float(dtype: str) -> float:
    """Return the largest finite value of a floating-point dtype."""
    return float(np.finfo(dtype).max)


def suggest_numeric_conversion(arrow_type: pa.DataType) -> str:
    """Return advice on converting a column of this type to numbers."""
    arrow_type = get_logical_type(arrow_type)
    if is_text(arrow_type):
        return TEXT_REMEDY
    if is_time_span(arrow_type):
        return "Convert it to a number first, for example to seconds."
    if pa.types.is_temporal(arrow_type):
        return TIME_REMEDY
    return PARTS_REMEDY if pa.types.is_struct(arrow_type) or pa.types.is_map(arrow_type) else ""


def build_type_error(name: str, schema: pa.Schema, rule: str, remedy: str = "") -> DataError:
    """Build the error for a column whose type breaks a rule."""
    kind = schema.field(name).type
    if pa.types.is_null(kind):
        return DataError(f"column {name!r} holds nothing but nulls. Check its source, or use another column.")
    shown = "vector" if is_ml_vector_type(kind) else kind
    return DataError(f"column {name!r} has type {shown}, but {rule}. {remedy}".rstrip())
