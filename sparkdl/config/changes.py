"""Apply key overrides to a configuration object."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import is_dataclass, replace
from typing import Any

from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.codec.schema import NotSerializableError
from sparkdl.config.choices import SCHEMA, WARM_UP, ModelConfig, find_keys_defining_network
from sparkdl.config.sections import TrainingConfig
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import Loss
from sparkdl.optim import Optimizer, Schedule
from sparkdl.strategies import Strategy
from sparkdl.train import Metric

SECTIONS: Mapping[str, Any] = {
    "data": DataSpec,
    "model": ModelConfig,
    "loss": Loss,
    "metrics": Metric,
    "optimizer": Optimizer,
    "schedule": Schedule,
    "training": TrainingConfig,
    "strategy": Strategy,
}


def apply_overrides(
    section: str, value: Any, keys: Mapping[str, Any], source: str = "settings", *, python: bool = False
) -> Any:
    """Return a copy of a configuration object, such as an optimizer, with some of its settings replaced.

    Args:
        section: Section name, such as "optimizer".
        value: The section's current object.
        keys: New values by key. Dotted keys reach nested objects, and "" replaces the whole section. Setting "name"
            selects another class with that class's defaults.
        source: Prefix for error messages.
        python: Whether errors use Python's syntax instead of TOML's.

    Returns:
        The new object, validated like a configuration file.

    Raises:
        ConfigError: If a key is unknown or a value is invalid.
    """
    module = (value.function or "").partition(":")[0] if isinstance(value, ModelConfig) else ""
    kind, location = SECTIONS[section], ConfigLocation(source, section, allow_code=(module,), python=python)
    location.check_nesting_depth(keys)
    overrides = dict(keys)
    if "" in overrides:
        value = SCHEMA.convert(kind, overrides.pop(""), location)
    if not overrides:
        return value
    if isinstance(value, TrainingConfig) and value.metrics and "metrics" not in overrides:  # they may hold code
        others = apply_overrides(section, replace(value, metrics=()), overrides, source, python=python)
        return replace(others, metrics=value.metrics)
    try:
        table = {} if find_keys_defining_network(overrides) else SCHEMA.dump(value, kind)
    except NotSerializableError:
        return _replace_fields(value, overrides, location)
    if overrides.keys() & {*WARM_UP}:  # warmup_steps and warmup_epochs replace each other
        table = {key: old for key, old in table.items() if key not in WARM_UP}
    for key, new in overrides.items():
        *outer, last = key.split(".")
        inner = table
        for name in outer:
            inner = inner.setdefault(name, {})
            if not isinstance(inner, dict):
                raise location.locate_child(key).error(f"cannot be set, because {name} has no nested keys.")
        inner[last] = new
    return SCHEMA.convert(kind, table, location)


def _replace_fields(value: Any, keys: Mapping[str, Any], location: ConfigLocation) -> Any:
    """Return a copy of a user-defined dataclass, such as a custom optimizer, with the fields in `keys` replaced."""
    if not is_dataclass(value) or isinstance(value, type):
        raise ConfigError(
            f"{location.source}: cannot override {location.key}: {type(value).__name__} is not a dataclass. "
            "Set the value in its constructor instead."
        )
    try:
        return replace(value, **keys)
    except (TypeError, ValueError) as e:
        raise location.wrap_error(e, keys) from e
