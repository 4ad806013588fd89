"""The arguments that repeat a fit: the user's settings and the worker count.

The resolved values themselves would not repeat the fit, because a value that is set also switches rules off. For
example, bagged networks vary the default learning rate but not an explicit one.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Mapping
from typing import Any

from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.credentials import redact
from sparkdl.config.changes import SECTIONS
from sparkdl.config.choices import BRIEF_SCHEMA, CALLBACKS, SCHEMA, ModelConfig, allow_model_function_import
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.tasks.registry import HISTORY_TASKS, choose_task, describe_histories
from sparkdl.train import Metric
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Training

TYPES: Mapping[str, Any] = {
    **{name: SECTIONS[name] for name in ("loss", "optimizer", "schedule", "strategy")},
    "net": ModelConfig,
    "training": Training,
    "metrics": tuple[Metric, ...],
    "callbacks": tuple[Callback, ...],
}
# The section of a configuration that holds an argument, unless the argument is a whole section.
PLACES = {
    "classes": "data",
    **dict.fromkeys(("weights", "freeze"), "model"),
    **dict.fromkeys(("metrics", "workers", "backend", "scale_lr"), "training"),
}


def record_arguments(arguments: Mapping[str, Any], reader_options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the arguments of `fit` to JSON data. Those that would not come back equal are listed as missing."""
    # The other built-in callbacks only observe the fit.
    callbacks = (each for each in arguments["callbacks"] if type(each) in CALLBACKS.values())
    has_custom = any(not type(each).__module__.startswith("sparkdl.") for each in arguments["callbacks"])
    values = {}
    missing = []
    for name, value in {**arguments, "callbacks": tuple(callbacks)}.items():
        if name == "callbacks" and has_custom:  # a configuration still gets the built-in ones
            missing.append(name)
        if value is None or (isinstance(value, list | tuple | bool) and not value):
            continue
        try:
            values[name] = _record_argument(name, value)
        except AttributeError, TypeError, ValueError:
            missing.append(name)
    return {"values": values, "missing": missing, **redact({"options": dict(reader_options)})}


def _record_argument(name: str, value: Any) -> Any:
    """Return an argument as JSON data. Raise an error if the argument holds rows, code or credentials."""
    is_object = name in TYPES and not isinstance(value, Mapping)
    if name == "spec":
        data = _dump_spec(value)
    else:
        data = BRIEF_SCHEMA.dump(value, TYPES[name]) if is_object else value
    data = json.loads(json.dumps(data, allow_nan=False))
    where = allow_model_function_import(value) if name == "net" else ConfigLocation(name)
    if redact(data) != data or (is_object and SCHEMA.convert(TYPES[name], data, where) != value):
        raise ConfigError(f"{name} cannot be stored.")
    return data


def _dump_spec(spec: DataSpec) -> dict[str, Any]:
    """Return the sections of a configuration that describe the columns."""
    name, section = choose_task(spec, None).get_column_section(spec)
    return {"data": {}, name: section.to_dict()}


def _build_spec(sections: Mapping[str, Any]) -> DataSpec:
    for name in sections.keys() & HISTORY_TASKS.keys():
        source = HISTORY_TASKS[name].spec_type.from_dict(sections[name])
        return describe_histories(source)
    return DataSpec.from_dict(sections["data"])


def build_arguments(record: Mapping[str, Any], replacements: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments of `fit`. Raise ConfigError unless `replacements` supply the missing ones."""
    imports_code = "function" in record["values"].get("net", {})  # which only the user may allow
    needed = ["net", *record["missing"]] if imports_code else record["missing"]
    if missing := [name for name in needed if name not in replacements]:
        raise ConfigError(
            "A model stores only what a configuration file can express, without data, code or credentials. It lacks "
            f"these arguments: {', '.join(missing)}. Pass them again, as in to_arguments({missing[0]}=...)."
        )
    arguments: dict[str, Any] = copy.deepcopy(record["values"])
    if "spec" in arguments:
        arguments["spec"] = _build_spec(arguments["spec"])
    if "callbacks" in arguments:
        arguments["callbacks"] = SCHEMA.convert_argument(TYPES["callbacks"], arguments["callbacks"], "callbacks")
    return arguments | dict(replacements)


def build_sections(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the sections of a configuration file. Raise ConfigError if only Python can express the fit."""
    values = copy.deepcopy(record["values"])
    if unsupported := _list_python_arguments(record):
        raise ConfigError(
            f"A configuration file cannot express these arguments of the fit: {', '.join(unsupported)}. Repeat the fit "
            "in Python, with to_arguments."
        )
    sections: dict[str, Any] = {**values.pop("spec"), "model": values.pop("net"), "training": values.pop("training")}
    data = sections["data"]
    data.pop("dtype", None)  # [training] implies it
    if "valid" in record["missing"]:
        data["valid"] = ""  # no path, so that the file is rejected until the user fills it in
    if record["options"]:
        data["options"] = record["options"]
    training = sections["training"]
    training |= {f"clip_{key}": value for key, value in training.pop("clip", {}).items()}
    for callback in values.pop("callbacks", ()):
        name = callback.pop("name")
        training |= {"time_budget_s": callback["seconds"]} if name == "time_budget" else {name: callback}
    for name, value in values.items():
        place = sections[PLACES[name]] if name in PLACES else sections
        place[name] = value
    return sections


def _list_python_arguments(record: Mapping[str, Any]) -> list[str]:
    values = record["values"]
    names = [name for name in record["missing"] if name not in ("valid", "callbacks")]
    for section, table in values.get("spec", {}).items():
        names += [f"{section}.{key}" for key, value in table.items() if key == "entries" or value is None]
    names += [f"model.{key}" for key, value in values.get("net", {}).items() if value is None]
    kinds = [callback["name"] for callback in values.get("callbacks", ())]
    if len(set(kinds)) < len(kinds):
        names.append("callbacks")
    return names
