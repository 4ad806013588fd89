"""The configuration of a replacement: the model as production has it, and the infrastructure as it is now."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import fields
from typing import Any

from sparkdl._base.text import format_suggestion
from sparkdl.config import Config, from_dict, to_dict
from sparkdl.config.choices import allow_model_function_import
from sparkdl.config.stored import complete_stored_config, to_stored_form
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.base_models import use_stored_base
from sparkdl.lake.registry.version import Version
from sparkdl.storage.upgrade import upgrade
from sparkdl.tasks.registry import HISTORY_TASKS

OMITTED = "omitted"  # the section of `to_dict` that lists the keys which the user left unset
# The sections and keys that decide what a model reads and how it learns, and the exceptions within those sections.
RESTORED = (
    *("data", "model", "loss", "optimizer", "schedule", "training", "window", *HISTORY_TASKS),
    *("evaluation.holdout", "evaluation.holdout_fraction", "evaluation.confidence"),
    *("lake.label_delay", "registry.optimizer_state"),
)
CURRENT = ("data.options", "training.workers", "training.backend", "training.device", "training.dashboard")
# These cannot be restored, because the data and the cluster are today's, but they affect the model.
COMPARED = ("lake.sql", "lake.path", "lake.table", "lake.format", "lake.events", "strategy")


def restore_config(config: Config, production: Version, use_current: Collection[str]) -> tuple[Config, list[str]]:
    """Combine the production version's settings with those of `config`, and describe each key in which they differ.

    `use_current` names further sections and dotted keys that are taken from `config`.

    Raises:
        ConfigError: If such a section is unknown, or the combination is invalid.
    """
    current = {*CURRENT, *map(_normalize_key, use_current)}
    table = to_dict(config)
    now = to_stored_form(config)
    written = upgrade("config", production.about["config"])
    stored = complete_stored_config(written)
    known = {*CURRENT, *(f"{section}.{key}" for each in (stored, now) for section in each for key in each[section])}
    notes = [f"Ignore {key}, which neither configuration sets." for key in sorted(current - known) if "." in key]
    is_changed = False
    for section, key in _iter_differences(stored, now):
        names = {section, f"{section}.{key}"}
        old = stored.get(section, {}).get(key)
        new = now.get(section, {}).get(key)
        if names & {*RESTORED} and not names & current:
            _copy_key(written, table, section, key)
            _copy_key(stored.get(OMITTED, {}), table[OMITTED], section, key)
            is_changed = True
            # Stored versions differ in the keys that they list and mark as unset, which is no user's change.
            if old not in (None, new) or f"{section}.{key}" in config.given:
                values = f"{_format_value(old)}, where the file has {_format_value(new)}"
                notes.append(f"Keep production's {section}.{key} = {values}.")
        elif names & {*RESTORED, *COMPARED} and not names & {*CURRENT} and old != new:
            notes.append(f"Use {section}.{key} = {_format_value(new)}, where production has {_format_value(old)}.")
    if not is_changed:
        return config, notes
    table = {name: section for name, section in table.items() if section}
    unused = {*now["data"].get("features", ())} - {*table["data"].get("features", ())}
    table["checks"]["ranges"] = {name: ends for name, ends in table["checks"]["ranges"].items() if name not in unused}
    try:
        allowed = allow_model_function_import(config.model).allow_code if config.model.function else ()
        restored = from_dict(table, f"the configuration of version {production.name}", allow_code=allowed)
        return use_stored_base(restored, production.model_path), notes
    except ConfigError as e:
        raise ConfigError(
            f"{e} To take a section or key from the current configuration, pass --use-current KEY (use_current= in "
            "Python)."
        ) from e


def _normalize_key(text: str) -> str:
    """Return the section or the key of a section that a setting belongs to. A class's name stands for its section."""
    parts = text.split(".")[:2]
    sections = [section.name for section in fields(Config)]
    if parts[0] not in sections:
        hint = format_suggestion(parts[0], sections)
        raise ConfigError(f"--use-current must name a section or one of its keys; got {text!r}. {hint}")
    return ".".join(parts).removesuffix(".name")


def _iter_differences(stored: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each section and key that has another value, or that the user has set in only one configuration."""
    # A version may not record which keys were unset. Those with today's value are taken to be set alike.
    unset = stored.get(OMITTED, now[OMITTED])
    for section in sorted({*stored, *now} - {OMITTED}):
        old = stored.get(section, {})
        new = now.get(section, {})
        toggled = {*unset.get(section, ())} ^ {*now[OMITTED].get(section, ())}
        yield from ((section, key) for key in {**old, **new} if old.get(key) != new.get(key) or key in toggled)


def _copy_key(source: Mapping[str, Any], target: dict[str, Any], section: str, key: str) -> None:
    """Copy a key, or its absence, into `target`, in place."""
    if key in source.get(section, {}):
        target.setdefault(section, {})[key] = source[section][key]
    else:
        target.get(section, {}).pop(key, None)


def _format_value(value: Any) -> str:
    return "none" if value is None else json.dumps(value)
