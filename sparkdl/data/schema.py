"""Validation of a DataSpec against an Arrow schema, and the choice of storage type for each column."""

from __future__ import annotations

import dataclasses
import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from sparkdl._base.text import format_suggestion
from sparkdl.columns.column_types import resolve_column_encoding
from sparkdl.columns.companions import add_companions
from sparkdl.columns.identifiers import declare_integer_categories
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.columns.kinds.times import Time
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.value_types import align_column_types, build_record_dtype
from sparkdl.columns.vision.values import holds_image_files
from sparkdl.data.corrections import Corrections
from sparkdl.data.shards.records import format_column_dtypes
from sparkdl.data.spec import DataSpec
from sparkdl.data.storage_fields import (
    PARTS_REMEDY,
    StorageField,
    build_type_error,
    choose_array_column_storage,
    choose_storage_dtype,
    get_max_float,
)
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import (
    get_logical_type,
    is_binary_type,
    is_list,
    is_ml_vector_type,
    is_number,
    is_spark_image_type,
    is_text,
)
from sparkdl.read.io.periods import get_period

UNTYPED_REMEDY = "Read the column as strings, so that leading zeros survive."
SCALAR_LABELS = ("bool", "int", "float", "string")

NUMBERED_COLUMN = re.compile(r"_c\d+")
VALUE_AS_NAME = re.compile(r"-?\d[\d.]*|\S+( \S+){4,}")  # a number or a sentence


@dataclass(frozen=True)
class RowStorageSpec:
    """Describes how feature and label columns are read and converted to fixed-size arrays for storage.

    `resolve_column_storage` creates it from a DataSpec and the data's Arrow schema.

    Attributes:
        spec: The original spec.
        features: How the features are read and stored.
        label: How the label is read and stored. None when predicting.
        learns_vocabularies: Whether the categories of the rows enter the model's vocabularies.
    """

    spec: DataSpec
    features: StorageField
    label: StorageField | None
    learns_vocabularies: bool = dataclasses.field(default=True, kw_only=True)
    _corrections: Corrections = dataclasses.field(default=Corrections(), kw_only=True, repr=False)
    _path_columns: tuple[str, ...] = dataclasses.field(default=(), kw_only=True, repr=False)  # images given as paths

    @property
    def validation_spec(self) -> DataSpec:
        """The DataSpec for a separate validation set, which encodes each column in the same way as this dataset."""
        if not self.features.table:
            return self.spec
        kinds = {column.name: column.kind for column in self.features.table if not column.origin}
        return replace(self.spec, columns=kinds, numbers=None)


def resolve_column_storage(spec: DataSpec, schema: pa.Schema) -> RowStorageSpec:
    """Validate a spec against a schema and choose how features and label are stored.

    Args:
        spec: Names the feature, label and weight columns and their preprocessing.
        schema: Arrow schema of the data.

    Returns:
        The storage dtypes and shapes of the features and label, to pass to `features_to_array`.

    Raises:
        DataError: If a column is missing, duplicated or has an unsupported type.
    """
    require_columns_exactly_once(spec.required_columns, schema.names)
    features = _choose_feature_storage(spec, _add_column_per_vector_element(spec, schema))
    label = _choose_target_storage(spec, schema) if _has_targets(spec) else None
    if spec.weight is not None and not is_number(get_logical_type(schema.field(spec.weight).type)):
        raise build_type_error(
            spec.weight, schema, "a weight must be a number", "Cast it, or name another column in data.weight."
        )
    if spec.valid_column is not None and not pa.types.is_boolean(
        get_logical_type(schema.field(spec.valid_column).type)
    ):
        rule = "data.valid_column must be a boolean column, true for validation rows"
        raise build_type_error(spec.valid_column, schema, rule, "Cast it to boolean.")
    for name in spec.text:
        if not is_text(get_logical_type(schema.field(name).type)):
            raise build_type_error(name, schema, "data.text requires strings", UNTYPED_REMEDY)
    for name in spec.key:
        kind = get_logical_type(schema.field(name).type)
        if pa.types.is_nested(kind) or pa.types.is_null(kind):
            raise build_type_error(
                name, schema, "a key must be a number, a string, bytes, a date or a time", PARTS_REMEDY
            )
    media = [column.name for column in features.table if column.source in ("image", "audio")]
    files = features.columns if features.kind == "image" else media
    paths = tuple(name for name in files if is_text(get_logical_type(schema.field(name).type)))
    return RowStorageSpec(spec, features, label, _path_columns=paths)


def _has_targets(spec: DataSpec) -> bool:
    """Return whether rows are read for training or evaluation, as opposed to prediction."""
    return spec.label is not None or spec.target_maker is not None


def advise_on_header(wanted: Collection[str], names: Collection[str], *, is_suspected: bool = False) -> str:
    """Return the advice for missing columns if `names` may come from a CSV file without a header row, or else ""."""
    if names and all(map(NUMBERED_COLUMN.fullmatch, names)):
        return " These columns have no header. Train with these names, or add a header row: no option renames them."
    if not (is_suspected or any(map(NUMBERED_COLUMN.fullmatch, wanted)) or any(map(VALUE_AS_NAME.fullmatch, names))):
        return ""
    return (
        " If a CSV file has no header row, add one. Or set the reader option header to false, with --option "
        'header=false or sparkdl.data.DataFiles(path, options={"header": False}), and train with the column names _c0, '
        "_c1 and so on."
    )


def require_columns_exactly_once(wanted: Iterable[str], names: Sequence[str]) -> None:
    """Raise DataError unless each `wanted` column occurs exactly once in `names`."""
    counts = Counter(names)
    for name in wanted:
        if not counts[name]:
            visible = [other for other in names if not other.startswith("__sparkdl_")]
            hint = format_suggestion(name, visible, noun="columns")
            raise DataError(f"column {name!r} is not in the data. {hint}{advise_on_header([name], visible)}")
        if counts[name] > 1:
            raise DataError(f"{counts[name]} columns are called {name!r}. Rename or drop all but one.")


def match_training_storage_types(
    validation_storage: RowStorageSpec, training_storage: RowStorageSpec
) -> RowStorageSpec:
    """Make the validation data use the training data's storage types. Raise DataError if they are incompatible.

    `validation_storage` describes the validation data, and `training_storage` the training data.
    """
    features = _match_training_storage_dtype(validation_storage.features, training_storage.features)
    label = validation_storage.label
    if label is not None and training_storage.label is not None:
        label = _match_training_storage_dtype(label, training_storage.label)
    return replace(validation_storage, features=features, label=label)


def _match_training_storage_dtype(validation_field: StorageField, training_field: StorageField) -> StorageField:
    if validation_field.table:
        aligned = align_column_types(training_field.table, validation_field.table, "the training data has")
        return replace(validation_field, table=aligned)
    same_kind = validation_field.kind == training_field.kind or validation_field.kind not in SCALAR_LABELS
    compared = zip(validation_field.columns, validation_field.column_dtypes, training_field.column_dtypes, strict=True)
    for name, a, b in compared:
        if not same_kind or (validation_field.kind != "string" and not np.can_cast(a, b, "safe")):
            types = ["string" if t == "str" else t for t in (a, b)]
            raise DataError(
                f"column {name!r} is {types[0]} in the validation data but {types[1]} in the training data. Cast both "
                "to the same type."
            )
    return replace(validation_field, dtype=training_field.dtype)


def _add_column_per_vector_element(spec: DataSpec, schema: pa.Schema) -> pa.Schema:
    """Extend an Arrow schema with a float64 column for each vector element that is used as a separate feature."""
    require_columns_exactly_once(spec.entries, schema.names)
    for name, entries in spec.entries.items():
        if not _is_single_array_column([get_logical_type(schema.field(name).type)]):
            raise build_type_error(name, schema, "it must be a vector or an array of numbers, as in training")
        for entry in entries:
            schema = schema.append(pa.field(entry, pa.float64()))
    return schema


def _add_period_frequencies(spec: DataSpec, schema: pa.Schema) -> DataSpec:
    """Let each time column that holds pandas periods read their frequency, which may differ from that of training."""
    times = {name: kind for name, kind in spec.columns.items() if isinstance(kind, Time)}
    periods = {name: replace(times[name], period=own) for name in times if (own := get_period(schema.field(name)))}
    return replace(spec, columns={**spec.columns, **periods}) if periods else spec


def _choose_feature_storage(spec: DataSpec, schema: pa.Schema) -> StorageField:
    spec = _add_period_frequencies(spec, schema)
    kinds = [get_logical_type(schema.field(name).type) for name in spec.features]
    kind, keep = kinds[0], spec.handle_invalid == "keep"
    is_image = len(kinds) == 1 and (holds_image_files(kind) or is_spark_image_type(kind))  # which are decoded alike
    is_decoded = not _has_targets(spec) and spec.crop_fraction in (None, 1) and is_list(kind)  # an array of pixels
    if spec.image == "encoded" and not (is_image or is_decoded):
        raise build_type_error(spec.features[0], schema, "encoded images must be one column of bytes or paths")
    if spec.image == "spark" and not (is_image and (is_spark_image_type(kind) or not _has_targets(spec))):
        raise build_type_error(
            spec.features[0], schema, 'image="spark" needs one struct column from the image data source'
        )
    is_scored_array = not _has_targets(spec) and not spec.columns and spec.image == "none"
    scoring_numbers = is_scored_array and math.prod(spec.shape or (0,)) == len(kinds)
    if scoring_numbers and spec.numbers is None and all(is_number(k) or is_text(k) or k == pa.null() for k in kinds):
        return _choose_scalar_column_storage(spec, kinds)
    is_declared = spec.columns or spec.ambiguous or set(spec.lenient).intersection(spec.features)
    if spec.image == "none" and (is_declared or not (_is_single_array_column(kinds) or all(map(is_number, kinds)))):
        return _choose_tabular_storage(declare_integer_categories(spec, schema), kinds)
    if spec.numbers is not None:
        if not all(map(is_number, kinds)):
            rule = 'data.numbers and the default model, "tabular", need one column per feature'
            raise build_type_error(spec.features[0], schema, rule, "Choose another model, such as mlp.")
        return _choose_tabular_storage(declare_integer_categories(spec, schema), kinds)
    if all(map(is_number, kinds)):
        return _choose_scalar_column_storage(spec, kinds)
    if spec.image != "none" and is_image:
        channels = spec.channels or (spec.shape or (0, 0, None))[2]
        field = StorageField(spec.features, "image", "uint8", spec.shape, channels=channels, resize=spec.resize)
        field = replace(field, crop_fraction=spec.crop_fraction or 1.0, reduces_jpegs=spec.reading.reduces_jpegs)
        field = replace(field, crops_after_resizing=spec.reading.crops_after_resizing)
        return replace(field, pixel_range=spec.pixel_range, _ignores_metadata=not spec.reading.normalizes_images)
    if is_binary_type(kind):
        return StorageField(spec.features, "binary", "uint8", spec.shape)
    field = choose_array_column_storage(spec.features, kind, spec.shape, spec.dtype)
    field = replace(field, pads=spec.pad and spec.shape is not None)
    # NaN in place of a null needs a float.
    return replace(field, dtype=str(np.result_type(field.dtype, spec.dtype)), keep=True) if keep else field


def _is_single_array_column(arrow_types: list[pa.DataType]) -> bool:
    """Return whether the features are a single column of numeric arrays, vectors or bytes."""
    kind = arrow_types[0]
    depth, element = unnest(kind)
    is_array = is_ml_vector_type(kind) or is_binary_type(kind) or (depth > 0 and is_number(element))
    return len(arrow_types) == 1 and is_array


def _choose_tabular_storage(spec: DataSpec, arrow_types: list[pa.DataType]) -> StorageField:
    """Choose the encoding of each tabular feature column, and the NumPy dtype that stores a row of these columns."""
    array_options = {
        "shape": spec.shape,
        "scale": spec.resolved_scale != 1.0,
        "standardize": spec.standardize,
        "mean": spec.mean,
    }
    if conflicts := [name for name, value in array_options.items() if value]:
        non_numeric = ((n, k) for n, k in zip(spec.features, arrow_types, strict=True) if not is_number(k))
        name, kind = next(non_numeric, ("", None))
        cause = f"column {name!r} has type {kind}" if name else "the features are tabular"
        if name and not _has_targets(spec):  # predicting with a model that was trained on numeric arrays
            raise DataError(f"{cause}, but the model was trained on numbers. Cast it to a numeric type.")
        raise DataError(
            f"{cause}, but data.{conflicts[0]} applies only to numeric arrays. Remove that option, and configure "
            "tabular features with data.columns and data.numbers."
        )
    columns = [
        resolve_column_encoding(name, kind, spec.columns.get(name), spec.numbers)
        for name, kind in zip(spec.features, arrow_types, strict=True)
    ]
    columns = [replace(c, is_lenient=c.name in spec.lenient, folds_units=spec.reading.folds_units) for c in columns]
    table = tuple(add_companions(columns, spec.ambiguous, spec.numbers))
    return StorageField(spec.features, "table", f"V{build_record_dtype(table).itemsize}", (), table=table)


def _choose_scalar_column_storage(spec: DataSpec, arrow_types: list[pa.DataType]) -> StorageField:
    """Choose how to store numeric scalar columns. Each keeps its own dtype, so nothing is rounded or widened."""
    n, keep = len(arrow_types), spec.handle_invalid == "keep"
    if spec.shape is not None and math.prod(spec.shape) != n:
        raise DataError(
            f"data.shape {spec.shape} holds {math.prod(spec.shape)} values, but data.features names {n} columns. "
            "Correct one of them."
        )
    types = [choose_storage_dtype(kind, "float64") for kind in arrow_types]
    if keep:  # NaN in place of a null needs a float
        types = [str(np.result_type(t, np.float32)) for t in types]
    field = StorageField(spec.features, "scalars", format_column_dtypes(types), spec.shape or (n,), keep=keep)
    if spec.standardize or spec.mean is not None:
        return field
    return replace(field, largest=min(field.largest, get_max_float(spec.dtype) / abs(spec.resolved_scale)))


def _choose_target_storage(spec: DataSpec, schema: pa.Schema) -> StorageField:
    """Choose how to read and store the targets: one column, several columns, or a list column for multi-label."""
    if spec.target_maker is not None:
        no_rows = pa.record_batch({name: pa.nulls(0, schema.field(name).type) for name in spec.required_columns})
        made = tuple(spec.target_maker.make_targets(no_rows, spec).schema.names)
        field = StorageField(made, "scalars", "float64", (len(made),), largest=get_max_float(spec.dtype))
        if not spec.target_maker.copies_features or spec.image != "none":
            return field
        features = _choose_feature_storage(spec, schema)
        return field if features.table else replace(features, dtype="float64", keep=False, largest=field.largest)
    return get_label_kind(spec).choose_storage(spec, schema)
