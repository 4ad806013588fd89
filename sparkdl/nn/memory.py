"""Refuse a model that cannot fit in memory, and find the sizes to lower so that it does."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any

from sparkdl._base.inputs import Inputs
from sparkdl._base.limits import format_bytes
from sparkdl._base.typing import Shape
from sparkdl.errors import ConfigError
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.nn.layer import Layer

Model = Any  # `nn.Model`, which imports this module
MemoryEstimate = Callable[[Model], Mapping[str, int]]  # lower bounds in bytes, by purpose

HEADROOM = 4  # a suggested model needs this fraction of the memory, because the estimates omit temporary arrays
MAX_HALVINGS = 200
MAX_CANDIDATES = 8
MODEL_KEYS = {"units": "model.hidden", "count": "model.members", "dim": "model.dim"}  # by field of a layer


def require_memory(
    model: Model,
    estimate: MemoryEstimate,
    available: int,
    *,
    where: str,
    columns: Mapping[str, object] | None = None,
    advice: str = "",
    is_resizable: bool = True,
) -> None:
    """Raise ConfigError, with sizes that would fit, if `estimate(model)` exceeds `available` bytes.

    `where` names the machine, `columns` holds the encoding of each tabular column, and `advice` ends the message.
    Unless the model `is_resizable`, that advice is the only remedy.
    """
    needs = estimate(model)
    if sum(needs.values()) <= available:
        return
    parts = ", ".join(f"{purpose} {format_bytes(size)}" for purpose, size in needs.items())
    problem = (
        f"The model needs at least {format_bytes(sum(needs.values()))} of memory {where} ({parts}), but "
        f"{format_bytes(available)} is available."
    )
    if not is_resizable:
        raise ConfigError(f"{problem} {advice}")
    largest = max(model.layout.segments, key=lambda segment: segment.stop - segment.start)
    sizes = _find_sizes_that_fit(model, lambda smaller: sum(estimate(smaller).values()), available // HEADROOM)
    changes = [_describe_change(model, columns or {}, old, new) for old, new in sizes.items()]
    remedy = f"It fits if you lower {', and '.join(changes)}." if changes else "Use a smaller model."
    problem += f" Its largest parameter is {largest.name}, of shape {largest.shape}."
    raise ConfigError(f"{problem} {remedy} {advice}".rstrip())


def count_largest_activation(layer: Layer, in_shape: Shape) -> int:
    """Return the most values per sample that a layer or any of its sublayers outputs."""
    return max(math.prod(each.out_shape(shape)) for each, shape in iter_layers(layer, in_shape))


def _find_sizes_that_fit(model: Model, count_bytes: Callable[[Model], int], budget: int) -> dict[int, int]:
    """Halve the sizes that matter most until the model fits. Return the new value of each size, or {} if none do.

    A size is identified by its value. Replacing it wherever it occurs keeps the layers and the inputs consistent.
    """
    candidates = {value for _, _, value in _iter_sizes((model.net, model.in_shape))}
    sizes: dict[int, int] = {}
    smaller = model
    for _ in range(MAX_HALVINGS):
        if (needed := count_bytes(smaller)) <= budget:
            return sizes
        axes = max(smaller.layout.shapes().values(), key=math.prod)
        # Unrelated values, such as the vocabulary sizes of a hundred other columns, come last.
        ranked = sorted(candidates, key=lambda old: (sizes.get(old, old) in axes, sizes.get(old, old)), reverse=True)
        options = {old: _resize(model, sizes | {old: sizes.get(old, old) // 2}) for old in ranked[:MAX_CANDIDATES]}
        resized = {old: option for old, option in options.items() if option is not None}
        savings = {old: needed - count_bytes(option) for old, option in resized.items()}
        if (best := max(savings.values(), default=0)) <= 0:
            break
        # Halving either axis of a matrix saves as much, but the longer axis is more likely to be the mistake.
        chosen = max((old for old in savings if 2 * savings[old] >= best), key=lambda old: sizes.get(old, old))
        sizes[chosen] = sizes.get(chosen, chosen) // 2
        smaller = resized[chosen]
    return {}


def _resize(model: Model, sizes: Mapping[int, int]) -> Model | None:
    """Return the model with other sizes, or None if its layers reject them."""
    try:
        resized = replace(model, net=_substitute(model.net, sizes), in_shape=_substitute(model.in_shape, sizes))
        return resized if resized.layout.size else None
    except ValueError, TypeError, ArithmeticError:
        return None


def _substitute(value: Any, sizes: Mapping[int, int]) -> Any:
    """Copy a tree of dataclasses and sequences, replacing the integers that are keys of `sizes`."""
    if type(value) is int:
        return sizes.get(value, value)
    if isinstance(value, Inputs):
        return Inputs(_substitute(value.parts, sizes))
    if type(value) in (tuple, list):
        return type(value)(_substitute(item, sizes) for item in value)
    if _has_settings(value):
        return replace(value, **{f.name: _substitute(getattr(value, f.name), sizes) for f in fields(value) if f.init})
    return value


def _has_settings(value: Any) -> bool:
    """Return whether a value is a dataclass whose integers the user has chosen."""
    return is_dataclass(value) and not isinstance(value, type) and not getattr(value, "is_imported", False)


def _iter_sizes(value: Any, owner: object = None, name: str = "") -> Iterator[tuple[object, str, int]]:
    """Yield each integer above 1 in a tree of dataclasses and sequences, with its dataclass and field name."""
    if type(value) is int and value > 1 and owner is not None:
        yield owner, name, value
    elif isinstance(value, tuple | list):
        for item in value.parts if isinstance(value, Inputs) else value:
            yield from _iter_sizes(item, owner, name)
    elif _has_settings(value):
        for field in fields(value):
            yield from _iter_sizes(getattr(value, field.name), value, field.name)


def _describe_change(model: Model, columns: Mapping[str, object], old: int, new: int) -> str:
    """Name the settings that gave the model the size `old`, and the value that gives `new`."""
    keys: dict[str, int] = {}  # the number by which the size exceeds each setting
    for column, field, value in _iter_sizes(model.in_shape):
        name = getattr(column, "name", "")
        if value == old:
            buckets = getattr(columns.get(name), "hash", 0) if field == "size" else 0
            key = "hash" if buckets else "length" if field == "shape" else field
            keys[f"data.columns.{name}.{key}"] = old - buckets if buckets else 0
    if keys:
        extra = max(keys.values())
        return f"{' and '.join(keys)} from {old - extra:,} to {_round_down(max(1, new - extra)):,}"
    if old == model.out_shape[-1]:
        return f"the number of classes or targets from {old:,} to {new:,}"
    layer, field = next((layer, field) for layer, field, value in _iter_sizes(model.net) if value == old)
    key = f" ({MODEL_KEYS[field]})" if field in MODEL_KEYS else ""
    return f"{type(layer).__name__}.{field}{key} from {old:,} to {new:,}"


def _round_down(value: int) -> int:
    """Keep two significant digits."""
    return int(str(value)[:2].ljust(len(str(value)), "0"))
