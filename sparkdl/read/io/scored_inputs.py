"""Checks that the rows to be scored, and each of their files, hold the model's features in a readable form.

A row's prediction depends only on that row, so an unreadable value is always missing. These checks decide whether the
whole input is refused instead.
"""

from __future__ import annotations

import math
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.device_jobs import is_in_task
from sparkdl.columns.events.fields import flatten_events, match_fields
from sparkdl.columns.kinds.base import TableColumn
from sparkdl.columns.records import is_lenient
from sparkdl.columns.string_columns import MAX_FREQUENT_WORDS, MAX_WORD_SHARE
from sparkdl.data.info import DataInfo
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import get_logical_type, is_list, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings, trim_and_mask_missing
from sparkdl.read.names import match_batch, select_sources

MAX_UNREADABLE = 10  # values that are missing even if an input has no others
CHANCE_MARGIN = 1.5  # times the root of a count: five standard deviations of the share that training accepts
# The share of the rows that a few repeated words may fill. They may stand for missing values, which sorting gathers.
WHOLE_INPUT, ONE_FILE, SPARK_PART = MAX_WORD_SHARE, 0.5, 1.0
COUNTED_VALUES = 8192  # at once, because each call of a parser costs milliseconds
PROBED_VALUES = 256  # of those, whose other values count as readable if all of these are
DATED_PATH = re.compile(r"(?i)(?<![\da-z])(19|20)\d\d(\d\d){0,4}(?![\da-z])|(date|day|dt|week|month|year)=")


class UnreadableInputError(DataError):
    """Many values of a feature cannot be read. The fault is the input's, so skipping rows does not repair it."""


class LenientColumns(NamedTuple):
    """The features in which a string that cannot be read is missing, and the strings that mean a missing value."""

    columns: Sequence[TableColumn] = ()
    missing: Sequence[str] = ()

    @classmethod
    def of(cls, info: DataInfo | None) -> LenientColumns:
        """Return those of a model, or none."""
        if info is None:
            return cls()
        spec = info.scoring_spec
        kinds = {name: kind for name, kind in spec.columns.items() if not (kind.is_variable_length or kind.list_length)}
        columns = (TableColumn(name, kind, "text", is_lenient=name in spec.lenient) for name, kind in kinds.items())
        lenient = [column for column in columns if is_lenient(column, pa.string())]
        for name, kind in spec.columns.items():
            for key, each in kind.lenient_fields.items():
                lenient.append(TableColumn(f"{name}.{key}", each, "text", origin=name))
        return cls(lenient, spec.missing)

    def check(
        self, batches: Iterable[pa.RecordBatch], source: str = "the input", scope: float | None = None
    ) -> Iterator[pa.RecordBatch]:
        """Yield the batches, and then raise UnreadableInputError if many strings of a feature could not be read.

        Args:
            batches: Rows to be scored.
            source: The name of the rows in the message.
            scope: What the rows are: `WHOLE_INPUT`, `ONE_FILE` of several, or a `SPARK_PART`. The default is the last
                in a Spark task, and otherwise the first.
        """
        scope = scope or (SPARK_PART if is_in_task() else WHOLE_INPUT)
        present = Counter[str]()
        unreadable = {column.name: Counter[str]() for column in self.columns}
        rows = Counter[str]()  # or events
        pending: dict[str, list[pa.Array]] = {name: [] for name in unreadable}
        for batch in batches:
            yield batch
            named = match_batch(batch, [column.origin or column.name for column in self.columns])
            for column in self.columns:
                rows[column.name] += len(values := _select_values(named, column))
                if is_text(get_logical_type(values.type)):
                    pending[column.name].append(decode_arrow_encodings(values).cast(pa.large_string()))
                if sum(map(len, pending[column.name])) >= COUNTED_VALUES:
                    present[column.name] += self._count(column, pending[column.name], unreadable[column.name])
                    pending[column.name] = []
        for column, counts in zip(self.columns, unreadable.values(), strict=True):
            if pending[column.name] and rows[column.name] > MAX_UNREADABLE:
                present[column.name] += self._count(column, pending[column.name], counts)
            if _are_too_many(counts, present[column.name], rows[column.name], scope):
                unit = getattr(column.kind, "unit", "")
                form = f"in the unit {unit!r}" if unit else "as in the training data"
                raise UnreadableInputError(
                    f"Only a few values of a feature may be unreadable, but column {column.name!r} of {source} is "
                    f"unreadable in {counts.total():,} of {rows[column.name]:,} {'events' if column.origin else 'rows'}"
                    f", such as {next(iter(counts))[:40]!r}. Write the values {form}, or replace them by nulls."
                )

    def _count(self, column: TableColumn, parts: list[pa.Array], unreadable: Counter[str]) -> int:
        """Return the number of values that are not missing, and add those that cannot be read to `unreadable`."""

        def select_unreadable(texts: pa.Array) -> list[str]:
            problems = InvalidRowCollector(len(texts))
            column.kind.read(replace(column, arrow_type=texts.type), texts, self.missing, problems)
            return list(texts.filter(pa.array(problems.bad)).to_pylist())

        markers = (*self.missing, *getattr(column.kind, "markers", ()))
        texts = trim_and_mask_missing(pa.concat_arrays(parts), markers).drop_null()
        choose = np.random.default_rng(0).choice
        if len(texts) <= PROBED_VALUES or select_unreadable(texts.take(choose(len(texts), PROBED_VALUES))):
            for text in select_unreadable(texts):
                # Further spellings are counted as the first, which bounds the memory.
                unreadable[text if len(unreadable) <= MAX_UNREADABLE else next(iter(unreadable))] += 1
        return len(texts)


def _are_too_many(unreadable: Counter[str], values: int, rows: int, scope: float) -> bool:
    """Return whether the unreadable strings exceed the share that training accepts, by more than chance explains.

    Varied strings, such as amounts in another unit, are compared with the `values` that are not missing. A few repeated
    words are compared with the share `scope` of the `rows`.
    """
    numbers = [text for text in unreadable if re.search(r"\d", text)]
    are_varied = len(unreadable) > MAX_UNREADABLE or len(numbers) > MAX_FREQUENT_WORDS
    share, total = (MAX_WORD_SHARE, values) if are_varied else (scope, rows)
    return unreadable.total() > max(MAX_UNREADABLE, share * total + CHANCE_MARGIN * math.sqrt(total))


def _select_values(rows: pa.RecordBatch, column: TableColumn) -> pa.Array:
    """Return the values of a column, or of a field in the events of its origin, or nulls if there is none."""
    name = column.origin or column.name
    values = rows[name] if name in rows.schema.names else pa.nulls(len(rows))
    if not (column.origin and is_list(values.type)):
        return values
    events, row = flatten_events(values)
    key = column.name.removeprefix(f"{name}.")
    return match_fields(events, [key]).get(key, pa.nulls(len(row)))


def require_features_in_files(
    columns: Mapping[str, tuple[str, ...]],
    info: DataInfo,
    *,
    omits_nulls: bool = False,
    is_read_without: Callable[[str, str], bool] = lambda path, feature: True,
) -> None:
    """Raise DataError if some files lack a feature that others have, unless the feature was added after them.

    Args:
        columns: The column names of each file, by its path.
        info: The description of the model's training data.
        omits_nulls: Whether the format may leave out a column without values, as JSON does. A file is then refused only
            if it seems to have the feature under another name.
        is_read_without: Confirms that rows of a file are scored without a feature. A query may skip or repair them.
    """
    paths = sorted((path for path in columns if columns[path]), key=_split_numbers)
    folder = os.path.dirname(os.path.commonprefix(paths))  # noqa: RUF071, since commonpath would alter URLs
    headers = set(columns.values())  # of which thousands of files have only a few
    known = select_sources({name for names in headers for name in names}, info.evaluation_spec.required_columns)
    for feature in info.scoring_spec.required_columns if len(headers) > 1 else ():
        complete = {names for names in headers if select_sources(names, [feature])}
        has_feature = [columns[path] in complete for path in paths]
        usual = {name.lower() for names in (*complete, known) for name in names}
        for i, path in enumerate(paths) if complete else ():
            if has_feature[i]:
                continue
            others = [name for name in columns[path] if name.lower() not in usual]
            others = select_similar(others, feature) if omits_nulls else others
            is_older = i < has_feature.index(True) and DATED_PATH.search(path, len(folder))
            if (others or not (is_older or omits_nulls)) and is_read_without(path, feature):
                found = f" It has {others[0]!r}, which the other files lack." if others else ""
                raise DataError(
                    f"Each file must have the model's features, but {path} has no column {feature!r}.{found} Rename "
                    "or add the column to that file, with nulls if its values are unknown."
                )


def select_similar(names: Iterable[str], feature: str) -> list[str]:
    """Return the names that have a feature's words with some added or dropped, or with another unit at the end.

    For example, "weightKg", "net_weight_kg", "weight" and "weight_lb" resemble "weight_kg", unlike "height_kg".
    """
    own = _list_words(feature)
    return [name for name in names if own <= _list_words(name) or _list_words(name) <= own]


def _list_words(name: str) -> set[str]:
    """Return the words of a name in lower case, without a last one that is as short as a unit."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])|[\W_]+", " ", name).lower().strip()
    return set(re.sub(r"(?<=\w{4}) [a-z]{2,3}$", "", spaced).split(" "))


def _split_numbers(path: str) -> list[str | int]:
    """Return a key that sorts "month=9" before "month=10"."""
    return [int(part) if i % 2 else part for i, part in enumerate(re.split(r"(\d+)", path))]
