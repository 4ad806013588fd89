"""Read and write [tune.space], which maps configuration keys to lists of values or to ranges.

[tune.space]
optimizer.lr = { log = [1e-4, 1e-1] }
training.batch_size = [64, 128, 256]
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from sparkdl._base.codec.location import ConfigLocation
from sparkdl.samplers.space import DISTRIBUTIONS, Distribution, OneOf, Space

RULE = "a list of values, or a range such as { log = [0.001, 0.1] }"


def parse_search_space(table: Any, where: ConfigLocation) -> Space:
    """Parse the [tune.space] section. Raise ConfigError if an entry is neither a list nor a range."""
    if not isinstance(table, Mapping):
        raise where.build_value_error(where.mapping_type_name, table)
    return Space(dict(_flatten_space(table, "", where)))


def serialize_search_space(space: Space) -> dict[str, Any]:
    """Convert a hyperparameter search space to a dict in the format of the [tune.space] section."""
    return {key: _serialize_distribution(distribution) for key, distribution in space.distributions.items()}


def _flatten_space(table: Mapping[str, Any], prefix: str, where: ConfigLocation) -> Iterator[tuple[str, Distribution]]:
    for name, value in table.items():
        key, here = f"{prefix}.{name}".removeprefix("."), where.locate_child(name)
        if isinstance(value, Mapping) and value and not value.keys() & DISTRIBUTIONS.keys():
            yield from _flatten_space(value, key, here)
        else:
            yield key, _parse_distribution(value, here)


def _parse_distribution(value: Any, where: ConfigLocation) -> Distribution:
    if isinstance(value, list | tuple) and value:
        return OneOf(tuple(value))
    if not isinstance(value, Mapping) or len(value) != 1:
        raise where.build_value_error(RULE, value)
    ((name, bounds),) = value.items()
    if name not in DISTRIBUTIONS:
        raise where.build_value_error(RULE, value)
    numbers = isinstance(bounds, list | tuple) and all(type(end) in (int, float) for end in bounds)
    if not numbers or len(bounds) != 2:
        raise where.locate_child(name).build_value_error("a list of 2 numbers", bounds)
    try:
        return DISTRIBUTIONS[name](*bounds)
    except (ValueError, OverflowError) as e:
        raise where.error(f"is not a valid range: {e}") from e


def _serialize_distribution(distribution: Distribution) -> Any:
    if isinstance(distribution, OneOf):
        return list(distribution.values)
    name = next(name for name, cls in DISTRIBUTIONS.items() if cls is type(distribution))
    return {name: [distribution.low, distribution.high]}  # type: ignore[attr-defined]
