"""Conversion of an RDD to a Spark DataFrame, on the executors.

`RDD.toDF` takes the types from the first rows, and turns later values of another type into nulls. Here one job reads
all rows for their types, and sends only those types to the driver.

A field that an element lacks is null, and a nested dict is a struct. In a pair of two vectors, the first holds the
features. Vectors are NumPy arrays, lists, or the vectors of `pyspark.ml` and `pyspark.mllib`.
"""

from __future__ import annotations

import array
import reprlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import types as T

from sparkdl.errors import DataError
from sparkdl.read.names import get_field_names
from sparkdl.read.source._rdd_types import RddTypes, Types, cast_value
from sparkdl.read.source.array_pairs import list_feature_columns
from sparkdl.spark.session import fail_if_no_executors, use_driver_python

if TYPE_CHECKING:
    from pyspark import RDD

    from sparkdl.data.spec import DataSpec

Record = dict[str, Any]

# Spark looks up a value's exact type, and takes a subclass, such as a pandas Timestamp, for a struct of its attributes.
_TO_STANDARD_TYPE: dict[type, Callable[[Any], Any]] = {
    datetime: lambda value: datetime.combine(value.date(), value.timetz()),
    date: lambda value: date(value.year, value.month, value.day),
    timedelta: lambda value: timedelta(value.days, value.seconds, value.microseconds),
    str: str.__str__,  # `str` would give the name of an enum's member
    **{kind: kind for kind in (bool, int, float, bytes, Decimal)},
}


def convert_rdd(rdd: RDD[Any], spec: DataSpec | None, *, all_except: Collection[str] | None = None) -> DataFrame:
    """Convert an RDD to a DataFrame, inferring the column types from all rows.

    Unnamed vectors and labels get the column names in `spec`, or "features" and "label" without a spec. Pass
    `all_except` if the features are not chosen yet. Every column that it does not list must then have a consistent
    type.

    Raises:
        DataError: If the RDD is empty, an element is unsupported, or a column that `spec` uses mixes types other
            than int and float.
    """
    spark = SparkSession.builder.getOrCreate()
    use_driver_python(spark)
    records = rdd.map(partial(_to_record, *_name_columns(spec)))
    used = spec.required_columns if spec is not None and all_except is None else None
    inference = RddTypes(used, all_except or ())
    with fail_if_no_executors(rdd.context):
        partitions = records.mapPartitions(partial(_infer_partition_types, inference=inference)).collect()
    types: Types = {}
    for result in partitions:
        if isinstance(result, DataError):
            raise result
        inference.widen(types, result)
    if not types:
        raise DataError("An RDD must have a row to take the columns from; got an empty one. Check its source.")
    schema = T.StructType([T.StructField(name, inference.finish(name, kind)) for name, kind in types.items()])
    # Spark's check is slow on vectors, and only the instances of plain classes are still unchecked.
    is_nested = any(isinstance(kind, T.StructType) for kind in types.values())
    return spark.createDataFrame(records.map(partial(cast_value, kind=schema)), schema, verifySchema=is_nested)


def _name_columns(spec: DataSpec | None) -> tuple[list[str], str]:
    """Return the feature column names and the label column name for RDD elements without field names."""
    if spec is None:
        return ["features"], "label"
    features = list_feature_columns(spec)
    labels = [name for name in spec.label_columns if name not in features]
    return features, labels[0] if len(labels) == 1 else "label"


def _to_record(features: Sequence[str], label: str, element: Any) -> Record:
    """Return the values of an RDD's element by column name."""
    if isinstance(element, Mapping) and all(isinstance(name, str) for name in element):
        return {name: _to_python(value) for name, value in element.items()}
    if names := get_field_names(element):
        if len(set(names)) < len(names):
            raise DataError(f"The fields of an RDD's rows must have unique names; got {list(names)}. Rename them.")
        return dict(zip(names, map(_to_python, element), strict=False))
    values = _split_vector_and_label(element)
    if len(features) != 1:
        raise DataError(
            f"An RDD of vectors fills one feature column; got the features {reprlib.repr(features)}. Name a single "
            "feature in the DataSpec, or map each element to a Row with these fields."
        )
    return dict(zip((features[0], label), values, strict=False))


def _split_vector_and_label(element: Any) -> list[Any]:
    """Return the vector of a LabeledPoint, a pair or a bare vector, followed by the label if there is one."""
    is_point = hasattr(element, "features") and hasattr(element, "label")
    value = _to_python((element.features, element.label) if is_point else element)
    is_tuple = is_point or isinstance(element, tuple)
    if isinstance(value, list) and len(value) == 2:
        are_vectors = [_is_vector(item) for item in value]
        if is_tuple and not any(are_vectors):  # the vector may be missing
            are_vectors = [item is None for item in value]
        # A list of two vectors is one sample with two rows.
        if any(are_vectors) and (is_tuple or not all(are_vectors)):
            return value if are_vectors[0] else value[::-1]
    if _is_vector(value) and not is_tuple:
        return [value]
    raise DataError(
        "An RDD must hold Rows, named tuples, dicts with string keys, LabeledPoints, vectors, or pairs of a vector and "
        f"a label; got the {type(element).__name__} {reprlib.repr(element)}. Map each element to a Row with named "
        "fields."
    )


def _is_vector(value: Any) -> bool:
    return isinstance(value, list) or hasattr(value, "__UDT__")


def _to_python(value: Any) -> Any:
    """Convert NumPy scalars to Python scalars, and arrays and plain tuples to lists, which Spark accepts."""
    if type(value) in _TO_STANDARD_TYPE:
        return value
    if hasattr(value, "asML"):  # the default model and Spark ML take no pyspark.mllib vectors
        return value.asML()
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "Mm":
        value = value.astype(f"{value.dtype.kind}8[us]")  # nanoseconds would become an integer
    if isinstance(value, np.ndarray | np.generic | array.array):
        value = value.tolist()
    if isinstance(value, dict):
        return {key: _to_python(item) for key, item in value.items()}
    if names := get_field_names(value):
        return T.Row(*names)(*map(_to_python, value))
    if not isinstance(value, list | tuple):
        return _to_standard_scalar(value)
    return list(value if set(map(type, value)) <= {int, float} else map(_to_python, value))


def _to_standard_scalar(value: Any) -> Any:
    """Convert an instance of a scalar type's subclass to the standard type, and pandas missing values to None."""
    if type(value).__name__ in ("NaTType", "NAType"):
        return None
    for base in type(value).__mro__:
        if base in _TO_STANDARD_TYPE:
            return _TO_STANDARD_TYPE[base](value)
    return value


def _infer_partition_types(records: Iterable[Record], inference: RddTypes | None = None) -> Iterator[Types | DataError]:
    """Yield the column types of one partition.

    A DataError is yielded instead of raised, because Spark would retry the task and add a Java stack trace.
    """
    inference = inference or RddTypes(None)
    types: Types = {}
    try:
        for record in records:
            inference.widen(types, {name: inference.infer(name, value) for name, value in record.items()})
    except DataError as error:
        yield error
    else:
        yield types
