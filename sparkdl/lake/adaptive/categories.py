"""Category counts that are carried between retraining runs, so that vocabularies gain new values and drop old ones."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame

from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.entries import expand_vectors
from sparkdl.columns.records import columns_to_structured_array
from sparkdl.columns.vocabulary import MAX_VALUES, ValueCounts
from sparkdl.data import DataInfo
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.spark.statistics import collect_statistics
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.read.spark.columns import prepare_arrow_transfer
from sparkdl.spark.errors import SPARK_ERRORS, convert_ingest_error
from sparkdl.spark.session import get_default_parallelism
from sparkdl.tasks.groups import Frame

LIFETIME = 100  # partitions after which a value that has not occurred again is forgotten
SMALL_VOCABULARY = 1000  # is never pruned, so that seasonal values such as months survive
MAX_DEAD_SHARE = 0.5


@dataclass(frozen=True)
class CategoryHistory:
    """For each column with a vocabulary, a table of `value`, `count` and `age`: the partitions since its last row."""

    tables: Mapping[str, pa.Table] = field(default_factory=dict)

    def add(self, info: DataInfo, rows: Frame, partitions: int) -> CategoryHistory:
        """Age the values by a number of partitions, and count the categories in their `rows`."""
        tables = dict(self.tables)
        for name, counts in _count_categories(info, rows).items():
            parts = [_with_age(counts, 0)] if len(counts) else []
            old = tables.get(name)
            if old is not None and len(old):
                parts.append(old.set_column(2, "age", pc.add(old["age"], partitions)))
            if parts:
                tables[name] = _merge(parts)
        return CategoryHistory(tables)

    def recount_rare(self, info: DataInfo, rows: Frame) -> CategoryHistory:
        """Recount the rare categories in `rows`, because the stored history omits the counts of rare values."""
        least = info.spec.min_stored_rows
        if least == 1 or not any(pc.any(pc.less(table["count"], least)).as_py() for table in self.tables.values()):
            return self
        tables = dict(self.tables)
        for name, counts in _count_categories(info, rows).items():
            if len(counts) and (table := tables.get(name)) is not None:
                found = counts["count"].take(pc.index_in(table["value"], counts["value"]))
                tables[name] = _merge([table.set_column(1, "count", pc.max_element_wise(table["count"], found))])
        return CategoryHistory(tables)

    def restart(self, info: DataInfo, rows: Frame) -> CategoryHistory:
        """Match the history to a model that was fitted from scratch. Columns without one are counted in `rows`."""
        vocabularies = get_vocabularies(info)
        shared = {name: table for name, table in self.tables.items() if name in vocabularies}
        kept = {name: table for name, table in shared.items() if table["value"].type == vocabularies[name].type}
        if kept.keys() == vocabularies.keys():
            return CategoryHistory(kept)
        known = {
            name: _with_age(pa.table({"value": values, "count": np.zeros(len(values), np.int64)}), 0)
            for name, values in vocabularies.items()
        }
        return CategoryHistory({**CategoryHistory(known).add(info, rows, 0).tables, **kept})

    def get_counts(self, names: Iterable[str] | None = None) -> dict[str, pa.Table]:
        """Return tables of `value` and `count`, most frequent first, for the named columns or for all."""
        return {name: self.tables[name].drop_columns("age") for name in (self.tables if names is None else names)}

    def list_stale_columns(self, info: DataInfo) -> list[str]:
        """List the columns whose vocabulary is large and consists mostly of forgotten values."""
        return [
            name
            for name, values in get_vocabularies(info).items()
            if len(values) > SMALL_VOCABULARY
            and name in self.tables
            and pc.mean(pc.is_in(values, self.tables[name]["value"].combine_chunks())).as_py() < 1 - MAX_DEAD_SHARE
        ]

    def drop_rare(self, info: DataInfo) -> CategoryHistory:
        """Return the history without the categories that are too rare to store, unless the model knows them."""
        tables = {}
        for name, known in get_vocabularies(info).items():
            if (table := self.tables.get(name)) is not None:
                is_frequent = pc.greater_equal(table["count"], info.spec.min_stored_rows)
                is_known = pc.is_in(table["value"], known.cast(table["value"].type))
                tables[name] = table.filter(pc.or_(is_frequent, is_known))
        return CategoryHistory(tables)

    def to_bytes(self) -> bytes:
        """Serialize the tables as an Arrow stream with one row, which holds a list for each column."""
        structs = {name: table.to_struct_array().combine_chunks() for name, table in self.tables.items() if len(table)}
        row = pa.table({name: pa.ListArray.from_arrays([0, len(values)], values) for name, values in structs.items()})
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, row.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as out:
            out.write_table(row)
        return bytes(sink.getvalue())

    @classmethod
    def from_bytes(cls, data: bytes) -> CategoryHistory:
        """Restore the output of `to_bytes`."""
        row = pa.ipc.open_stream(data).read_all()
        return cls({name: pa.Table.from_struct_array(row[name][0].values) for name in row.column_names})


def get_vocabularies(info: DataInfo) -> dict[str, pa.Array]:
    """Return the known values of each categorical column."""
    features = info.preprocess.features if isinstance(info.preprocess, TableEncoder) else ()
    return {f.column.name: f.index_vocabulary.values for f in features if f.index_vocabulary is not None}


def _with_age(counts: pa.Table, age: int) -> pa.Table:
    return counts.append_column("age", pa.array(np.full(len(counts), age, np.int64)))


def _merge(parts: list[pa.Table]) -> pa.Table:
    """Add up tables of one column, and drop the values that are too old or too many."""
    same_type = [part for part in parts if part["value"].type == parts[0]["value"].type]
    totals = pa.concat_tables(same_type).group_by("value").aggregate([("count", "sum"), ("age", "min")])
    totals = totals.select(["value", "count_sum", "age_min"]).rename_columns(["value", "count", "age"])
    if len(totals) > SMALL_VOCABULARY:
        totals = totals.filter(pc.less_equal(totals["age"], LIFETIME))
    if len(totals) > MAX_VALUES:
        totals = totals.sort_by([("age", "ascending"), ("count", "descending"), ("value", "ascending")])[:MAX_VALUES]
    return totals.sort_by([("count", "descending"), ("value", "ascending")]).combine_chunks()


def _count_categories(info: DataInfo, rows: Frame) -> dict[str, pa.Table]:
    """Count the values of the model's categorical columns, spelled as its vocabularies spell them."""
    names = [*get_vocabularies(info)]
    if not names:
        return {}
    count = partial(_count_batches, replace(info, _target_sample=None), names)
    if isinstance(rows, DataFrame):
        selected, restore = prepare_arrow_transfer(rows, info.scoring_spec.required_columns)
        slots = get_default_parallelism(rows.sparkSession)
        try:
            parts = collect_statistics(selected, slots, lambda batches: count(restore(batches)), _merge_json)
        except SPARK_ERRORS as e:
            raise convert_ingest_error(e) from e
    else:
        parts = [count(iter(rows.to_batches()))]
    totals = json.loads(_merge_json(parts))
    return {name: ValueCounts.from_json(counts).to_sorted_table() for name, counts in totals.items()}


def _count_batches(info: DataInfo, names: list[str], batches: Iterator[pa.RecordBatch]) -> str:
    totals = {name: ValueCounts() for name in names}
    for batch in batches:
        storage = info.match_training_column_types(resolve_column_storage(info.scoring_spec, batch.schema))
        ignored = InvalidRowCollector(batch.num_rows)  # the fit reports invalid rows
        columns = expand_vectors(batch, storage.spec, ignored)
        _, found = columns_to_structured_array(storage.features.table, columns, storage.spec.missing, ignored)
        for name in totals.keys() & found.keys():
            totals[name].add(found[name].values, found[name].count_rows())
    return json.dumps({name: counts.to_json() for name, counts in totals.items()})


def _merge_json(parts: Iterable[str]) -> str:
    totals = defaultdict[str, ValueCounts](ValueCounts)
    for part in parts:
        for name, counts in json.loads(part).items():
            totals[name].merge(ValueCounts.from_json(counts))
    return json.dumps({name: counts.to_json() for name, counts in totals.items()})
