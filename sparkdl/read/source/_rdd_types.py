"""The Spark SQL types of an RDD's Python values, including the nested objects of parsed JSON."""

from __future__ import annotations

import json
import reprlib
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial, reduce
from typing import Any

from pyspark.sql import types as T

from sparkdl.errors import DataError
from sparkdl.read.names import get_members

MAX_FIELDS = 1000  # of an unused object; more keys are data, such as words, and not names

Types = dict[str, T.DataType]


class _Object(T.DataType):
    """A provisional struct type for dicts or Rows, used while their fields are still being inferred."""

    def __init__(self, members: Types, is_dict: bool) -> None:
        self.members = members
        self.is_dict = is_dict

    def simpleString(self) -> str:
        return "struct"


class _Mixed(T.DataType):
    """The type of an unused column with incompatible values. It becomes a string, as in `spark.read.json`."""


class RddTypes:
    """Infers the Spark SQL type of each column of an RDD.

    `used` names the columns and struct fields that the model reads, which must have consistent types. If it is None,
    the model reads all columns except the `excluded` ones.
    """

    def __init__(self, used: Collection[str] | None, excluded: Collection[str] = ()) -> None:
        self._excluded = tuple(name.lower() + "." for name in excluded)
        self._used = None if used is None else [name.replace("`", "").lower() + "." for name in used]

    def infer(self, name: str, value: Any) -> T.DataType:
        """Return the type of one value of the column or field `name`."""
        if isinstance(value, list):
            items = (min(value), max(value)) if set(map(type, value)) in ({int}, {float}) else value
            return T.ArrayType(self._infer_all(name, items))
        if isinstance(value, Mapping) and not all(isinstance(key, str) for key in value):
            return T.MapType(self._infer_all(name, value), self._infer_all(name, value.values()))
        if (members := get_members(value)) is not None:
            types = {key: self.infer(f"{name}.{key}", item) for key, item in members.items()}
            return _Object(types, isinstance(value, Mapping))
        if isinstance(value, int) and not -(2**63) <= value < 2**63:
            return self._reject_if_used(name, f"have integers that fit 64 bits; got {value}. Map them to str")
        try:
            return T._infer_type(value)
        except TypeError:
            raise DataError(
                f"Column {name!r} of an RDD must have a Spark SQL type; got the {type(value).__name__} "
                f"{reprlib.repr(value)}. Map it to a number, a string or a list."
            ) from None

    def widen(self, types: Types, more: Types, prefix: str = "") -> None:
        """Merge the column types `more` into `types` in place, widening each type to hold the values of both."""
        for name, kind in more.items():
            types[name] = self._merge(prefix + name, types.get(name, kind), kind)

    def finish(self, name: str, kind: T.DataType) -> T.DataType:
        """Convert an inferred type to its final Spark SQL type.

        Dicts become structs. Dicts that the model does not read become maps if all their values have one type.
        """
        if isinstance(kind, T.ArrayType):
            return T.ArrayType(self.finish(name, kind.elementType))
        if isinstance(kind, T.MapType):
            return T.MapType(self.finish(name, kind.keyType), self.finish(name, kind.valueType))
        if not isinstance(kind, _Object):
            return T.StringType() if isinstance(kind, _Mixed) else kind
        members = {key: self.finish(f"{name}.{key}", member) for key, member in kind.members.items()}
        distinct = set(members.values()) - {T.NullType()}
        if not members or (kind.is_dict and len(distinct) == 1 and not self._is_used(name)):
            return T.MapType(T.StringType(), next(iter(distinct), T.NullType()))
        return T.StructType([T.StructField(key, member) for key, member in members.items()])

    def _infer_all(self, name: str, values: Iterable[Any]) -> T.DataType:
        return self._merge_all(name, (self.infer(name, value) for value in values))

    def _merge_all(self, name: str, kinds: Iterable[T.DataType]) -> T.DataType:
        unknown: T.DataType = T.NullType()
        return reduce(partial(self._merge, name), kinds, unknown)

    def _merge(self, name: str, a: T.DataType, b: T.DataType) -> T.DataType:
        """Return a type that can hold the values of both `a` and `b`. This may modify and return `a`."""
        if a == b or isinstance(b, T.NullType):
            return a
        if isinstance(a, T.NullType):
            return b
        if isinstance(a, T.ArrayType) and isinstance(b, T.ArrayType):
            return T.ArrayType(self._merge(name, a.elementType, b.elementType))
        if {type(a), type(b)} == {T.LongType, T.DoubleType}:
            return T.DoubleType()
        if isinstance(a, _Object) and isinstance(b, _Object):
            self.widen(a.members, b.members, f"{name}.")
            is_map = len(a.members) > MAX_FIELDS and a.is_dict and not (self._used and self._is_used(name))
            return self._to_map(name, a) if is_map else a
        if isinstance(a, T.MapType | _Object) and isinstance(b, T.MapType | _Object):
            a = self._to_map(name, a)
            b = self._to_map(name, b)
            return T.MapType(self._merge(name, a.keyType, b.keyType), self._merge(name, a.valueType, b.valueType))
        if isinstance(a, T.StructType) and isinstance(b, T.StructType):  # instances of a plain class
            with suppress(TypeError):
                return T._merge_type(a, b)
        got = f"{a.simpleString()} and {b.simpleString()}"
        return self._reject_if_used(name, f"have one type; got {got}. Map its values to one of them")

    def _to_map(self, name: str, kind: T.MapType | _Object) -> T.MapType:
        if isinstance(kind, T.MapType):
            return kind
        keys = T.StringType() if kind.members else T.NullType()
        return T.MapType(keys, self._merge_all(name, kind.members.values()))

    def _is_used(self, name: str) -> bool:
        path = name.lower() + "."
        if self._used is None:
            return not path.startswith(self._excluded)
        return any(used.startswith(path) or path.startswith(used) for used in self._used)

    def _reject_if_used(self, name: str, rule: str) -> T.DataType:
        if self._is_used(name):
            raise DataError(f"Column {name!r} of an RDD must {rule}.")
        return _Mixed()


def cast_value(value: Any, kind: T.DataType) -> Any:
    """Convert a value to the type of its column. Spark would replace an integer among doubles by a null."""
    if value is None:
        return None
    if isinstance(kind, T.DoubleType):
        return float(value)
    if isinstance(kind, T.StringType):
        return value if isinstance(value, str) else json.dumps(value, default=str)
    if isinstance(kind, T.ArrayType):
        is_ready = kind.elementType == T.DoubleType() and set(map(type, value)) == {float}
        return value if is_ready else [cast_value(item, kind.elementType) for item in value]
    if not isinstance(kind, T.MapType | T.StructType) or (members := get_members(value)) is None:
        return value
    if isinstance(kind, T.MapType):
        return {cast_value(key, kind.keyType): cast_value(item, kind.valueType) for key, item in members.items()}
    return tuple(cast_value(members.get(field.name), field.dataType) for field in kind)
