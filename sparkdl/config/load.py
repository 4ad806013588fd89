"""Build a Config from a TOML file, a dict or `--set` overrides, and convert it back to plain data."""

from __future__ import annotations

import copy
import json
import os
import re
import tomllib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from datetime import date, time
from pathlib import Path
from typing import Annotated, Any, get_type_hints

from sparkdl._base.codec.annotations import list_config_keys, split_annotated, split_union
from sparkdl._base.codec.location import ConfigLocation, OverriddenConfigSection, format_value
from sparkdl._base.codec.schema import Schema
from sparkdl._base.credentials import redact
from sparkdl._base.fields import PATH, PretrainedName
from sparkdl._base.limits import MAX_CONFIG_BYTES, MAX_CONFIG_DEPTH
from sparkdl.config._omitted import OMITTED, drop_omitted_keys, list_omitted_keys
from sparkdl.config._task_sections import add_implied_keys, check_history_config
from sparkdl.config.choices import (
    FULL_SCHEMA,
    SCHEMA,
    _import_user_module,
    find_keys_defining_network,
    resembles_network,
)
from sparkdl.config.retraining import LakeConfig
from sparkdl.config.sections import Config, MeasuredNetworkSpeeds
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.read.io.decoding import find_encoding
from sparkdl.storage.upgrade import check_format_version, upgrade_toml
from sparkdl.tasks.registry import NETWORK_TASKS, TASKS, choose_task
from sparkdl.train.config import Training

LINKS_FORMAT_VERSION = 1
# Strings and comments are matched whole, so that the punctuation inside them is skipped.
TOML_TOKEN = re.compile(
    r'"""(?:\\.|[^\\])*?"{3,5}|"(?:\\.|[^"\\\n])*"?|' r"'''.*?'{3,5}|'[^'\n]*'?|#[^\n]*|[\[\]{}.,=\n]", re.DOTALL
)


NAMED = ("model", "loss", "optimizer", "schedule", "strategy")  # sections that can be given as a bare name
QUOTED = re.compile(r"""["'\[\]{}]""")


def load(
    path: str | Path | None,
    overrides: Sequence[str] = (),
    allow_code: Collection[str] = (),
    *,
    defaults: Mapping[str, Any] | None = None,
) -> Config:
    """Load and validate a TOML configuration.

    Args:
        path: The TOML file. Relative paths in it are resolved against its directory. None starts from `defaults`.
        overrides: Assignments such as "optimizer.lr=0.1", "optimizer=adam" or "data.features=[x, y]". A value is parsed
            as TOML, or else taken as a string. Relative paths are resolved against the current directory. Selecting
            another class drops the file's keys that only the old class accepts.
        allow_code: Modules that `model.function` or `data.task` may import. A configuration runs no other code.
        defaults: The sections to start from if `path` is None.

    Returns:
        The configuration.

    Raises:
        ConfigError: If the file is unreadable or invalid. The message names the file and the key.

    Example:
        >>> from sparkdl import config
        >>> config.load("conf/digits.toml", ["optimizer.lr=0.05"]).optimizer.lr
        0.05
    """
    table = copy.deepcopy(defaults or {}) if path is None else upgrade_toml(parse_file(path))
    overridden: dict[str, OverriddenConfigSection] = {}
    folder = os.getcwd() if path is None else os.path.dirname(os.path.abspath(path))
    where = ConfigLocation(str(path or "command line"), "", folder, allow_code, overridden)
    table = drop_omitted_keys(table, where)  # first, because an override is set even if it equals the default
    for text in overrides:
        apply_override(table, text, overridden, os.getcwd())
    return _build_config(table, where)


def find_relative_paths(path: str | Path | None, overrides: Sequence[str] = ()) -> dict[str, str]:
    """Find the keys that hold relative paths, without validating the rest of the configuration.

    Args:
        path: The TOML file, or None to look at the overrides only.
        overrides: Assignments of the form "section.key=value".

    Returns:
        The relative paths by dotted key.

    Raises:
        ConfigError: If the file is unreadable or an override is malformed.
    """
    table = {} if path is None else parse_file(path)
    for text in overrides:
        apply_override(table, text, {}, "")
    relative = {}
    for key, kind in _list_path_valued_keys().items():
        section, _, name = key.partition(".")
        value = table[section].get(name) if isinstance(table.get(section), dict) else None
        if isinstance(value, str) and SCHEMA.convert(kind, value, ConfigLocation(str(path), key, os.sep)) != value:
            relative[key] = value
    return relative


def from_dict(
    table: Mapping[str, Any], source: str = "configuration", folder: str = "", allow_code: Collection[str] = ()
) -> Config:
    """Build a configuration from a dict with the structure of the TOML file.

    Args:
        table: The sections by name.
        source: Prefix for error messages.
        folder: Base directory for relative paths.
        allow_code: Modules that `model.function` or `data.task` may import.

    Returns:
        The configuration.

    Raises:
        ConfigError: If a key is unknown or missing, or a value is invalid.

    Example:
        >>> data = {"train": "t.csv", "features": ["age"], "label": "income"}
        >>> from_dict({"data": data, "optimizer": {"name": "sgd", "lr": 0.5}}).optimizer.lr
        0.5
    """
    where = ConfigLocation(source, "", folder, allow_code)
    return _build_config(drop_omitted_keys(table, where), where)


def convert_argument_to_config(target_type: Any, value: Any, name: str) -> Any:
    """Convert a Python argument, given as an object, a dict or a name, to a configuration object.

    Args:
        target_type: The expected type, such as `Training`, `DataSpec` or `Optimizer`.
        value: An instance of `target_type`, a dict of its fields, or a name such as "adam". None is passed through.
        name: The argument's name, for error messages.

    Returns:
        An instance of `target_type`, or None.

    Raises:
        ConfigError: If a key is unknown or missing, or a value is invalid.

    Example:
        >>> from sparkdl import Training
        >>> convert_argument_to_config(Training, {"epochs": 3}, "training").epochs
        3
    """
    if target_type is Training and isinstance(value, Mapping) and "clip" not in value:
        value = dict(value)  # accept the [training] spelling too
        value["clip"] = {key: value.pop(f"clip_{key}") for key in ("norm", "value") if f"clip_{key}" in value}
    return None if value is None else SCHEMA.convert_argument(target_type, value, name)


def _build_config(table: Mapping[str, Any], where: ConfigLocation) -> Config:
    where.check_nesting_depth(table)
    redact(table)  # registers the credentials, so that later error messages mask them too
    name = data.get("task") if isinstance(data := table.get("data"), Mapping) else None
    if isinstance(name, str) and name not in TASKS:
        for module in where.allow_code:  # one of them may register the task
            _import_user_module(module, where.locate_child("data").locate_child("task"))
    if "lake" in table and isinstance(data, Mapping) and data.get("valid") == "":  # the blank that `to_toml` leaves
        table = {**table, "data": {key: value for key, value in data.items() if key != "valid"}}
    completed = add_implied_keys(_add_network_task(_allow_stored_name(table)), where)
    config = SCHEMA.build_dataclass(Config, completed, where)
    check_history_config(config)
    if config.lake is not None and config.data.spec.valid_gap and "label_delay" not in table["lake"]:
        config = replace(config, lake=_delay_labels_by_gap(config.lake, config.data.spec))
    task = choose_task(config.data.spec, config.loss if "loss" in table else None)
    if "loss" not in table and task.network is None and "task" in table["data"]:
        config = replace(config, loss=task.default_loss)
    keys = (
        f"{section}.{key}" for section, keys in table.items() for key in (keys if isinstance(keys, Mapping) else ())
    )
    object.__setattr__(config, "given", frozenset([*table, *keys]))
    return config


def _delay_labels_by_gap(lake: LakeConfig, spec: DataSpec) -> LakeConfig:
    """Return `[lake]` with `label_delay` set to `data.valid_gap`. Raise ConfigError if their units are incompatible."""
    if lake.type == "string" or (lake.type == "int" and lake.partition != spec.valid_time):
        raise ConfigError(
            f"data.valid_gap = {spec.valid_gap:g} cannot be converted to partitions of lake.type {lake.type!r}. Set "
            'lake.label_delay in their unit, or set lake.type to "date" or "timestamp".'
        )
    return replace(lake, label_delay=spec.valid_gap or 0.0)


def _allow_stored_name(table: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the configuration `table` with an unknown `model.name` marked as a pretrained model's name.

    This applies only if the configuration has a registry or `model.weights`, because the stored model may have been
    fine-tuned from a folder of that name that has since been deleted.
    """
    model = table.get("model")
    model = model if isinstance(model, Mapping) else {"name": model}
    name = model.get("name")
    may_be_stored = "registry" in table or "weights" in model
    if not (name and isinstance(name, str) and may_be_stored) or resembles_network(name):
        return table
    return {**table, "model": {**model, "name": PretrainedName(name)}}


def _add_network_task(table: Mapping[str, Any]) -> Mapping[str, Any]:
    """Fill in the task of a network such as "anomaly", and the network of such a task."""
    data = table.get("data")
    model = table.get("model", {})
    model = {"name": model} if isinstance(model, str) else model
    if not (isinstance(data, Mapping) and isinstance(model, Mapping)):
        return table
    if (owner := NETWORK_TASKS.get(str(model.get("name")).lower())) is not None:
        return {**table, "data": {"task": owner.name, **data}}
    task = TASKS.get(str(data.get("task")))
    if task is not None and task.network in NETWORK_TASKS and not find_keys_defining_network(model):
        return {**table, "model": {"name": task.network, **model}}
    return table


def to_dict(config: Config) -> dict[str, Any]:
    """Convert a configuration, including defaults, to the plain data that `from_dict` accepts.

    The result contains any credentials. Remove them before storing or printing it.

    Args:
        config: A validated configuration, as returned by `load` or `from_dict`.

    Returns:
        Nested dicts with the structure of the TOML file. An extra section, "omitted", lists the settings that the user
            left at their defaults, and for which a fit may choose other values. `from_dict` treats these settings as
            omitted, unless their values were edited. Settings that are None, such as an omitted `training.epochs`, are
            left out.
    """
    return _dump_config(config, SCHEMA)


def to_full_dict(config: Config) -> dict[str, Any]:
    """Return `to_dict` with the plain defaults of the omitted settings too. Registries and reports use this form."""
    return _dump_config(config, FULL_SCHEMA)


def _dump_config(config: Config, schema: Schema) -> dict[str, Any]:
    table: dict[str, Any] = schema.dump(config)
    if config.data.spec.task_name is None:
        table["data"].pop("task", None)  # the loss implies it
    if config.model.name in NETWORK_TASKS and "loss" not in config.given:
        del table["loss"]  # the task has its own
    return table | {OMITTED: list_omitted_keys(config, table)}


def load_network_speeds(path: str | Path) -> MeasuredNetworkSpeeds:
    """Read measured network latency and bandwidth for the cluster simulator.

    Args:
        path: A TOML file, or a JSON file if the name ends in ".json".

    Returns:
        The link between hosts and, if the file has one, the link within a host.

    Raises:
        ConfigError: If the file is unreadable or invalid.
    """
    table = parse_file(path, "JSON" if str(path).endswith(".json") else "TOML")
    check_format_version(table, LINKS_FORMAT_VERSION, str(path), error=ConfigError)
    table.pop("format_version", None)
    return SCHEMA.build_dataclass(MeasuredNetworkSpeeds, table, ConfigLocation(str(path)))


def parse_file(path: str | Path, file_format: str = "TOML") -> dict[str, Any]:
    """Read a TOML or JSON file. Raise ConfigError if it is unreadable or malformed."""
    where = ConfigLocation(str(path))
    try:
        with open(path, "rb") as file:
            content = file.read(MAX_CONFIG_BYTES + 1)
        if len(content) > MAX_CONFIG_BYTES:
            raise ConfigError(
                f"{path}: a configuration may have at most {MAX_CONFIG_BYTES:,} bytes. Is this a data file?"
            )
        text = content.decode(find_encoding(content) or "utf-8")
        _check_nesting_depth(text, where)
        table = json.loads(text) if file_format == "JSON" else tomllib.loads(text)
    except ConfigError:
        raise
    except OSError as e:
        raise ConfigError(f"{path}: cannot be read: {e.strerror}.") from e
    except UnicodeError as e:
        raise ConfigError(f"{path}: is not {file_format}: {e}. Save the file as UTF-8.") from e
    except ValueError as e:
        raise ConfigError(f"{path}: is not {file_format}: {e}.") from e
    if not isinstance(table, dict):
        raise ConfigError(f"{path}: must contain a JSON object; got {format_value(table)}.")
    return table


def _check_nesting_depth(text: str, where: ConfigLocation) -> None:
    """Reject deep nesting before parsing: tomllib recurses on brackets and takes quadratic time on dotted keys."""
    depth = dots = start = 0
    section = ""
    for match in TOML_TOKEN.finditer(text):
        token = match[0]
        depth += (token in ("[", "{")) - (token in ("]", "}"))
        dots = 0 if token in (",", "=", "\n") else dots + (token == ".")
        if max(depth, dots) > MAX_CONFIG_DEPTH:
            key = text[start : match.end()].partition("=")[0].strip()
            parent = where if key.startswith("[") else where.locate_child(section)
            raise parent.locate_child(key.removeprefix("[")).build_nesting_error()
        if token == "\n" and depth == 0:
            if (line := text[start : match.start()].strip()).startswith("["):
                section = line.partition("]")[0].strip("[ ")
            start = match.end()


def apply_override(
    table: dict[str, Any], assignment: str, overridden: dict[str, OverriddenConfigSection], base_folder: str
) -> None:
    """Apply one `section.key=value` assignment to the configuration dict in place, and note it in `overridden`.

    Relative paths are resolved against `base_folder`, if set.
    """
    _check_nesting_depth(assignment, ConfigLocation("--set"))
    path, equals, value = assignment.partition("=")
    *sections, key = (part.strip() for part in path.split("."))
    if not sections and key in NAMED:
        sections, key = [key], "name"
    if not equals or not sections or not all((*sections, key)):
        shown = f"{path}=..." if equals else re.sub(r"[\s:].*", " ...", assignment)  # the value may be a credential
        raise ConfigError(f"--set needs section.key=value; got {format_value(shown)}.")
    for i, name in enumerate(sections):
        if (key == "name" or i == 0) and i + 1 == len(sections) and isinstance(table.get(name), str):
            table[name] = {"name": table[name]}  # expand the shorthand `optimizer = "adam"`
        table = table.setdefault(name, {})
        if not isinstance(table, dict):
            raise ConfigLocation(f"--set {path}", ".".join(sections[: i + 1])).build_value_error(
                "a table to have nested keys", table
            )
    record = overridden.setdefault(".".join(sections), OverriddenConfigSection(dict(table), set()))
    record.keys.add(key)
    name, parsed = ".".join((*sections, key)), _parse_override_value(value.strip())
    kind = _list_path_valued_keys().get(name)
    where = ConfigLocation("--set", name, base_folder)
    table[key] = SCHEMA.convert(kind, parsed, where) if kind and base_folder else parsed


def _parse_override_value(text: str) -> Any:
    try:
        parsed = tomllib.loads(f"value = {text}")
    except ValueError:  # invalid TOML, or an integer with too many digits
        if text[:1] == "[" and text[-1:] == "]" and not QUOTED.search(text[1:-1]):  # the shell removed the quotes
            return [_parse_override_value(item.strip()) for item in text[1:-1].split(",")]
        return text
    if len(parsed) > 1 or isinstance(parsed["value"], date | time):  # dates are configured as strings
        return text
    return parsed["value"]


def _list_path_valued_keys() -> dict[str, Any]:
    """Map each configuration key that holds a file path, such as "data.train", to its type annotation."""
    hints = get_type_hints(Config)
    kinds = {
        f"{section.name}.{name}": config_key.kind
        for section in fields(Config)
        for table in split_union(hints[section.name])
        if is_dataclass(table)
        for name, config_key in list_config_keys(table).items()  # type: ignore[arg-type]
        if any(PATH in split_annotated(member)[1] for member in split_union(config_key.kind))
    }
    return kinds | {"model.weights": Annotated[str, PATH]}
