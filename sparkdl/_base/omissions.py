"""Settings that the user has omitted, and for which a rule may choose a value.

The public signatures have plain defaults, such as `epochs=10`. An omitted setting therefore holds that value as an
instance of a special subclass. The value itself carries this information, so that it survives `dataclasses.replace`.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import field, fields, replace
from typing import Any

from sparkdl._base.fields import (
    HardwareDefaultStr,
    OverridableDefaultFloat,
    OverridableDefaultInt,
    OverridableDefaultList,
    OverridableDefaultStr,
    OverridableDefaultTuple,
)
from sparkdl._base.logs import question

log = logging.getLogger(__name__)


class _OmittedNames(OverridableDefaultTuple):
    """The names of an object's omitted fields. A copy through `asdict` loses this type."""


_FIELD = "_omitted"
_MARKS = {
    int: OverridableDefaultInt,
    float: OverridableDefaultFloat,
    str: OverridableDefaultStr,
    tuple: OverridableDefaultTuple,
    list: OverridableDefaultList,
}


def is_omitted(value: object) -> bool:
    """Return whether a value is the default of a field that the user left unset."""
    return type(value) in _MARKS.values() or type(value) is HardwareDefaultStr


def apply_default[T](value: T, default: T) -> T:
    """Return the value of a setting, or `default` if the setting was omitted."""
    return default if is_omitted(value) else value


def apply_defaults[T](settings: T, **defaults: Any) -> T:
    """Return a dataclass whose omitted fields have the values in `defaults`."""
    values = {name: value for name, value in defaults.items() if is_omitted(getattr(settings, name))}
    return replace(settings, **values) if values else settings  # type: ignore[type-var]


def suggest_defaults[T](settings: T, **defaults: Any) -> T:
    """Apply defaults that a stored model may still replace."""
    return apply_defaults(settings, **{name: _mark(value) for name, value in defaults.items()})


def copy_mark[T](original: object, converted: T) -> T:
    """Return the converted form of a value, marked as omitted if the original is."""
    return _mark(converted) if is_omitted(original) else converted


def list_omitted(settings: Any) -> list[str]:
    """List the omitted fields of a dataclass for which no rule has chosen a value."""
    names = getattr(settings, "_omittable_fields", ())
    values = {name: getattr(settings, name) for name in names}
    return [name for name, value in values.items() if is_omitted(value) and value == getattr(type(settings), name)]


def list_lost_omissions(settings: Any) -> list[str]:
    """List the fields that were omitted before a copy through `asdict` and JSON, and that now count as set."""
    names = [name for name in getattr(settings, _FIELD, ()) if name in settings._omittable_fields]
    values = {name: getattr(settings, name) for name in names}
    return [name for name, value in values.items() if not is_omitted(value) and value == getattr(type(settings), name)]


def warn_of_lost_omissions(spec: Any, training: Any, strategy: Any) -> None:
    """Warn if a copy through `asdict` and JSON has turned omitted settings into explicit ones."""
    for settings in (spec, training, strategy, getattr(strategy, "outer", None)):
        if names := list_lost_omissions(settings):
            question(
                log,
                "This %s is a copy through dataclasses.asdict, in which omitted settings count as set: %s. The model "
                "may be worse than with the original's defaults. Remove those arguments, or copy with to_dict.",
                type(settings).__name__,
                ", ".join(f"{name}={getattr(settings, name)}" for name in names),
            )


def declare_omitted_names() -> Any:
    """Declare the field `_omitted`, through which a copy by `asdict` knows the omitted fields of its original."""
    return field(default=(), kw_only=True, compare=False, repr=False, metadata={"is_derived": True})


def allow_omitting[T](
    *names: str,
    also_shown: Mapping[str, str] | None = None,
    dumps_omitted: bool = False,
    set_by: Mapping[str, str] | None = None,
    equals_default: bool = False,
) -> Callable[[type[T]], type[T]]:
    """Return a decorator for a dataclass with fields whose defaults a fit may replace.

    An omitted field differs from every explicit value in comparisons, and is left out of the `repr`. The class must
    have the field of `declare_omitted_names`.

    Args:
        names: The fields that may be omitted.
        also_shown: For an argument that the dataclass neither compares nor prints, the attribute to use instead.
        dumps_omitted: Whether a full dump includes the omitted values, as the dumps of [data] and [training] do.
        set_by: Maps a field to a boolean argument whose explicit False counts as setting the field. A boolean cannot be
            marked as omitted itself.
        equals_default: Whether an omitted field compares equal to its default, for classes whose dump records no
            omissions.
    """

    def describe(settings: Any) -> dict[str, Any]:
        omitted = list_omitted(settings)
        omitted += [flag for name, flag in (set_by or {}).items() if name in omitted and not getattr(settings, flag)]
        shown = [f.name for f in fields(settings) if f.repr and f.name not in omitted]
        others = {name: getattr(settings, attribute) for name, attribute in (also_shown or {}).items()}
        return {name: getattr(settings, name) for name in shown} | {name: v for name, v in others.items() if v}

    def format_settings(self: Any) -> str:
        arguments = ", ".join(f"{name}={value!r}" for name, value in describe(self).items())
        return f"{type(self).__qualname__}({arguments})"

    def decorate(cls: Any) -> Any:
        compare_values = cls.__eq__

        def compare(self: Any, other: object) -> Any:
            is_equal = compare_values(self, other)
            return describe(self) == describe(other) if is_equal is True else is_equal

        cls._omittable_fields = names
        cls._dumps_omitted = dumps_omitted
        cls.__init__ = _mark_missing_arguments(cls.__init__, names, set_by or {})
        cls.__eq__ = compare_values if equals_default else compare
        cls.__repr__ = format_settings
        return cls

    return decorate


def _mark_missing_arguments(
    initialize: Callable[..., None], names: Iterable[str], set_by: Mapping[str, str]
) -> Callable[..., None]:
    parameters = inspect.signature(initialize).parameters
    positions = list(parameters)[1:]
    defaults = {name: _mark(parameters[name].default) for name in names}

    @functools.wraps(initialize)
    def initialize_with_marks(self: Any, *args: Any, **keywords: Any) -> None:
        missing = {name: value for name, value in defaults.items() if name not in positions[: len(args)]}
        for name, switch in set_by.items():
            if keywords.get(switch) is False:
                missing.pop(name, None)
        initialize(self, *args, **missing | keywords)
        listed = getattr(self, _FIELD)
        is_copy = not isinstance(listed, _OmittedNames)
        for name in listed if is_copy else ():
            if defaults.get(name) == getattr(self, name, None) == ():  # `asdict` has dropped the mark of this tuple
                object.__setattr__(self, name, defaults[name])
        if not (is_copy and list_lost_omissions(self)):  # otherwise keep the list of the original
            object.__setattr__(self, _FIELD, _OmittedNames(list_omitted(self)) or ())

    return initialize_with_marks


def _mark(value: Any) -> Any:
    return value if is_omitted(value) else _MARKS[type(value)](value)
