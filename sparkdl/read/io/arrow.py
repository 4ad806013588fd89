"""Predicates and conversions for Arrow types."""

from __future__ import annotations

from collections.abc import Callable

import pyarrow as pa

VECTOR_FIELDS = ["type", "size", "indices", "values"]  # the Arrow struct of a dense or sparse Spark ML vector
IMAGE_FIELDS = ["height", "width", "nChannels", "mode", "data"]
STANDARD_TYPES = {pa.string_view().id: pa.string(), pa.binary_view().id: pa.binary(), pa.float16().id: pa.float32()}


def get_logical_type(kind: pa.DataType) -> pa.DataType:
    """Return the logical type of a column, without dictionary, run-end, view or extension encoding."""
    if isinstance(kind, pa.BaseExtensionType):
        return get_logical_type(kind.storage_type)
    if pa.types.is_dictionary(kind) or pa.types.is_run_end_encoded(kind):
        return get_logical_type(kind.value_type)
    if is_list(kind) or is_list_view(kind):
        element = get_logical_type(kind.value_type)
        return kind if is_list(kind) and element == kind.value_type else pa.large_list(element)
    if pa.types.is_decimal(kind) and kind.precision <= 38:
        return pa.decimal128(kind.precision, kind.scale)
    return STANDARD_TYPES.get(kind.id, kind)


def map_leaf_types(arrow_type: pa.DataType, replace: Callable[[pa.DataType], pa.DataType]) -> pa.DataType:
    """Rebuild a nested Arrow list or struct type, replacing each scalar type `t` in it with `replace(t)`."""
    if pa.types.is_struct(arrow_type):
        return pa.struct([field.with_type(map_leaf_types(field.type, replace)) for field in arrow_type])
    return pa.list_(map_leaf_types(arrow_type.value_type, replace)) if is_list(arrow_type) else replace(arrow_type)


def to_spark_compatible_type(kind: pa.DataType) -> pa.DataType:
    """Return the type that a column has after Spark has read it. Spark has no unsigned or large types."""
    kind = get_logical_type(kind)
    if pa.types.is_struct(kind):
        return pa.struct([(field.name, to_spark_compatible_type(field.type)) for field in kind])
    if is_list(kind):
        return pa.list_(to_spark_compatible_type(kind.value_type))
    if pa.types.is_unsigned_integer(kind):
        return {8: pa.int16(), 16: pa.int32(), 32: pa.int64(), 64: pa.decimal128(20, 0)}[kind.bit_width]
    if pa.types.is_timestamp(kind):
        return pa.timestamp("us", kind.tz and "UTC")
    if pa.types.is_date(kind):
        return pa.date32()
    if is_text(kind) or pa.types.is_null(kind) or pa.types.is_time(kind):
        return pa.string()
    return pa.binary() if is_binary_type(kind) else kind


def is_list_view(arrow_type: pa.DataType) -> bool:
    """Return whether an Arrow type is `list_view` or `large_list_view`."""
    return bool(pa.types.is_list_view(arrow_type) or pa.types.is_large_list_view(arrow_type))


def is_number(kind: pa.DataType) -> bool:
    """Return whether a type is an integer, float, decimal or boolean."""
    t = pa.types
    return bool(t.is_integer(kind) or t.is_floating(kind) or t.is_decimal(kind) or t.is_boolean(kind))


def is_list(kind: pa.DataType) -> bool:
    """Return whether a type is a list, large list or fixed-size list."""
    return bool(pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind))


def get_element_type(kind: pa.DataType) -> pa.DataType:
    """Return the type of a list's elements, and any other type unchanged."""
    return kind.value_type if is_list(kind) else kind


def is_text(kind: pa.DataType) -> bool:
    """Return whether a type is any kind of string."""
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind) or pa.types.is_string_view(kind))


def is_ml_vector_type(kind: pa.DataType) -> bool:
    """Return whether a type is the struct of a Spark ML vector."""
    return bool(pa.types.is_struct(kind)) and [kind.field(i).name for i in range(kind.num_fields)] == VECTOR_FIELDS


def is_spark_image_type(kind: pa.DataType) -> bool:
    """Return whether a type is the struct that Spark's image data source produces."""
    return bool(pa.types.is_struct(kind)) and set(IMAGE_FIELDS) <= {f.name for f in kind}


def is_binary_type(kind: pa.DataType) -> bool:
    """Return whether a type is any kind of binary."""
    t = pa.types
    return bool(t.is_binary(kind) or t.is_large_binary(kind) or t.is_fixed_size_binary(kind))


def fits_int64(kind: pa.DataType) -> bool:
    """Return whether int64 holds every value of a type. This excludes uint64, which Spark reads as decimal(20, 0)."""
    t = pa.types
    if t.is_decimal(kind):
        return bool(kind.scale == 0 and kind.precision <= 18)
    return bool(t.is_boolean(kind) or (t.is_integer(kind) and not t.is_uint64(kind)))


def is_integral_type(kind: pa.DataType) -> bool:
    """Return whether a type holds integers of any size. Databases often store IDs as decimal(38, 0)."""
    return bool(pa.types.is_integer(kind) or (pa.types.is_decimal(kind) and kind.scale == 0))


def find_common_type(a: pa.DataType, b: pa.DataType) -> pa.DataType | None:
    """Return the narrowest common type of `a` and `b`, such as double for int64 and float, or None if there is none."""
    if a == b:
        return a
    try:
        both = [pa.schema([("", kind)]) for kind in (a, b)]
        return pa.unify_schemas(both, promote_options="permissive").field(0).type
    except pa.ArrowException:
        return None
