"""Validation of dataclass fields."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

import pytest

from sparkdl._base.fields import UNIT, check_fields
from sparkdl.errors import InvalidValueError

if TYPE_CHECKING:
    from pathlib import Path

Mode = Literal["min", "max"]


@dataclass(frozen=True)
class Base:
    mode: Mode = "min"
    unresolvable: Path | None = None


@dataclass(frozen=True)
class Options(Base):
    optional: Mode | None = None
    open_union: int | Literal["auto"] = 3
    rate: float = field(default=0.5, metadata=UNIT)


def test_valid_choices_and_open_unions_pass() -> None:
    check_fields(Options())
    check_fields(Options(mode="max", optional="min", open_union="auto"))


@pytest.mark.parametrize("name", ["mode", "optional"])
@pytest.mark.parametrize("value", ["mean", 1, ["min"]])
def test_value_outside_literal_is_rejected(name: str, value: Any) -> None:
    with pytest.raises(InvalidValueError, match=f"{name} must be one of 'min', 'max'"):
        check_fields(Options(**{name: value}))


def test_integer_beyond_float_range_is_rejected() -> None:
    with pytest.raises(InvalidValueError, match="rate must be a number in"):
        check_fields(Options(rate=10**400))
