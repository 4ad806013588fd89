"""Derive configuration keys and their descriptions from the annotations of a dataclass."""

from __future__ import annotations

import functools
import math
import pkgutil
import types
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import MISSING, Field, fields, is_dataclass
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

from sparkdl._base.codec.location import format_choices
from sparkdl._base.fields import PATH, Interval

LISTS, MAPPINGS, UNIONS = (tuple, list, Sequence), (dict, Mapping), (Union, types.UnionType)
NOUNS: dict[Any, tuple[str, str]] = {
    Any: ("a value", "values"),
    bool: ("true or false", "booleans"),
    float: ("a number", "numbers"),
    int: ("an integer", "integers"),
    str: ("a string", "strings"),
}


class FlattenKeysMarker(NamedTuple):
    """Annotation marker that flattens the keys of a nested dataclass into its parent's section.

    Dataclasses nested deeper get a prefix: with `settings: Annotated[Training, FlattenKeysMarker()]`, the field
    `Training.clip.norm` is read from the key `clip_norm`.

    Args:
        without: Fields that cannot be set from a configuration.
    """

    without: tuple[str, ...] = ()


class ImportedType(NamedTuple):
    """Annotation marker that names the actual type as "module:Class", which is imported only to convert a value."""

    path: str


class ConfigKey(NamedTuple):
    """The dataclass field behind a configuration key.

    Args:
        path: Attribute names that lead from the outermost object to the field.
        kind: The field's annotation, including its allowed interval.
        required: Whether the field has no default.
    """

    path: tuple[str, ...]
    kind: Any
    required: bool


def list_config_keys(cls: type) -> dict[str, ConfigKey]:
    """List the configuration keys that a dataclass accepts.

    Args:
        cls: The dataclass to inspect.

    Returns:
        A dict, in field order, from each key to its field's attribute path, annotation and whether it is required.
    """
    return dict(_collect_config_keys(cls))


@functools.lru_cache(maxsize=1024)
def _collect_config_keys(cls: type) -> tuple[tuple[str, ConfigKey], ...]:
    return tuple(_iter_dataclass_config_keys(cls, (), "", None))


def get_field_default(field: Field[Any]) -> Any:
    """Return the default value of a dataclass field, or `dataclasses.MISSING` if it has none."""
    return field.default if field.default_factory is MISSING else field.default_factory()


def split_annotated(annotation: Any) -> tuple[Any, tuple[Any, ...]]:
    """Separate a type from its `Annotated` metadata.

    Args:
        annotation: Any type annotation.

    Returns:
        `(X, markers)` for `Annotated[X, *markers]`, and `(kind, ())` for any other annotation.
    """
    if get_origin(annotation) is not Annotated:
        return annotation, ()
    if isinstance(marker := annotation.__metadata__[0], ImportedType):
        return pkgutil.resolve_name(marker.path), ()
    return annotation.__origin__, annotation.__metadata__


def split_union(annotation: Any) -> tuple[Any, ...]:
    """List the types in a union annotation, omitting None.

    If the union has `Annotated` metadata, every member except a Literal receives that metadata.

    Args:
        annotation: Any type annotation.

    Returns:
        A tuple of the member types, or `(annotation,)` if the annotation is not a union.
    """
    plain, markers = split_annotated(annotation)
    if get_origin(plain) not in UNIONS:
        return (annotation,)
    members = (member for member in get_args(plain) if member is not type(None))
    return tuple(Annotated[(m, *markers)] if markers and get_origin(m) is not Literal else m for m in members)


def describe_type(annotation: Any, *, python: bool = False) -> str:
    """Describe the values that a type annotation allows, for an error message.

    Args:
        annotation: The type annotation.
        python: Whether to use Python's type names instead of TOML's.

    Returns:
        A phrase such as "an integer >= 1".
    """
    plain, markers = split_annotated(annotation)
    origin, args = get_origin(plain), get_args(plain)
    if origin in UNIONS:
        return " or ".join(dict.fromkeys(describe_type(member, python=python) for member in split_union(annotation)))
    if origin is Literal:
        return format_choices(args, python=python)
    if origin in LISTS:
        item, markers = split_annotated(args[0])
        plural = NOUNS.get(item, ("", "tables" if is_dataclass(item) and not python else "values"))[1]
        count = "" if is_variable_length_sequence(plain) else f"{len(args)} "
        return f"a list of {count}{plural}{_describe_numeric_range(markers)}"
    if python and plain is bool:
        return "True or False"
    if python and plain not in NOUNS:
        return f"a dict or an instance of {plain.__name__}" if isinstance(plain, type) and not origin else "a dict"
    return ("a path" if PATH in markers else NOUNS.get(plain, ("a table", ""))[0]) + _describe_numeric_range(markers)


def matches_outer_type(annotation: Any, value: Any) -> bool:
    """Return whether a value has the annotation's type, without looking at its items.

    `annotation` must already be stripped of `Annotated` metadata.
    """
    origin = get_origin(annotation)
    if annotation in (int, float):
        return isinstance(value, int if annotation is int else (int, float)) and not isinstance(value, bool)
    if annotation in (bool, str):
        return isinstance(value, annotation)
    if origin is Literal:
        return any(type(value) is type(arg) and value == arg for arg in get_args(annotation))
    if origin in LISTS:
        return isinstance(value, list | tuple) and (
            is_variable_length_sequence(annotation) or len(value) == len(get_args(annotation))
        )
    if isinstance(annotation, type) and is_dataclass(annotation):
        return isinstance(value, (Mapping, annotation))
    return isinstance(value, Mapping) or origin not in MAPPINGS


def is_variable_length_sequence(annotation: Any) -> bool:
    """Return whether a sequence annotation allows any length, unlike `tuple[int, int]`."""
    return get_origin(annotation) is not tuple or get_args(annotation)[-1] is Ellipsis


@functools.lru_cache(maxsize=1024)
def _resolve_annotations(cls: type) -> Mapping[str, Any]:
    return get_type_hints(cls, include_extras=True)


def _iter_dataclass_config_keys(
    cls: type, path: tuple[str, ...], prefix: str, inline: FlattenKeysMarker | None
) -> Iterator[tuple[str, ConfigKey]]:
    hints = _resolve_annotations(cls)
    for f in fields(cls):
        if not f.init or f.metadata.get("is_derived") or (inline and f.name in inline.without):
            continue
        kind, field_path = hints[f.name], (*path, f.name)
        plain, markers = split_annotated(kind)
        if marker := next((m for m in markers if isinstance(m, FlattenKeysMarker)), None):
            yield from _iter_dataclass_config_keys(plain, field_path, prefix, marker)
        elif inline and isinstance(plain, type) and is_dataclass(plain):
            yield from _iter_dataclass_config_keys(plain, field_path, f"{prefix}{f.name}_", inline)
        else:
            within = f.metadata.get("within")
            required = f.default is MISSING and f.default_factory is MISSING
            yield prefix + f.name, ConfigKey(field_path, Annotated[kind, within] if within else kind, required)


def _describe_numeric_range(annotated_metadata: Iterable[Any]) -> str:
    """Format the numeric range in a field's `Annotated` metadata for an error message, such as " > 0 and < 1"."""
    bounds = []
    for m in annotated_metadata:
        if isinstance(m, Interval):
            low, high = (">=", ">")[m.ends[0] == "("], ("<=", "<")[m.ends[1] == ")"]
            bounds += [f"{sign} {end:,.15g}" for sign, end in ((low, m.low), (high, m.high)) if math.isfinite(end)]
    return f" {' and '.join(bounds)}" if bounds else ""
