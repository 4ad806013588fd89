"""The record of the keys that a user left unset, without which a stored configuration would train another model."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.omissions import list_omittable, list_omitted
from sparkdl.columns.column_types import drop_default_count, pins_default_count
from sparkdl.config.choices import FULL_SCHEMA, SCHEMA
from sparkdl.config.sections import Config

OMITTED = "omitted"
PINNED = "has_min_count"  # the exceptions: columns whose default `min_count` the user has set
COMPONENTS = ("loss", "optimizer", "schedule")  # a recipe chooses them unless they are set
# The presence of a key selects the retraining policy, or a hypothetical cluster for the planner.
SELECTORS = ("window", "evaluation", "simulate")


def list_omitted_keys(config: Config, table: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the entries of the dumped configuration `table` that would have another effect if they were set."""
    omitted = {}
    for name, settings in (("data", config.data.spec), ("training", config.training.settings)):
        omitted[name] = {key: table[name][key] for key in list_omitted(settings) if key in table[name]}
    if "scale" not in omitted["data"]:
        omitted["data"].pop("standardize", None)
    kinds = config.data.spec.columns.items()
    omitted[PINNED] = {name: True for name, kind in kinds if pins_default_count(kind)}
    for name in COMPONENTS:
        given = config.get_user_specified_section(name)
        if name in table and (given is None or isinstance(given, Mapping)):
            omitted[name] = {key: value for key, value in table[name].items() if key not in (given or ())}
        elif name in table:
            omitted[name] = {key: table[name][key] for key in list_omitted(given)}
    for name in SELECTORS:
        defaults = SCHEMA.dump(type(getattr(config, name))())
        unset = {key: value for key, value in table[name].items() if f"{name}.{key}" not in config.given}
        omitted[name] = {key: value for key, value in unset.items() if value == defaults.get(key)}
    return {name: copy.deepcopy(keys) for name, keys in omitted.items() if keys}


def flatten_omissions(key: str, settings: Any) -> dict[str, list[str]]:
    """Return the entry with which a checkpoint tells a strategy's omitted options from their plain defaults."""
    is_option = list_omittable(settings) and not isinstance(settings, FULL_SCHEMA.spelled_out)
    return {f"{key}.{OMITTED}": list_omitted(settings)} if is_option else {}


def drop_omitted_keys(table: Mapping[str, Any], where: ConfigLocation) -> dict[str, Any]:
    """Remove the record from a dumped configuration, together with the entries that still have their recorded value."""
    result = dict(table)
    omitted = result.pop(OMITTED, {})
    if not isinstance(omitted, Mapping) or not all(isinstance(keys, Mapping) for keys in omitted.values()):
        raise where.locate_child(OMITTED).build_value_error("the table that to_dict has written", omitted)
    if omitted and (columns := result.get("data", {}).get("columns")):
        pinned = omitted.get(PINNED, ())
        columns = {name: kind if name in pinned else drop_default_count(kind) for name, kind in columns.items()}
        result["data"] = {**result["data"], "columns": columns}
    for name, recorded in omitted.items():
        section = result.get(name)
        if not isinstance(section, Mapping) or _is_replaced(section, recorded):
            continue
        kept = {key: value for key, value in section.items() if key not in recorded or value != recorded[key]}
        if kept and name == "loss" and "name" not in kept:
            continue  # a loss has no overrides without a name
        if kept:
            result[name] = kept
        else:
            del result[name]
    return result


def _is_replaced(section: Mapping[str, Any], recorded: Mapping[str, Any]) -> bool:
    """Return whether the user has replaced a whole section, such as [optimizer], even under the default's name."""
    if "name" not in recorded:
        return False
    is_partial = any(key not in section for key, value in recorded.items() if value is not None)  # TOML has no null
    return is_partial or str(section["name"]).lower() != recorded["name"]
