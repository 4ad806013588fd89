"""Validation of dataclass fields from their metadata and annotations.

Declare a range as `momentum: float = field(default=0.0, metadata=FRACTION)` and a set of choices as `mode:
Literal["min", "max"]`, then call `check_fields(self)` in `__post_init__`.
"""

from __future__ import annotations

import functools
import math
import sys
import types
from collections.abc import Collection, Mapping
from dataclasses import dataclass, fields
from numbers import Integral, Real
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from sparkdl.errors import InvalidValueError

PATH = "path"  # marks a string as a file or directory path: `Annotated[str, PATH]`


class PretrainedName(str):
    """A pretrained model's name with the `model_type` from a stored model, for use if the model's files are missing."""

    model_type: str

    def __new__(cls, name: str, model_type: str = "") -> Any:
        self = super().__new__(cls, name)
        self.model_type = model_type
        return self


@dataclass(frozen=True)
class Interval:
    """A range of allowed numbers.

    Args:
        low: Lower bound.
        high: Upper bound.
        ends: Whether each bound is included, in interval notation: "[]", "[)", "(]" or "()".
        integer: Whether only integers are allowed.
    """

    low: float
    high: float
    ends: str = "[]"
    integer: bool = False

    def __contains__(self, value: object) -> bool:
        if isinstance(value, bool) or not isinstance(value, Integral if self.integer else Real):
            return False
        x = int(value) if isinstance(value, Integral) else float(value)  # float() overflows for huge integers
        above = x >= self.low if self.ends[0] == "[" else x > self.low
        below = x <= self.high if self.ends[1] == "]" else x < self.high
        return above and below

    def __str__(self) -> str:
        kind = "an integer" if self.integer else "a number"
        return f"{kind} in {self.ends[0]}{self.low:g}, {self.high:g}{self.ends[1]}"


POSITIVE: Mapping[str, Any] = {"within": Interval(0, math.inf, "()")}
NON_NEGATIVE: Mapping[str, Any] = {"within": Interval(0, math.inf, "[)")}
FRACTION: Mapping[str, Any] = {"within": Interval(0, 1, "[)")}
OPEN_UNIT: Mapping[str, Any] = {"within": Interval(0, 1, "()")}
UNIT: Mapping[str, Any] = {"within": Interval(0, 1, "[]")}
NATURAL: Mapping[str, Any] = {"within": Interval(0, math.inf, "[)", integer=True)}
COUNT: Mapping[str, Any] = {"within": Interval(1, math.inf, "[)", integer=True)}


def check_positive(owner: str, name: str, value: object) -> None:
    """Raise InvalidValueError unless `value` is an integer >= 1.

    The message names the class (`owner`) and its argument (`name`).
    """
    if not isinstance(value, Integral) or value < 1:
        raise InvalidValueError(f"{owner}({name}={value!r}): {name} must be an integer of at least 1.")


def check_above_zero(owner: str, name: str, value: float) -> None:
    """Raise InvalidValueError unless `value`, the argument `name` of `owner`, is finite and above 0."""
    if not 0 < value < math.inf:
        raise InvalidValueError(f"{owner}({name}={value}): {name} must be finite and above 0.")


def check_not_negative(owner: str, name: str, value: float, noun: str = "") -> None:
    """Raise InvalidValueError unless `value` is finite and at least 0. `noun` replaces `name` in the stated rule."""
    if not 0 <= value < math.inf:
        raise InvalidValueError(f"{owner}({name}={value}): {noun or name} must be finite and at least 0.")


def check_choice(owner: str, name: str, value: object, allowed: Collection[object]) -> None:
    """Raise InvalidValueError unless `value` is in `allowed`.

    The message names the class (`owner`) and its argument (`name`).
    """
    if value not in tuple(allowed):
        raise InvalidValueError(f"{owner}({name}={value!r}): {name} must be one of {', '.join(map(repr, allowed))}.")


def _list_literal_type_values(annotation: Any) -> tuple[object, ...]:
    """Return all values of a Literal, or of a union of Literals and None. Other annotations give ()."""
    if get_origin(annotation) is Literal:
        return get_args(annotation)
    if get_origin(annotation) in (Union, types.UnionType):
        members = [(None,) if arg is type(None) else _list_literal_type_values(arg) for arg in get_args(annotation)]
        return sum(members, ()) if all(members) else ()
    return ()


@functools.cache
def _find_literal_choices(cls: type) -> dict[str, tuple[object, ...]]:
    """Map each Literal-typed field of a dataclass to its allowed values."""
    choices = {}
    for f in fields(cls):
        # Resolved one by one, because another field's type may be imported only under TYPE_CHECKING.
        owner = next(c for c in reversed(cls.__mro__) if getattr(c, "__dataclass_fields__", {}).get(f.name) is f)
        namespace = getattr(sys.modules.get(owner.__module__), "__dict__", {})
        try:
            hints = get_type_hints(types.SimpleNamespace(__annotations__={f.name: f.type}), namespace)
        except NameError:
            continue
        if allowed := _list_literal_type_values(hints[f.name]):
            choices[f.name] = allowed
    return choices


def check_fields(obj: Any) -> None:
    """Validate a dataclass against the intervals in its field metadata and its Literal annotations.

    A field with an interval also accepts None if that is its default, and the keyword in `metadata["word"]`, such as
    "auto". Numbers are converted to Python numbers in place, since a NumPy scalar would promote float32 arrays to
    float64.

    Raises:
        InvalidValueError: If a value is out of range or not one of the choices.
    """
    cls: type = type(obj)
    for name, allowed in _find_literal_choices(cls).items():
        check_choice(cls.__name__, name, getattr(obj, name), allowed)
    for f in fields(obj):
        within, value = f.metadata.get("within"), getattr(obj, f.name)
        if within is None or (value is None and f.default is None):
            continue
        word = f.metadata.get("word")
        if word is not None and value == word:
            continue
        if value not in within:
            other = "" if word is None else f', or "{word}"'
            raise InvalidValueError(f"{type(obj).__name__}({f.name}={value!r}): {f.name} must be {within}{other}.")
        object.__setattr__(obj, f.name, int(value) if within.integer else float(value))
