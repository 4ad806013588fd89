"""Settings that the user may omit, so that a rule chooses their value.

An omitted field is None, and rules fill it with `apply_defaults`. If none does, its plain default applies. A class
declares that default for the field NAME as the attribute `resolved_NAME`, which the code that needs a value reads::

    scale: float | None = None
    resolved_scale = PlainDefault(1.0)

A plain default that depends on other fields is a property of that name. Where None has a meaning of its own, the field
has another default that stands for the omission, such as "auto".
"""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any

PREFIX = "resolved_"


class PlainDefault[T]:
    """The attribute `resolved_NAME` of a dataclass: the value of the field NAME, or `default` if that is None.

    On the class itself, the attribute is `default`.
    """

    def __init__(self, default: T) -> None:
        self.default = default

    def __set_name__(self, owner: type, name: str) -> None:
        self.field = name.removeprefix(PREFIX)

    def __get__(self, settings: object, owner: type | None = None) -> T:
        return apply_default(getattr(settings, self.field, None), self.default)


def apply_default[T](value: T | None, default: T) -> T:
    """Return the value of a setting, or `default` if the setting was omitted."""
    return default if value is None else value


def apply_defaults[T](settings: T, **defaults: Any) -> T:
    """Return a dataclass whose omitted fields have the values in `defaults`."""
    values = {name: value for name, value in defaults.items() if getattr(settings, name) is None}
    return replace(settings, **values) if values else settings  # type: ignore[type-var]


def resolve_field(settings: object, name: str) -> Any:
    """Return the value of any field of a dataclass, or its plain default if the field is omitted."""
    return getattr(settings, PREFIX + name, getattr(settings, name))


def list_omittable(settings: Any) -> list[str]:
    """List the fields of a dataclass that have a plain default."""
    return [f.name for f in fields(settings) if hasattr(type(settings), PREFIX + f.name)]


def list_omitted(settings: Any) -> list[str]:
    """List the fields of a dataclass that have a plain default, and that neither the user nor a rule has set."""
    return [name for name in list_omittable(settings) if getattr(settings, name) == getattr(type(settings), name)]
