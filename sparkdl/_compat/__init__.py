"""Backward compatibility: deprecated aliases and version checks for stored data."""

from sparkdl._compat.deprecation import (
    accept_deprecated_arguments,
    add_deprecated_property,
    resolve_renamed_argument,
    warn_deprecated,
)
from sparkdl._compat.importer import build_forwarding_getattr, install_aliases, list_public_names

__all__ = [
    "accept_deprecated_arguments",
    "add_deprecated_property",
    "build_forwarding_getattr",
    "install_aliases",
    "list_public_names",
    "resolve_renamed_argument",
    "warn_deprecated",
]
