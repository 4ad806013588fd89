"""Read and compare the ML attributes that stages such as VectorAssembler and StringIndexer attach to columns.

A `df` is anything with a `schema` of Spark or Arrow: a DataFrame, a table, a batch or a `FileDataset`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl._base.inputs import Inputs
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.base import Kind
from sparkdl.columns.kinds.categories import Category
from sparkdl.columns.kinds.sparse_vectors import SparseVector
from sparkdl.data.info import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError

MAX_ENTRIES = 512  # longest vector that is split into tabular features, each with its own embedding
UNKNOWN_LABEL = "__unknown"  # appended by StringIndexer(handleInvalid="keep")
METADATA_KEY = b"SPARK::metadata::json"  # of an Arrow field, as in the result of `DataFrame.toArrow`
FOOTER_KEY = b"org.apache.spark.sql.parquet.row.metadata"  # the Spark schema in a Parquet footer


def add_footer_metadata(fields: Iterable[pa.Field], footer: Mapping[bytes, bytes] | None) -> Iterator[pa.Field]:
    """Attach to the fields of a Parquet file the ML attributes that Spark has stored in its footer."""
    stored = (footer or {}).get(FOOTER_KEY, b"")
    columns = json.loads(stored)["fields"] if b'"ml_attr"' in stored else ()
    metadata = {column["name"]: column["metadata"] for column in columns if "ml_attr" in column["metadata"]}
    return (f.with_metadata({METADATA_KEY: json.dumps(metadata[f.name])}) if f.name in metadata else f for f in fields)


def count_declared_entries(df: Any, name: str) -> int:
    """Return the length of a vector column according to its ML attributes, or 0 if they do not tell."""
    return int(_get_spark_ml_metadata(df, name).get("num_attrs", 0)) or len(read_vector_attributes(df, name))


def add_entries(df: Any, spec: DataSpec, sizes: Mapping[str, int]) -> DataSpec:
    """Return a spec that treats each entry of the features in `sizes` as a tabular column.

    Entries take their names from VectorAssembler, or are called `features[0]` and so on. StringIndexer outputs are
    categorical. Vectors longer than MAX_ENTRIES are not split.
    """
    features, entries, kinds = list[str](), dict(spec.entries), dict[str, Kind]()
    taken = {*spec.required_columns}
    for name in spec.features:
        if not 0 < sizes.get(name, 0) <= MAX_ENTRIES:
            features.append(name)
            continue
        entry_attributes = read_vector_attributes(df, name)
        names = _choose_vector_element_names(name, sizes[name], entry_attributes, taken)
        kinds |= {names[attribute["idx"]]: Category() for attribute, nominal in entry_attributes if nominal}
        taken |= {*names}
        features += names
        entries[name] = tuple(names)
    return replace(spec, features=tuple(features), entries=entries, columns={**kinds, **spec.columns})


def list_vector_sizes(info: DataInfo) -> dict[str, int]:
    """Return the length of each feature column that a model reads as a vector."""
    if not isinstance(info.shape, Inputs):
        return dict.fromkeys(info.spec.features, math.prod(info.shape)) if len(info.spec.features) == 1 else {}
    sparse = {name: kind.size for name, kind in info.spec.columns.items() if isinstance(kind, SparseVector)}
    return sparse | {name: len(entries) for name, entries in info.spec.entries.items()}


def get_attributes_by_type(df: Any, name: str) -> dict[str, list[Mapping[str, Any]]]:
    """Return the ML attributes of a vector column's entries under "numeric", "nominal" and "binary"."""
    return dict(_get_spark_ml_metadata(df, name).get("attrs", {}))


def read_vector_attributes(df: Any, name: str) -> list[tuple[Mapping[str, Any], bool]]:
    """List the Spark ML metadata of a vector column's elements, as (attribute dict, is categorical) pairs."""
    groups = get_attributes_by_type(df, name)
    return [(attribute, kind == "nominal") for kind, group in groups.items() for attribute in group]


def _choose_vector_element_names(
    name: str, size: int, entry_attributes: Sequence[tuple[Mapping[str, Any], bool]], used_names: Collection[str]
) -> list[str]:
    """Name vector entries after their source columns, or by position if those names are not unique."""
    positional = [f"{name}[{i}]" for i in range(size)]
    names = positional.copy()
    for attribute, _ in entry_attributes:
        if attribute.get("name", name) not in {*used_names, name}:
            names[attribute["idx"]] = attribute["name"]
    return names if len({*names}) == size else positional


def _get_spark_ml_metadata(df: Any, name: str) -> Any:
    if not isinstance(df.schema, pa.Schema):
        return df.schema[name].metadata.get("ml_attr", {})
    field = df.schema.field(df.schema.get_all_field_indices(name)[0])
    return json.loads((field.metadata or {}).get(METADATA_KEY, "{}")).get("ml_attr", {})


def list_string_indexer_classes(df: Any, label: str | None) -> tuple[float, ...] | None:
    """Return all indices of a StringIndexer label column, including unused ones, or None for other columns."""
    ml_attr = {} if label is None or label not in df.schema.names else _get_spark_ml_metadata(df, label)
    count = len(ml_attr.get("vals", ())) or int(ml_attr.get("num_vals", 0))
    return tuple(map(float, range(count))) if ml_attr.get("type") == "nominal" and count > 1 else None


def record_ml_attributes(df: Any, info: DataInfo) -> DataInfo:
    """Add the training columns' Spark ML metadata (feature names and category order) to the dataset description.

    At prediction time, this metadata reveals whether a VectorAssembler or StringIndexer has changed.
    """
    columns = {name: _read_vector_element_metadata(df, name) for name in info.spec.required_columns}
    features = info.preprocess.features if isinstance(info.preprocess, TableEncoder) else ()
    vocabularies = {feature.column.name: feature.index_vocabulary for feature in features}
    for name, entries in columns.items():
        for position, entry in entries.items():
            feature = info.spec.entries[name][int(position)] if position and name in info.spec.entries else name
            if "values" in entry and (vocabulary := vocabularies.get(feature)) is not None:
                # The model stores only the names of its own categories.
                known = {str(index) for index in vocabulary.values.to_pylist()}
                entry["values"] = [v if str(i) in known else UNKNOWN_LABEL for i, v in enumerate(entry["values"])]
    return replace(info, vectors={name: entries for name, entries in columns.items() if entries})


def check_ml_attributes(df: Any, info: DataInfo, names: Collection[str]) -> None:
    """Raise DataError if Spark ML metadata shows that feature order or category indices changed since training.

    Renamed entries, appended categories and columns without ML attributes are accepted.
    """
    for name in {*names} & {*df.schema.names} & {*info.vectors, *info.spec.entries}:
        # Models from before version 0.2 only stored the entry names of vectors that were split into columns.
        fallback = {str(i): {"name": entry} for i, entry in enumerate(info.spec.entries.get(name, ()))}
        _check_entries(name, info.vectors.get(name, fallback), _read_vector_element_metadata(df, name))


def compare_ml_attributes(first: pa.Field, later: pa.Field, context: str) -> None:
    """Apply the rules of `check_ml_attributes` to one column of two files. `context` starts the error's message."""
    entries = (_read_vector_element_metadata(pa.schema([field]).empty_table(), field.name) for field in (first, later))
    try:
        _check_entries(first.name, *entries)
    except DataError as error:
        raise DataError(f"{context} {error}") from None


def _check_entries(name: str, trained: Mapping[str, Any], current: Mapping[str, Any]) -> None:
    trained_names = {entry.get("name") for entry in trained.values()}
    for position, entry in current.items():
        before = trained.get(position, {})
        old, new = before.get("name"), entry.get("name")
        # A one-hot entry is named after its category, so any other name changes its meaning.
        if old and new and old != new and (new in trained_names or before.get("binary")):
            raise DataError(
                f"Entry {position} of the vector column {name!r} is {new!r}, but it was {old!r} in training. Use "
                "the same VectorAssembler inputCols, in the same order, and the same fitted encoders."
            )
        where = f"column {name!r}" + (f" (entry {new or position!r})" if position else "")
        _check_category_order(where, before.get("values", ()), entry.get("values", ()))


def _check_category_order(
    column_description: str, training_categories: Sequence[str], current_categories: Sequence[str]
) -> None:
    for index, (old, new) in enumerate(zip(training_categories, current_categories, strict=False)):
        if old not in (new, UNKNOWN_LABEL):
            raise DataError(
                f"Index {index} in {column_description} means {new!r}, but it meant {old!r} in training. Reuse the "
                "fitted StringIndexerModel, or append new categories with StringIndexerModel.from_labels."
            )


def _read_vector_element_metadata(df: Any, name: str) -> dict[str, dict[str, Any]]:
    """Read the name and categories of each vector element from a column's Spark ML metadata.

    The result is keyed by the element's index as a string. A scalar column uses the key "".
    """
    metadata = _get_spark_ml_metadata(df, name)
    if "vals" in metadata:
        return {"": {"values": metadata["vals"]}}
    entries = {}
    for kind, group in metadata.get("attrs", {}).items():
        for attribute in group:
            facts = {"name": attribute.get("name"), "values": attribute.get("vals"), "binary": kind == "binary"}
            if any(facts.values()):
                entries[str(attribute["idx"])] = {key: value for key, value in facts.items() if value}
    return entries
