"""Normalization of stored configurations, so that those with different keys can be compared."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from sparkdl._base.codec.annotations import list_config_keys
from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.credentials import redact
from sparkdl.config.choices import FULL_SCHEMA, SCHEMA
from sparkdl.config.load import to_full_dict
from sparkdl.config.sections import Config
from sparkdl.errors import ConfigError
from sparkdl.storage.records import stringify_non_finite
from sparkdl.storage.upgrade import upgrade


def to_stored_form(config: Config) -> dict[str, Any]:
    """Normalize a configuration for comparison with the result of `complete_stored_config`."""
    return complete_stored_config(redact(to_full_dict(config)))


def complete_stored_config(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Upgrade a stored `to_full_dict` result to the current key names, and add the defaults of newer keys.

    Stored values change only in that credentials are masked.
    A section that cannot be parsed without the user's code is left unchanged.
    """
    table = upgrade("config", redact(stored))
    for name, key in list_config_keys(Config).items():
        with suppress(ConfigError):
            section = SCHEMA.convert(key.kind, table.get(name, {}), ConfigLocation("", name))
            table[name] = _add_missing(table.get(name, {}), FULL_SCHEMA.dump(section, key.kind))
    return drop_device_keys(json.loads(json.dumps(stringify_non_finite(table), default=str)))


def drop_device_keys(table: dict[str, Any]) -> dict[str, Any]:
    """Remove from a dumped configuration, in place, what matters only to GPUs. A run may continue on either device."""
    table.get("training", {}).pop("device", None)
    omitted = table.get("omitted", {})
    if omitted.get("training", {}).pop("precision", None) and not omitted["training"]:
        del omitted["training"]
    return table


def _add_missing(stored: Any, complete: Any) -> Any:
    if isinstance(stored, Mapping) and isinstance(complete, Mapping):
        return {**complete, **{key: _add_missing(value, complete.get(key)) for key, value in stored.items()}}
    if isinstance(stored, list) and isinstance(complete, list) and len(stored) == len(complete):
        return list(map(_add_missing, stored, complete))
    return stored
