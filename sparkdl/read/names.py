"""Resolution of column names by Spark's rules: letter case is ignored, and a dot selects a field of a struct.

A column of exactly the wanted name always wins, so a name may itself contain dots.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.data.schema import require_columns_exactly_once

ListUnused = Callable[[Sequence[str]], Collection[str]]  # all column names -> those that need no type


def match_column_name_case(columns: Sequence[str], reference_names: Iterable[str], case_sensitive: bool) -> list[str]:
    """Return `columns`, each in the letter case that it has in `reference_names`, unless `case_sensitive` is set."""
    wanted = set(reference_names)
    spellings = {} if case_sensitive else {name.lower(): name for name in sorted(wanted.difference(columns))}
    return [column if column in wanted else spellings.get(column.lower(), column) for column in columns]


def resolve_names(names: Collection[str], struct: Any, case_sensitive: bool = False) -> dict[str, tuple[str, ...]]:
    """Return the path to each name that `struct` has: a column, followed by fields of structs.

    `struct` is a schema or a struct type of Arrow or Spark, or a row as a dict.

    Raises:
        DataError: If a name fits several columns.
    """
    members = _list_members(struct)
    actual = [name for name, _ in members]
    spelled = match_column_name_case(actual, names, case_sensitive)
    paths: dict[str, tuple[str, ...]] = {name: (own,) for name, own in zip(spelled, actual, strict=True)}
    require_columns_exactly_once(paths.keys() & set(names), spelled)
    for name in (name for name in names if name not in paths and ("." in name or "`" in name)):
        if path := _find_path(name.replace("`", ""), members, case_sensitive):
            paths[name] = path
    return {name: paths[name] for name in names if name in paths}


def get_field_names(value: Any) -> Sequence[str]:
    """Return the field names of a Row or a named tuple, and none for any other value."""
    if not isinstance(value, tuple):
        return ()
    return getattr(value, "__fields__", ()) or getattr(value, "_fields", ())


def get_members(value: Any) -> Mapping[Any, Any] | None:
    """Return the values of a dict, a Row or a named tuple by name, or None for any other value."""
    if isinstance(value, Mapping):
        return value
    return dict(zip(get_field_names(value), value, strict=False)) if get_field_names(value) else None


def _list_members(struct: Any) -> list[tuple[str, Any]]:
    if (members := get_members(struct)) is not None:
        return [(name, value) for name, value in members.items() if isinstance(name, str)]
    if isinstance(struct, pa.Schema | pa.StructType):
        return [(field.name, field.type) for field in struct]
    return [(field.name, field.dataType) for field in getattr(struct, "fields", ())]


def _find_path(name: str, members: Sequence[tuple[str, Any]], case_sensitive: bool) -> tuple[str, ...]:
    paths = []
    for member, kind in members:
        head = f"{name}."[: len(member) + 1]
        if head == f"{member}." or (not case_sensitive and head.lower() == f"{member.lower()}."):
            rest = name[len(head) :]
            inner = _find_path(rest, _list_members(kind), case_sensitive) if rest else ()
            is_null = kind is None or (isinstance(kind, float) and math.isnan(kind))
            if inner or not rest or is_null:  # a null in a row stands for a struct of nulls
                paths.append((member, *inner))
    if paths:
        require_columns_exactly_once([name], [name] * len(paths))
    return paths[0] if paths else ()


def select_sources(columns: Collection[str], names: Iterable[str]) -> list[str]:
    """Return the `columns` that may supply one of `names`, for a reader that does not know their types yet."""
    wanted = set(names)
    absent = (name.replace("`", "").lower().split(".") for name in wanted.difference(columns))
    prefixes = {prefix for parts in absent for prefix in accumulate(parts, "{}.{}".format)}
    return [column for column in columns if column in wanted or column.lower() in prefixes]


def list_unused(
    labels: Sequence[str], features: Sequence[str], excluded: Sequence[str], columns: Sequence[str]
) -> set[str]:
    """Return the `columns` that are neither labels nor features.

    If `features` is empty, every column that is not `excluded` counts as a feature.
    """
    spellings = zip(columns, match_column_name_case(columns, excluded, False), strict=True)
    others = {column for column, spelled in spellings if features or spelled in excluded}
    fields = [name for name in excluded if "." in name and name not in columns]  # whose struct is needed to find them
    return others - {*select_sources(columns, [*labels, *features, *fields])}


def unify_spellings(files: Collection[Sequence[str]]) -> dict[str, str]:
    """Map the column names of all files to their first spelling. Names that one file has in two cases stay apart."""
    twins = {name for names in files for name, count in Counter(map(str.lower, names)).items() if count > 1}
    first: dict[str, str] = {}
    spellings = [name for names in files for name in names]
    return {name: name if name.lower() in twins else first.setdefault(name.lower(), name) for name in spellings}


def match_batch[Rows: (pa.Table, pa.RecordBatch)](
    rows: Rows, names: Collection[str], case_sensitive: bool = False
) -> Rows:
    """Respell the columns of Arrow data as in `names`, and append the fields of structs that are named."""
    if set(rows.schema.names).issuperset(names):
        return rows
    fields = list(rows.schema)
    columns = rows.columns
    for name, (root, *members) in resolve_names(names, rows.schema, case_sensitive).items():
        position = rows.schema.get_field_index(root)
        field = fields[position]
        for member in members:
            field = field.type.field(member)
        if members:
            fields.append(field.with_name(name).with_nullable(True))
            columns.append(pc.struct_field(columns[position], [*members]))
        else:
            fields[position] = field.with_name(name)
    return type(rows).from_arrays(columns, schema=pa.schema(fields)) if fields else rows


def select_fields(schema: pa.Schema, names: Collection[str] | None) -> pa.Schema:
    """Return the fields that `match_batch` gives for `names`, in the order of `schema`. None selects all columns."""
    if names is None:
        return schema
    wanted = set(names)
    return pa.schema([field for field in match_batch(schema.empty_table(), names).schema if field.name in wanted])


def match_row(row: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Add to a dict the values of those `names` that it holds in another letter case or in a nested dict or Row."""
    paths = resolve_names(names, row) if set(names) - row.keys() else {}
    return {**row, **{name: get_nested(row, path) for name, path in paths.items()}}


def get_nested(value: Any, path: Sequence[str]) -> Any:
    """Return the value at a path through nested dicts or Rows, or None if a part of the path is absent."""
    for name in path:
        value = (get_members(value) or {}).get(name)
    return value
