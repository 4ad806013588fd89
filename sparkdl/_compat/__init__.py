"""Backward compatibility: deprecated aliases and version checks for stored data."""

from sparkdl._compat.config_keys import resolve_key, upgrade_keys
from sparkdl._compat.deprecation import warn_deprecated
from sparkdl._compat.formats import check_format_version
from sparkdl._compat.importer import forward_attributes, install_aliases, list_public_names

__all__ = [
    "check_format_version",
    "forward_attributes",
    "install_aliases",
    "list_public_names",
    "resolve_key",
    "upgrade_keys",
    "warn_deprecated",
]
