"""Validate and resolve class weights given as a list, as a dict by label, or as "balanced"."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from sparkdl._base.typing import Label
from sparkdl.errors import InvalidValueError

ClassWeights = Sequence[float] | Mapping[Any, float] | Sequence[tuple[Label, float]] | Literal["balanced"]

BALANCED = "balanced"


def validate_class_weights(loss_name: str, class_weights: Any) -> Any:
    """Normalize class weights to "balanced", a tuple of numbers, or a tuple of (label, weight) pairs.

    Raises:
        ValueError: If the weights are empty, negative or not finite.
    """
    if class_weights is None or (isinstance(class_weights, str) and class_weights == BALANCED):
        return class_weights
    weights: tuple[Any, ...] = ()
    try:
        if hasattr(class_weights, "items") and not _has_default_index(class_weights):
            weights = tuple((_to_python(label), float(c)) for label, c in class_weights.items())
        elif any(isinstance(item, Sequence) for item in class_weights):
            weights = tuple((label, float(c)) for label, c in class_weights)
        else:
            weights = tuple(float(c) for c in class_weights)
    except TypeError, ValueError:
        weights = ()
    if not weights or not all(0 <= (item[1] if isinstance(item, tuple) else item) < math.inf for item in weights):
        raise InvalidValueError(
            f"{loss_name}(class_weights={class_weights!r}): must be finite and at least 0. "
            'Pass a list in class order, a dict by label such as {"spam": 5.0, "ham": 1.0}, or "balanced".'
        )
    return weights


def resolve_class_weights(
    loss: str, weights: Any, classes: Sequence[Any], counts: Sequence[int] | None
) -> tuple[float, ...]:
    """Convert validated class weights to one number per class, in class order.

    "balanced" weights require `counts`, the number of rows per class.

    Raises:
        ValueError: If a label is unknown or repeated, or a class has no weight.
    """
    if weights == BALANCED:
        if counts is None:
            raise InvalidValueError(
                f'{loss}(class_weights="balanced") needs the number of rows per class, which is not available. '
                f"Pass explicit weights as {{label: weight}}."
            )
        present = sum(n > 0 for n in counts)
        return tuple(sum(counts) / (present * n) if n else 0.0 for n in counts)
    if not isinstance(weights[0], tuple):
        return tuple(weights)
    by_label: dict[Any, float] = {}
    for given, weight in weights:
        label = _parse_label(classes[0], given)
        if label not in classes:
            raise InvalidValueError(
                f"{loss} has a weight for {given!r}, which is not one of the classes {_format_labels(classes)}."
            )
        if label in by_label:
            raise InvalidValueError(f"{loss} has two weights for the label {label!r}. List each label once.")
        by_label[label] = weight
    missing = [label for label in classes if label not in by_label]
    if missing:
        raise InvalidValueError(f"{loss} needs a weight for each class; it has none for {_format_labels(missing)}.")
    return tuple(by_label[label] for label in classes)


def _has_default_index(weights: Any) -> bool:
    """Return whether a pandas Series was built without labels. Those of `value_counts` may also be 0, 1, ..."""
    index = weights.keys()
    return type(index).__name__ == "RangeIndex" and index.name is None and list(index) == list(range(len(index)))


def _to_python(label: Any) -> Any:
    """Unwrap a NumPy scalar, or the tuple of one label that `DataFrame.value_counts` gives."""
    label = label[0] if isinstance(label, tuple) and len(label) == 1 else label
    return label.item() if hasattr(label, "item") else label


def _parse_label(reference_label: Any, label: Any) -> Any:
    """Convert a class label from a string to a number or boolean, if the data's labels have that type.

    `reference_label` is a label from the data. The conversion is needed because TOML keys are always strings.
    """
    if not isinstance(label, str) or isinstance(reference_label, str):
        return label
    if isinstance(reference_label, bool):
        return {"true": True, "false": False}.get(label.lower(), label)
    for number in (int, float):
        try:
            return number(label)
        except ValueError:
            continue
    return label


def _format_labels(labels: Sequence[Any], limit: int = 5) -> str:
    shown = ", ".join(repr(label) for label in labels[:limit])
    return shown if len(labels) <= limit else f"{shown}, ... ({len(labels)} in all)"
