"""Translation of deprecated configuration keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sparkdl._compat.aliases import RENAMED_KEYS
from sparkdl._compat.deprecation import warn_deprecated
from sparkdl.errors import ConfigError


def translate_deprecated_key(key: str, *, warn: bool = True) -> str:
    """Translate a configuration key that may be deprecated to its current name.

    Args:
        key: A dotted key, such as "training.backend".
        warn: Whether to emit a DeprecationWarning for a renamed key. Pass False for keys from stored data.

    Returns:
        The current dotted key.
    """
    path: list[str] = []
    for name in key.split("."):
        path.append(RENAMED_KEYS.get(".".join([*path, name]), name))
    current = ".".join(path)
    if warn and current != key:
        warn_deprecated(f"The configuration key {key}", current)
    return current


def upgrade_keys(config: Mapping[str, Any], section: str = "", *, warn: bool = True) -> dict[str, Any]:
    """Copy a nested configuration, replacing deprecated keys with their current names.

    Args:
        config: A parsed configuration, or one of its sections.
        section: Dotted name of the section, or "" for a whole configuration.
        warn: Whether to emit a DeprecationWarning for each replaced key.

    Returns:
        A new dict with the same values under their current keys.

    Raises:
        ConfigError: If a key is set under both its old and its new name.
    """
    prefix = f"{section}." if section else ""
    upgraded = {}
    for name, value in config.items():
        current = RENAMED_KEYS.get(f"{prefix}{name}", name)
        old_key, new_key = f"{prefix}{name}", f"{prefix}{current}"
        if current != name and current in config:
            raise ConfigError(f"{old_key} is the old name of {new_key}, and both are set. Remove {old_key}.")
        if current != name and warn:
            warn_deprecated(f"The configuration key {old_key}", new_key)
        descend = isinstance(value, Mapping) and any(key.startswith(f"{new_key}.") for key in RENAMED_KEYS)
        upgraded[current] = upgrade_keys(value, new_key, warn=warn) if descend else value
    return upgraded
