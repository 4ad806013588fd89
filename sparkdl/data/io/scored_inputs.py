"""Checks that the rows to be scored, and each of their files, hold the model's features in a readable form.

A row's prediction depends only on that row, so an unreadable value is always missing. These checks decide whether the
whole input is refused instead.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.device_jobs import is_in_task
from sparkdl.data.info import DataInfo
from sparkdl.data.io.arrow import get_logical_type, is_list, is_text
from sparkdl.data.io.normalize import decode_arrow_encodings, trim_and_mask_missing
from sparkdl.data.names import match_batch, select_sources
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.tabular.event_fields import flatten_events, match_fields
from sparkdl.data.tabular.kinds.base import TableColumn
from sparkdl.data.tabular.records import is_lenient
from sparkdl.errors import DataError

MAX_UNREADABLE = 10  # values that are missing even if an input has no others
COUNTED_VALUES = 8192  # at once, because each call of a parser costs milliseconds
PROBED_VALUES = 256  # of those, whose other values count as readable if all of these are
DATED_PATH = re.compile(r"(?i)(?<![\da-z])(19|20)\d\d(\d\d){0,4}(?![\da-z])|(date|day|dt|week|month|year)=")


class UnreadableInputError(DataError):
    """Most values of a feature cannot be read. The fault is the input's, so skipping rows does not repair it."""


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
        self, batches: Iterable[pa.RecordBatch], source: str = "the input", *, is_part: bool | None = None
    ) -> Iterator[pa.RecordBatch]:
        """Yield the batches, and then raise UnreadableInputError if most strings of a feature could not be read.

        Args:
            batches: Rows to be scored.
            source: The name of the rows in the message.
            is_part: Whether Spark has cut the rows from a larger input, as it has by default in a task. Equal values
                may have been sorted into one part, so they then count once.
        """
        is_part = is_in_task() if is_part is None else is_part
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
            has_other_form = len(counts) > MAX_UNREADABLE and 2 * counts.total() > present[column.name]
            # One repeated word may stand for a missing value, so it counts only if it fills most of the rows.
            if has_other_form or (not is_part and counts.total() > max(MAX_UNREADABLE, rows[column.name] / 2)):
                unit = getattr(column.kind, "unit", "")
                form = f"in the unit {unit!r}" if unit else "as in the training data"
                raise UnreadableInputError(
                    f"Most values of a feature must be readable, but column {column.name!r} of {source} is unreadable "
                    f"in {counts.total():,} of {rows[column.name]:,} {'events' if column.origin else 'rows'}, such as "
                    f"{next(iter(counts))[:40]!r}. Write the values {form}, or replace them by nulls."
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
    columns: Mapping[str, tuple[str, ...]], info: DataInfo, *, omits_nulls: bool = False
) -> None:
    """Raise DataError if some files lack a feature that others have, unless the feature was added after them.

    Args:
        columns: The column names of each file, by its path.
        info: The description of the model's training data.
        omits_nulls: Whether the format may leave out a column without values, as JSON does.
    """
    paths = sorted((path for path in columns if columns[path]), key=_split_numbers)
    folder = os.path.dirname(os.path.commonprefix(paths))  # noqa: RUF071, since commonpath would alter URLs
    headers = set(columns.values())  # of which thousands of files have only a few
    for feature in info.scoring_spec.required_columns if len(headers) > 1 else ():
        complete = {names for names in headers if select_sources(names, [feature])}
        has_feature = [columns[path] in complete for path in paths]
        usual = {name.lower() for names in complete for name in names}
        for i, path in enumerate(paths) if usual else ():
            if has_feature[i]:
                continue
            others = [name for name in columns[path] if name.lower() not in usual]
            is_older = i < has_feature.index(True) and DATED_PATH.search(path, len(folder))
            if others or not (is_older or omits_nulls):
                found = f" It has {others[0]!r}, which the other files lack." if others else ""
                raise DataError(
                    f"Each file must have the model's features, but {path} has no column {feature!r}.{found} Rename "
                    "or add the column, with nulls if its values are unknown."
                )


def _split_numbers(path: str) -> list[str | int]:
    """Return a key that sorts "month=9" before "month=10"."""
    return [int(part) if i % 2 else part for i, part in enumerate(re.split(r"(\d+)", path))]
