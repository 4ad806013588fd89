"""Reading stored inputs as the model read them, whatever their type and spelling in the stored predictions."""

from __future__ import annotations

import re
from dataclasses import dataclass

import pyarrow as pa

from sparkdl.columns.encoder import TableEncoder, match_training_types
from sparkdl.columns.kinds.base import TableColumn
from sparkdl.columns.kinds.times import NO_TIME
from sparkdl.columns.records import columns_to_structured_array
from sparkdl.data import Category, DataInfo, Number, Time
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.lake.validation.distribution import CategoryCounts, ColumnHistogram
from sparkdl.read.io.arrow import is_number
from sparkdl.read.io.values import DECIMAL_COMMA, DECIMAL_POINT

ANY_NUMBER = pa.decimal128(38, 9)
LARGE_FLOAT = re.compile(r"-?\d\.\d+E\d+")  # how Spark prints floats from 10 million on


@dataclass(frozen=True)
class ColumnReader:
    """A model's conversion of one column of numbers, categories or times. It is small enough to send to executors."""

    column: TableColumn
    missing: tuple[str, ...]

    @property
    def reads_times(self) -> bool:
        """Whether `read` returns microseconds."""
        return isinstance(self.column.kind, Time)

    def read(self, values: pa.Array) -> pa.Array:
        """Convert strings or numbers to float64, int64 or strings, with null for missing and invalid values."""
        if self.reads_times or not is_number(values.type):
            values = values.cast(pa.string())
        batch = pa.record_batch({self.column.name: values})
        x, categories = columns_to_structured_array([self.column], batch, self.missing, InvalidRowCollector(len(batch)))
        if (coded := categories.get(self.column.name)) is not None:
            return coded.values.take(pa.array(coded.which, mask=coded.which < 0))
        stored = x["f0"]
        return pa.array(stored, mask=stored == NO_TIME) if self.reads_times else pa.array(stored, from_pandas=True)

    def read_categories(self, histogram: CategoryCounts) -> pa.Array:
        """Apply `read` to the categories of the training data, which Spark has converted to strings."""
        texts = list(histogram.counts)
        if self.column.source == "whole":
            texts = [f"{float(text):f}" if LARGE_FLOAT.fullmatch(text) else text for text in texts]
        return self.read(pa.array(texts, pa.string()))


def create_reader(data: DataInfo, name: str, histogram: ColumnHistogram) -> ColumnReader | None:
    """Return the reader of a column, or None if it holds lists, vectors, free text or images."""
    encoder = data.preprocess
    if not isinstance(encoder, TableEncoder) or name not in encoder.column_kinds:
        return _create_default_reader(data, name, histogram)
    spec = data.scoring_spec
    kind = spec.columns[name]
    column = TableColumn(name, kind, "text")
    features = tuple(each for each in encoder.features if name in (each.column.name, each.column.origin))
    if type(kind) is Category:
        # A request log cannot tell 10.0 from "10.0". Both get the category that the model gives the number.
        own = DataSpec((name,), columns={name: kind}, ambiguous=(name,) * (len(features) > 1))
        storage = resolve_column_storage(own, pa.schema({name: ANY_NUMBER}))
        column = match_training_types(storage, TableEncoder(features)).features.table[0]
    elif not isinstance(kind, Number | Time):
        return _create_default_reader(data, name, histogram)
    return ColumnReader(column, spec.missing)


def _create_default_reader(data: DataInfo, name: str, histogram: ColumnHistogram) -> ColumnReader | None:
    """Read the columns of numeric arrays and of histories, which have no column kinds."""
    if isinstance(histogram, CategoryCounts):
        holds_numbers = bool(histogram.counts) and histogram.counts.keys() <= {"true", "false"}
    else:
        holds_numbers = histogram.low is not None
        if not holds_numbers and (name in data.spec.features or name in data.spec.entries):
            return None
    if not holds_numbers:
        return ColumnReader(TableColumn(name, Category(), "text", scale=0), data.spec.missing)
    detected = data.detected.get("columns", {}).get(name)
    kind = Number(format=detected) if detected in (DECIMAL_POINT, DECIMAL_COMMA) else Number()
    return ColumnReader(TableColumn(name, kind, "text"), data.spec.missing)
