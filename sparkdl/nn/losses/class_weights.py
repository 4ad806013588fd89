"""Weights of classes: in the order of their indices, by the labels that stand in the data, or balanced."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from sparkdl._typing import Label
from sparkdl.errors import InvalidValueError

__all__ = ["BALANCED", "ClassWeights", "Label", "check_weights", "weigh_classes"]

ClassWeights = Sequence[float] | Mapping[Any, float] | Sequence[tuple[Label, float]] | Literal["balanced"]

BALANCED = "balanced"


def check_weights(loss: str, given: Any) -> Any:
    """Class weights as a loss keeps them: "balanced", a tuple of numbers, or one of pairs (label, weight).

    Errors: ValueError for weights that are not finite numbers of at least 0, and for what holds none.
    """
    if given is None or (isinstance(given, str) and given == BALANCED):
        return given
    kept: tuple[Any, ...] = ()
    try:
        if isinstance(given, Mapping):
            kept = tuple((label, float(c)) for label, c in given.items())
        elif any(isinstance(item, Sequence) for item in given):
            kept = tuple((label, float(c)) for label, c in given)
        else:
            kept = tuple(float(c) for c in given)
    except (TypeError, ValueError):
        kept = ()
    if not kept or not all(0 <= (item[1] if isinstance(item, tuple) else item) < math.inf for item in kept):
        raise InvalidValueError(
            f"{loss}(class_weights={given!r}): must be finite and at least 0, one for each class, or for each label "
            f'such as {{"spam": 5.0, "ham": 1.0}}, or "balanced".'
        )
    return kept


def weigh_classes(loss: str, kept: Any, classes: Sequence[Any], counts: Sequence[int] | None) -> tuple[float, ...]:
    """The weight of each class from what `check_weights` gave. `counts` are the rows that each class has.

    Errors: ValueError, naming them, for labels that are no classes and for classes without a weight.
    """
    if kept == BALANCED:
        if counts is None:
            raise InvalidValueError(
                f'{loss}(class_weights="balanced") needs to know how many rows each class has, and nobody has counted '
                f"them. Give the weights of the labels, as {{label: weight}}."
            )
        present = sum(n > 0 for n in counts)
        return tuple(sum(counts) / (present * n) if n else 0.0 for n in counts)
    if not isinstance(kept[0], tuple):
        return tuple(kept)
    found: dict[Any, float] = {}
    for given, weight in kept:
        label = _as_type_of(classes[0], given)
        if label not in classes:
            raise InvalidValueError(f"{loss} weighs the label {given!r}, which is none of the classes {_few(classes)}.")
        if label in found:
            raise InvalidValueError(f"{loss} weighs the label {label!r} twice.")
        found[label] = weight
    missing = [label for label in classes if label not in found]
    if missing:
        raise InvalidValueError(f"{loss} needs a weight for each class; it has none for {_few(missing)}.")
    return tuple(found[label] for label in classes)


def _as_type_of(example: Any, label: Any) -> Any:
    """The label, or the number or truth value that its text stands for where classes are such: TOML's keys are text."""
    if not isinstance(label, str) or isinstance(example, str):
        return label
    if isinstance(example, bool):
        return {"true": True, "false": False}.get(label.lower(), label)
    for number in (int, float):
        try:
            return number(label)
        except ValueError:
            continue
    return label


def _few(labels: Sequence[Any], most: int = 5) -> str:
    shown = ", ".join(repr(label) for label in labels[:most])
    return shown if len(labels) <= most else f"{shown}, ... ({len(labels)} in all)"
