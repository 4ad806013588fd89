"""The location of a value in a configuration, and error messages that name it."""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from sparkdl._base.credentials import redact, redact_text
from sparkdl._base.limits import MAX_CONFIG_DEPTH
from sparkdl._base.logs import question
from sparkdl._base.text import suggest_name
from sparkdl.errors import ConfigError

log = logging.getLogger(__name__)

URI = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:")
MAX_SHOWN_CHARS = 80
SUGGESTION_CUTOFF = 0.5  # minimum similarity for a "did you mean" hint


class OverriddenConfigSection(NamedTuple):
    """A configuration section as written in the file, and the keys in it that command-line `--set` options changed."""

    file: Mapping[str, Any]
    keys: set[str]


class ConfigLocation(NamedTuple):
    """The location of a value in a configuration. Its methods build errors that name this location.

    Args:
        source: File name or other prefix for error messages. May be empty.
        key: Dotted key of the value, such as "model.layers[0].units".
        folder: Base directory for relative paths.
        allow_code: Modules that the configuration may import.
        overridden: Sections changed by `--set` overrides, by dotted key.
        python: Whether the value came from Python code, so that errors use Python's syntax instead of TOML's.
    """

    source: str
    key: str = ""
    folder: str = ""
    allow_code: Collection[str] = ()
    overridden: Mapping[str, OverriddenConfigSection] = MappingProxyType({})
    python: bool = False

    @property
    def mapping_type_name(self) -> str:
        """The term for a mapping in messages: "a dict" in Python, "a table" in TOML."""
        return "a dict" if self.python else "a table"

    def locate_child(self, name: str | int) -> ConfigLocation:
        """Locate a value that is nested directly inside this one.

        Args:
            name: Key of a mapping entry, or index of a list item.

        Returns:
            A copy of this location with ".name" or "[index]" appended to its key.
        """
        key = f"{self.key}[{name}]" if isinstance(name, int) else f"{self.key}.{name}".removeprefix(".")
        return self._replace(key=key)

    def error(self, text: str) -> ConfigError:
        """Build a ConfigError whose message starts with this location's file name and key.

        Args:
            text: The rest of the message, such as "must be positive."

        Returns:
            The error, for the caller to raise.
        """
        return self._build_error_with_file_name(f"{self.key} {text}")

    def build_value_error(self, rule: str, value: Any, hint: str = "") -> ConfigError:
        """Build a ConfigError of the form "KEY must be RULE; got VALUE.", with credentials masked.

        Args:
            rule: Description of the valid values.
            value: The rejected value.
            hint: Text to append, starting with a space.

        Returns:
            The error, for the caller to raise.
        """
        masked = redact(value, self.key)
        if self.key.rpartition(".")[2] == "options" and not isinstance(value, Mapping | int | float):
            masked = "***"  # malformed options have no keys by which to recognize a credential
        return self.error(f"must be {rule}; got {format_value(masked, python=self.python)}.{hint}")

    def build_missing_key_error(self, rule: str) -> ConfigError:
        """Build a ConfigError that says this location's key is required.

        Args:
            rule: Description of the expected value, such as "an integer".

        Returns:
            The error, for the caller to raise.
        """
        return self.error(f"is required: {rule}.")

    def build_unknown_key_error(self, name: str, known: Iterable[str]) -> ConfigError:
        """Build a ConfigError for an unknown key in this section, suggesting the most similar valid key.

        Args:
            name: The unknown key, without its section prefix.
            known: The keys that the section accepts.

        Returns:
            The error, for the caller to raise.
        """
        keys = list(known)
        closest = suggest_name(name, keys, cutoff=SUGGESTION_CUTOFF)
        hint = f"valid keys: {', '.join(keys) or 'none'}."
        if closest:
            hint = f"did you mean {self.locate_child(closest).key}?"
        return self._build_error_with_file_name(f"unknown key {self.locate_child(name).key}; {hint}")

    def build_choice_error(self, options: Iterable[str], value: Any) -> ConfigError:
        """Build a ConfigError for a value that is not an allowed choice, suggesting the most similar choice.

        Args:
            options: The allowed values.
            value: The rejected value.

        Returns:
            The error, for the caller to raise.
        """
        choices = list(options)
        closest = suggest_name(str(value), choices, cutoff=SUGGESTION_CUTOFF)
        hint = f" Did you mean {format_value(closest, python=self.python)}?" if closest else ""
        return self.build_value_error(format_choices(choices, python=self.python), value, hint)

    def wrap_error(self, error: Exception, keys: Iterable[str]) -> ConfigError:
        """Convert a constructor's exception to a ConfigError that names this file and key.

        Args:
            error: The exception that the constructor raised.
            keys: The constructor's field names. A field name at the start of the message is expanded to its full dotted
                key.

        Returns:
            The error, for the caller to raise.
        """
        text = str(error).removeprefix(f"{self.key}.")
        if text.partition(" ")[0].partition(".")[0] in keys or not self.key:
            return self._build_error_with_file_name(self.locate_child(text).key)
        return self._build_error_with_file_name(f"{self.key}: {error}" if self.python else f"[{self.key}] {error}")

    def check_nesting_depth(self, value: Any) -> None:
        """Check that a configuration value is not nested too deeply.

        Args:
            value: The mappings, lists and scalars at this location.

        Raises:
            ConfigError: If there are more than MAX_CONFIG_DEPTH levels of nesting.
        """
        stack = [(value, self, 0)]
        while stack:
            item, where, depth = stack.pop()
            if depth > MAX_CONFIG_DEPTH:
                raise where.build_nesting_error()
            if isinstance(item, Mapping | list | tuple):
                children = item.items() if isinstance(item, Mapping) else enumerate(item)
                stack += [(child, where.locate_child(name), depth + 1) for name, child in children]

    def build_nesting_error(self) -> ConfigError:
        """Build the error for a value that exceeds the nesting limit."""
        return self._build_error_with_file_name(
            f"{_truncate_text(self.key)} is nested more than {MAX_CONFIG_DEPTH} levels deep. Flatten the configuration."
        )

    def drop_keys_of_replaced_class(
        self,
        table: Mapping[str, Any],
        class_key: str,
        new_class_keys: Collection[str],
        old_class_keys: Collection[str] | None = None,
    ) -> dict[str, Any]:
        """Drop the keys that no longer apply after a `--set` override selected another class, and log a warning.

        For example, `--set optimizer.name=adam` drops the `momentum` that the file set for SGD.

        Args:
            table: The section after applying the overrides.
            class_key: The key that names the class.
            new_class_keys: Keys of the new class.
            old_class_keys: Keys of the replaced class. None means all keys in the file's section.

        Returns:
            A copy of the section without the dropped keys.
        """
        original = self.overridden.get(self.key)
        if original is None or str(original.file.get(class_key)).lower() == str(table.get(class_key)).lower():
            return dict(table)
        unused = {*original.file} - original.keys - {*new_class_keys, class_key}
        dropped = [key for key in table if key in unused and (old_class_keys is None or key in old_class_keys)]
        if dropped:
            keys = ", ".join(self.locate_child(key).key for key in dropped)
            question(
                log, "%s: ignoring %s, which %s does not accept", self.source, keys, format_value(table.get(class_key))
            )
        return {key: value for key, value in table.items() if key not in dropped}

    def _build_error_with_file_name(self, text: str) -> ConfigError:
        return ConfigError(redact_text(f"{self.source}: {text}" if self.source else text))


def resolve_path(path: str, folder: str) -> str:
    """Resolve a relative path against a base directory.

    Args:
        path: A relative path, absolute path or URI.
        folder: Base directory for a relative path.

    Returns:
        The joined and normalized path. Absolute paths and URIs are returned unchanged.
    """
    if os.path.isabs(path) or URI.match(path):
        return path
    resolved = _ResolvedPath(os.path.normpath(os.path.join(folder, path)))
    resolved.as_written = getattr(path, "as_written", path)
    return resolved


class _ResolvedPath(str):
    """A resolved path that remembers the user's text, because a data path may turn out to be a table's name."""

    as_written: str


def format_choices(options: Iterable[Any], *, python: bool = False) -> str:
    """Format allowed values as `one of "a", "b"`."""
    shown = [format_value(option, python=python) for option in options]
    return shown[0] if len(shown) == 1 else f"one of {', '.join(shown)}"


def format_value(value: Any, *, python: bool = False) -> str:
    """Format a value for a message in TOML or Python syntax, truncated and with credentials masked.

    Args:
        value: A configuration value: a scalar, list or mapping.
        python: Whether to use Python syntax instead of TOML.

    Returns:
        A string of at most 80 characters.
    """
    value = redact(value)
    return _truncate_text(repr(value) if python else _format_toml(value))


def _format_toml(value: Any) -> str:
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key} = {_format_toml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_format_toml, value)) + "]"
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str | bool) else str(value)


def _truncate_text(text: str) -> str:
    return text if len(text) <= MAX_SHOWN_CHARS else f"{text[: MAX_SHOWN_CHARS - 3]}..."
