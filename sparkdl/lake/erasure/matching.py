"""Telling which stored predictions belong to an erased person, and which might.

A prediction without a row in the lake may be anybody's: a request that never got a label, a row of an expired
partition, or a row of another table. It is deleted only with further evidence.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from sparkdl._base.typing import Array
from sparkdl.config import Config
from sparkdl.lake.erasure.quotes import MAX_DATE_DIGITS, parse_masks
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.serving import VERSION
from sparkdl.lake.sources.base import LakeSource, guard_reads
from sparkdl.read.spark.columns import match_columns, quote_column
from sparkdl.tasks.groups import collect

PLAIN_TYPES = ("string", "boolean", "tinyint", "smallint", "int", "bigint", "float", "double")


class RowMatcher:
    """Matches stored predictions against the lake's rows in `listing` and the `texts` that identify a person.

    Attributes:
        keys: The columns that identify a row within a partition or, if the task reads histories, a history.
    """

    def __init__(self, config: Config, source: LakeSource, listing: Manifest, texts: Collection[str]) -> None:
        task = config.resolve_task()
        spec = config.data.spec
        self._source = source
        self.listing = listing
        self._masks = parse_masks(texts)
        self.texts = {text for _, text in self._masks}
        own_keys = (config.monitor and config.monitor.key) or spec.key
        self.keys, self._has_histories = task.describe_prediction_keys(own_keys)
        self._features = () if self._has_histories else spec.features
        predicted = (f"{task.result_column}_{name}" for name in spec.label_columns)
        self._outputs = {VERSION, task.result_column, "probability", *spec.label_columns, *predicted} - {*self.keys}
        self._is_in_lake = cache(self._search_lake)
        self._read_lake = lru_cache(2)(self._collect_lake)

    def find_named_rows(self, table: pa.Table) -> Array:
        """Return a mask of the rows whose ID is one of the person's `texts`, and no longer occurs in the lake."""
        found = np.zeros(len(table), bool)
        for name, text, is_equal in self._iter_equal_cells(table):
            # A number without its column may be an amount, or the key of another person's row.
            is_id = ("", text) in self._masks and (not text.isdigit() or (self._has_histories and name in self.keys))
            if (is_id or (name.lower(), text) in self._masks) and not self._is_in_lake(name, text):
                found |= is_equal
        return found

    def can_identify(self, table: pa.Table) -> bool:
        """Return whether the logged requests in `table` have columns that could identify the person.

        These are the key columns, a column that a mask names or, for a mask without a column, any column besides the
        model's inputs and outputs.
        """
        names = {name.lower() for name in table.column_names}
        has_keys = bool(self.keys) and {*self.keys} <= {*table.column_names}
        has_extras = bool({*table.column_names} - {*self._features} - self._outputs)
        return has_keys or any(column in names if column else has_extras for column, _ in self._masks)

    def find_columns(self, table: pa.Table) -> list[str]:
        """List the columns that contain one of the person's `texts`, as a word or as a value that the lake lacks."""
        found = {
            name
            for name, text, _ in self._iter_equal_cells(table)
            if name in self.keys or (name.lower(), text) in self._masks or not self._is_in_lake(name, text)
        }
        for name, column in zip(table.column_names, table.columns, strict=True):
            texts = self._select_texts(table, name) if name in self.keys else self.texts
            if any(self.has_word(leaf, texts) for leaf in _iter_texts(column)):
                found.add(name)
        return sorted(found)

    def has_word(self, values: pa.Array | pa.ChunkedArray, texts: Collection[str]) -> bool:
        """Return whether a string has one of `texts` as a word. Short numbers are ignored, as they match dates."""
        words = [text for text in texts if not text.isdigit() or len(text) > MAX_DATE_DIGITS]
        pattern = "|".join(rf"(^|[^\pL\pN{'.' * text.isdigit()}]){re.escape(text)}($|[^\pL\pN])" for text in words)
        return bool(words and pc.any(pc.match_substring_regex(values, pattern, ignore_case=True)).as_py())

    def find_unmatched_rows(self, table: pa.Table, value: str | None, *, strict: bool = False) -> Array | None:
        """Flag the rows that the lake's partition `value` lacks. Return None if the rows cannot be compared.

        Rows are compared by their keys, or else by their features. `strict` also compares the features and all texts,
        which finds the rows that were anonymized in the lake.
        """
        if self._has_histories and not self.keys:  # the forecast of a single series
            return np.zeros(len(table), bool)
        values = tuple(each for each in self.listing.partition_values if self._has_histories or each == value)
        has_keys = self.keys and {*self.keys} <= {*table.column_names}
        names = {*(self.keys if has_keys else self._features)}
        if strict and not self._has_histories:
            names |= {*self._features, *(field.name for field in table.schema if _is_text(field.type))} - self._outputs
        lake = self._read_lake(values, tuple(sorted(names & {*table.column_names}))) if values else None
        if lake is None:
            return None
        own = []
        for field in lake.schema:
            column = table[field.name]
            if pa.types.is_integer(field.type):
                column = _to_text(column)
            with suppress(pa.ArrowException):  # such as a number that is stored as the text "NA"
                column = column.cast(field.type)
            own.append(column)
        is_present = pc.is_in(_join_cells(own), _join_cells(lake.columns).combine_chunks())
        return ~np.asarray(is_present)

    def _select_texts(self, table: pa.Table, name: str) -> set[str]:
        """Return the mask values to search for in a column: all except those that name another column of the table."""
        others = {each.lower() for each in table.column_names} - {name.lower()}
        return {text for column, text in self._masks if column not in others}

    def _iter_equal_cells(self, table: pa.Table) -> Iterator[tuple[str, str, Array]]:
        for name, column in zip(table.column_names, table.columns, strict=True):
            is_comparable = _is_text(column.type) or pa.types.is_integer(column.type)
            is_named = any(name.lower() == each for each, _ in self._masks) and not pa.types.is_nested(column.type)
            if is_named or (self.texts and name not in self._outputs and (is_comparable or name in self.keys)):
                cells = _to_text(column)
                for text in self._select_texts(table, name):
                    if (is_equal := np.asarray(pc.equal(cells, text).fill_null(False))).any():
                        yield name, text, is_equal

    def _read(self, values: Collection[str], names: Sequence[str]) -> DataFrame:
        rows = match_columns(self._source.read(self.listing, values), names)
        return rows.select(*(quote_column(name) for name in names if name in rows.columns))

    def _search_lake(self, name: str, text: str) -> bool:
        if not self.listing.partitions:
            return False
        with guard_reads(self._source):
            rows = self._read(self.listing.partition_values, [name])
            cells = F.regexp_replace(quote_column(name).cast("string"), r"\.0$", "")
            return bool(rows.columns and len(collect(rows.where(cells == text).limit(1))))

    def _collect_lake(self, values: tuple[str, ...], names: tuple[str, ...]) -> pa.Table | None:
        with guard_reads(self._source):
            rows = self._read(values, names)
            compared = [name for name, kind in rows.dtypes if kind in PLAIN_TYPES or name in self.keys]
            return collect(rows.select(*map(quote_column, compared)).distinct()) if compared else None

    def count_lake_rows(self, value: str) -> int:
        """Count the rows of one of the lake's partitions."""
        with guard_reads(self._source):
            return int(collect(self._source.read(self.listing, [value]).groupBy().count())[0][0].as_py())


def _is_text(kind: pa.DataType) -> bool:
    return str(kind.value_type if pa.types.is_dictionary(kind) else kind) in ("string", "large_string", "string_view")


def _to_text(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Convert a column to strings, and drop a trailing ".0", because a request may send an integer as a float."""
    return pc.replace_substring_regex(column.cast(pa.string()), r"^(-?\d+)\.0$", r"\1")


def _join_cells(columns: Sequence[pa.ChunkedArray]) -> pa.ChunkedArray:
    return pc.binary_join_element_wise(*(column.cast(pa.string()).fill_null("") for column in columns), "\0")


def _iter_texts(column: pa.ChunkedArray) -> Iterator[pa.ChunkedArray]:
    """Yield the strings of a column, including those in its lists, maps and structs, and the integers of structs."""
    kind = column.type
    if _is_text(kind):
        yield column.cast(pa.large_string())
    elif pa.types.is_struct(kind):
        for field in column.flatten():
            yield from _iter_texts(field.cast(pa.string()) if pa.types.is_integer(field.type) else field)
    elif pa.types.is_map(kind):
        yield from _iter_texts(column.cast(pa.list_(pa.struct([kind.key_field, kind.item_field]))))
    elif pa.types.is_nested(kind):
        yield from _iter_texts(pc.list_flatten(column))
