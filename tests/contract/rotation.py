"""Cover every value of several test parameters without running their full product."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable
from typing import Any

import pytest

from tests.support.draws import GRID

__all__ = ["in_rotation"]


def in_rotation(rounds: int = 1, *, expands: bool = True, **axes: Iterable[Any]) -> pytest.MarkDecorator:
    """Parametrize a test with each value of the first axis, while the other axes cycle through their values.

    Each further round repeats the first axis with other partners. A value may be a `pytest.param` with an id,
    and keeps its marks. SPARKDL_GRID draws the partners, and SPARKDL_GRID=all runs every pair of values,
    unless `expands` is False.
    """
    leading, *others = ([as_param(value) for value in values] for values in axes.values())
    assert all(rounds <= len(other) <= len(leading) for other in others), "a value would be omitted or repeated"
    rng = random.Random(GRID)
    others = [rng.sample(other, len(other)) for other in others]
    combinations = [
        (first, *(other[(i + turn * len(other) // rounds) % len(other)] for other in others))
        for i, first in enumerate(leading)
        for turn in range(rounds)
    ]
    if GRID == "all" and expands:
        combinations = cover_pairs([leading, *others])
    cases = []
    for params in combinations:
        values = [param.values[0] for param in params]
        marks = [mark for param in params for mark in param.marks]
        cases.append(pytest.param(*values, marks=marks, id="-".join(param.id for param in params)))
    return pytest.mark.parametrize(tuple(axes), cases)


def cover_pairs(axes: list[list[Any]]) -> list[tuple[Any, ...]]:
    """Return combinations that hold every pair of values. Of three or more axes, the shortest one only cycles."""
    period = min(map(len, axes)) if len(axes) > 2 else 1
    indices = itertools.product(*(range(len(axis)) for axis in axes))
    return [tuple(axis[i] for axis, i in zip(axes, each, strict=True)) for each in indices if sum(each) % period == 0]


def as_param(value: Any) -> Any:
    """Name plain data by its text, and other objects by their class."""
    if isinstance(value, type(pytest.param())):
        return value
    is_plain = value is None or isinstance(value, str | int | float | tuple | dict)
    return pytest.param(value, id=str(value) if is_plain else type(value).__name__)
