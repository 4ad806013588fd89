"""Finding the source of each setting from the decisions of a fit.

Each step of a fit appends a `Decision` with the settings after that step. A value is credited to the last step that
changed it.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Iterable, Mapping
from typing import Any

from sparkdl._base.codec.annotations import get_field_default, list_config_keys
from sparkdl._base.codec.schema import NotSerializableError
from sparkdl._base.credentials import redact
from sparkdl._base.omissions import list_omittable, list_omitted, resolve_field
from sparkdl._base.sources import DEFAULT, Decision
from sparkdl.config.changes import SECTIONS
from sparkdl.config.choices import BRIEF_SCHEMA, CALLBACKS, FULL_SCHEMA, SCHEMA
from sparkdl.config.settings import find_tag_and_name
from sparkdl.data.spec import DataSpec
from sparkdl.defaults.resolved import Setting
from sparkdl.nn import Loss
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.storage.records import stringify_non_finite
from sparkdl.tasks.registry import HISTORY_TASKS, choose_task
from sparkdl.train.config import ResolvedTraining, Training

ORDER = (*HISTORY_TASKS, "data", "model", "loss", "optimizer", "schedule", "training", "strategy", "device")
COMPONENTS = ("loss", "optimizer", "schedule")  # whoever chooses the class also chooses the arguments
IMPLIED = ("data.dtype", "data.entries", "data.unlabelled")  # these follow from other settings


def attribute_settings(decisions: Iterable[Decision]) -> dict[str, Setting]:
    """Credit each value to the last source that has changed it, or else to the first that has set it."""
    settings: dict[str, Setting] = {}
    decisions = list(decisions)
    # Many decisions repeat an object that they have not changed.
    distinct = {(name, id(section)): section for _, sections in decisions for name, section in sections.items()}
    flattened = {key: _flatten(key[0], section) for key, section in distinct.items()}
    for source, sections in decisions:
        for name, section in sections.items():
            values, unset = flattened[name, id(section)]
            if values and name in (*COMPONENTS, "strategy"):  # another class has other keys
                settings = {key: old for key, old in settings.items() if key in values or key.split(".")[0] != name}
            for key, value in values.items():
                old = settings.get(key) or Setting(value, *DEFAULT)
                is_decided = old.value != value or (old.source == DEFAULT.name and key not in unset)
                settings[key] = Setting(value, *source) if is_decided else old
    shown = [key for key, each in settings.items() if key not in IMPLIED and each != Setting(None, *DEFAULT)]
    shown.sort(key=lambda key: ORDER.index(key.partition(".")[0]))
    return {key: settings[key]._replace(value=redact(settings[key].value, key)) for key in shown}


def _flatten(name: str, section: Any) -> tuple[dict[str, Any], set[str]]:
    """Return a section's values by dotted key, and the keys that have the defaults of its class."""
    if section is None:
        return {}, set()
    if "." in name:
        return {name: _dump(section, _find_base_type(section))}, set()
    if name == "callbacks":
        keys = {cls: f"training.{key}" for key, cls in CALLBACKS.items()}
        return {keys[type(each)]: _dump(each) for each in section if type(each) in keys}, set()
    if name == "data":
        return _flatten_spec(section)
    unset = set[str]()
    if isinstance(section, Mapping):
        table = {key: _dump(value) for key, value in section.items()}
    elif name in COMPONENTS:
        dumped = _dump(unwrap_loss(section) if isinstance(section, Loss) else section, SECTIONS[name])
        table = dumped if isinstance(dumped, dict) else {"name": dumped}
    elif name == "strategy" and not find_tag_and_name(type(section)):
        table = {"name": type(section).__name__}
    else:
        table, unset = _flatten_fields(section)
    return {f"{name}.{key}": value for key, value in table.items()}, {f"{name}.{key}" for key in unset}


def _flatten_spec(spec: DataSpec) -> tuple[dict[str, Any], set[str]]:
    """Flatten the spec's column settings to dotted keys. Return their values, and the keys that were omitted."""
    name, section = choose_task(spec, None).get_column_section(spec)
    table, unset = _flatten_fields(section)
    values = {f"{name}.{key}": value for key, value in table.items()}
    return values, {f"{name}.{key}" for key in unset} | {f"data.{key}" for key in list_omitted(spec)}


def _flatten_fields(settings: Any) -> tuple[dict[str, Any], set[str]]:
    selector = find_tag_and_name(type(settings))
    table: dict[str, Any] = dict([selector] if selector else [])
    unset = set(list_omitted(settings))
    if isinstance(settings, ResolvedTraining):  # no source has chosen the plain defaults that it was filled with
        unset = {name for name in list_omittable(settings) if getattr(settings, name) == resolve_field(Training, name)}
    for name, key in list_config_keys(type(settings)).items():
        value = settings.shown_task if name == "task" else resolve_field(settings, name)
        table[name] = _dump(value, key.kind)
        if value == get_field_default(settings.__dataclass_fields__[name]):
            unset.add(name)
    if isinstance(table.get("clip"), dict):
        table |= {f"clip_{name}": limit for name, limit in table.pop("clip").items()}
    return table, unset


def _find_base_type(value: Any) -> Any:
    return next((base for base in SCHEMA.choices if base in type(value).__mro__), Any)


def _dump(value: Any, kind: Any = Any) -> Any:
    """Convert a value to JSON data. Code and custom classes become their name."""
    if value is None:
        return None
    if isinstance(value, tuple) and not value:
        return []
    return _dump_scalar(value, kind) if isinstance(value, int | float | str) else _convert_to_json(value, kind)


@functools.lru_cache(maxsize=1024, typed=True)
def _dump_scalar(value: int | float | str, kind: Any) -> Any:
    """Convert a scalar only once, because most values are the same in all decisions of a fit."""
    return _convert_to_json(value, kind)


def _convert_to_json(value: Any, kind: Any) -> Any:
    try:
        data = (FULL_SCHEMA if kind in SECTIONS.values() else BRIEF_SCHEMA).dump(value, kind)
    except NotSerializableError:
        return list(map(_name, value)) if isinstance(value, list | tuple) else _name(value)
    return stringify_non_finite(json.loads(json.dumps(data, default=_name, skipkeys=True)))


def _name(value: Any) -> str:
    return str(getattr(value, "__name__", type(value).__name__))
