"""The fields and types of the rows of a request, and the isolation of invalid rows."""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from typing import Any

from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import DataError
from sparkdl.read.io.scored_inputs import UnreadableInputError
from sparkdl.read.names import match_row
from sparkdl.serve.protocol import Row

MAX_SPLITS = 256  # of rows with equal types, which are almost always invalid for the same reason
MAX_ADDED_ROWS = 256
MAX_OTHER_FIELDS = 256  # among which a misspelled column is sought
NULL_REMEDY = "Send null for a missing value, or serve with --allow-omitted."
SURROGATE = re.compile("[\ud800-\udfff]")


def require_fields(rows: Sequence[Row], columns: Sequence[str], remedy: str = NULL_REMEDY) -> None:
    """Raise DataError if every row omits a column, whose name may then be misspelled."""
    if absent := [name for name in columns if not any(name in row for row in rows)]:
        fields = list(dict.fromkeys(name for row in rows for name in row))
        try:
            require_columns_exactly_once(absent, fields[: len(columns) + MAX_OTHER_FIELDS])
        except DataError as e:
            raise DataError(f"{e} {remedy}") from None


def align_events(rows: list[Row], column: str, fields: Sequence[str], allows_omitted: bool) -> list[Row]:
    """Give all events in a column the same fields and types, as the rows of a request get the same columns.

    Raises:
        DataError: If every event omits a field, unless `allows_omitted`.
    """
    events = [match_row(event, fields) for row in rows for event in _list_items(row, column) if isinstance(event, dict)]
    if events and not allows_omitted and (absent := [name for name in fields if not any(name in e for e in events)]):
        raise DataError(f"All events in column {column!r} omit the field {absent[0]!r}. Add it. {NULL_REMEDY}")
    aligned = iter(unify_types([{name: event.get(name) for name in fields} for event in events], fields))
    return _map_items(rows, column, lambda event: next(aligned) if isinstance(event, dict) else event)


def align_items(rows: list[Row], column: str) -> list[Row]:
    """Give the scalars in all lists of a column one type, as `unify_types` does for a column of scalars."""
    aligned = iter(unify_types([{column: item} for row in rows for item in _list_items(row, column)], [column]))
    return _map_items(rows, column, lambda _: next(aligned)[column])


def _list_items(row: Row, column: str) -> list[Any]:
    return items if isinstance(items := row.get(column), list) else []


def _map_items(rows: list[Row], column: str, convert: Callable[[Any], Any]) -> list[Row]:
    return [row | {column: list(map(convert, row[column]))} if _list_items(row, column) else row for row in rows]


def add_rows_with_other_fields(sample: list[Row], rows: list[Row]) -> list[Row]:
    """Extend a sample of `rows`, so that it lacks a column of any model only if they all do."""
    if len(sample) == len(rows):
        return sample
    seen = {field for row in sample for field in _list_fields(row)}
    added = []
    for row in rows:
        if not seen.issuperset(fields := _list_fields(row)):
            seen.update(fields)
            added.append(row)
    return sample + added[:MAX_ADDED_ROWS]


def _list_fields(row: Row, depth: int = 4) -> list[str]:
    structs = {name: struct for name, value in row.items() if depth and (struct := _merge_structs(value))}
    return [*row, *(f"{name}.{field}" for name in structs for field in _list_fields(structs[name], depth - 1))]


def _merge_structs(value: Any) -> Row:
    """Return the fields of a struct, or those of all structs in a list. Other values have none."""
    structs = value if isinstance(value, list) and value and isinstance(value[0], dict | None) else [value]
    return {name: field for each in structs if isinstance(each, dict) for name, field in each.items()}


def unify_types(rows: list[Row], columns: Sequence[str]) -> list[Row]:
    """Give the scalars of each column one type: text if any row has text, as in CSV, and else numbers."""
    for name in columns if len(rows) > 1 else ():
        types = {type(row[name]) for row in rows}
        if str in types and types & {bool, int, float}:
            rows = [row | {name: _write_number(row[name])} for row in rows]
        elif bool in types and types & {int, float}:
            rows = [row | {name: int(row[name])} if isinstance(row[name], bool) else row for row in rows]
    return rows


def _write_number(value: Any) -> Any:
    if not isinstance(value, int | float):
        return value
    return None if isinstance(value, float) and math.isnan(value) else json.dumps(value)


def score_readable_rows[T](
    score: Callable[[list[Row]], T], rows: list[Row], columns: Sequence[str]
) -> list[tuple[list[int], T]]:
    """Apply `score` to parts of `rows`, and leave out the rows that make it raise DataError.

    A value of the wrong type fails its whole batch, so a batch that fails is bisected, at first between types.

    Returns:
        The indices of each part's rows, and its result.
    """
    pending = deque([list(range(len(rows)))])
    results = []
    doubtful: list[int] = []
    splits = 0
    while pending:
        part = pending.popleft()
        try:
            results.append((part, score([rows[i] for i in part])))
            continue
        except UnreadableInputError:  # only all valid rows together show whether such values are too many
            doubtful += part
            continue
        except DataError:
            by_types = defaultdict(list)
        for i in part:
            by_types[tuple(_describe_type(rows[i][name]) for name in columns)].append(i)
        groups = list(by_types.values())
        if len(groups) == 1 and len(part) > 1 and splits < MAX_SPLITS:
            groups = [[i] for i in part]
            splits += 1
        if middle := len(groups) // 2:
            pending += ([i for group in half for i in group] for half in (groups[:middle], groups[middle:]))
    valid = sorted([*doubtful, *(i for part, _ in results for i in part)])
    return [(valid, score([rows[i] for i in valid]))] if doubtful else results


def _describe_type(value: Any, depth: int = 4) -> Hashable:
    """Return a key that differs for values that Arrow converts differently."""
    if isinstance(value, list) and depth:
        return len(value), frozenset(_describe_type(item, depth - 1) for item in value)
    if isinstance(value, str):
        return str, SURROGATE.search(value) is None
    kind: type = type(value)
    return kind, isinstance(value, int) and abs(value) > 2**53


def to_text(value: Any, is_image: bool = False) -> str | None:
    """Format a value for the request log, which does not keep images."""
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return None
    if is_image:
        return "image"
    text = json.dumps(value, default=str) if isinstance(value, bool | list | dict) else str(value)
    return text.encode(errors="replace").decode()  # JSON allows lone surrogates
