"""From a TOML file and `--set` overrides to a Config, and from a Config back to plain data."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import fields, is_dataclass
from datetime import date, time
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import tomllib

from sparkdl.config.choices import SCHEMA
from sparkdl.config.places import Overridden, Where, show
from sparkdl.config.schema import PATH, arms, slots, split
from sparkdl.config.sections import Config, LinksConfig
from sparkdl.errors import ConfigError

__all__ = ["from_dict", "links_at", "load", "to_dict"]


NAMED = ("model", "loss", "optimizer", "schedule", "strategy")  # sections that a name alone may stand for
QUOTED = re.compile(r"""["'\[\]{}]""")


def load(path: str | Path, overrides: Sequence[str] = (), allow_code: Collection[str] = ()) -> Config:
    """The configuration in a TOML file, changed by overrides `section.key=value`.

    A value is read as TOML, and as a string where it is none: `optimizer.lr=0.1`, `optimizer=adam`,
    `data.features=["x", "y"]`, also without the quotes, which a shell takes away. Relative paths start from the folder
    of the file; in an override, which a shell completes, from the current folder. An override that names another
    choice, as `strategy.name=allreduce`, drops the keys that the file gives to the old one.

    A configuration runs no code but that of the modules in `allow_code`, whose functions it may name. Errors:
    ConfigError naming file and key.
    """
    table, overridden = _read(path), dict[str, Overridden]()
    for text in overrides:
        _override(table, text, overridden)
    where = Where(str(path), "", os.path.dirname(os.path.abspath(path)), allow_code, overridden)
    return _built(table, where)


def from_dict(
    table: Mapping[str, Any], source: str = "configuration", folder: str = "", allow_code: Collection[str] = ()
) -> Config:
    """The configuration in a table of tables; `source` names it in errors, `folder` starts relative paths.

    allow_code: as in `load`.
    """
    return _built(table, Where(source, "", folder, allow_code))


def _built(table: Mapping[str, Any], where: Where) -> Config:
    config = SCHEMA.build(Config, table, where)
    keys = (
        f"{section}.{key}" for section, keys in table.items() for key in (keys if isinstance(keys, Mapping) else ())
    )
    object.__setattr__(config, "given", frozenset([*table, *keys]))
    return config


def to_dict(config: Config) -> dict[str, Any]:
    """Tables of plain values, defaults included, that `from_dict` makes an equal configuration of."""
    return SCHEMA.dump(config)  # type: ignore[no-any-return]


def links_at(path: str | Path) -> LinksConfig:
    """The links in a TOML or JSON file. Errors: ConfigError naming file and key."""
    table = _read(path, "JSON" if str(path).endswith(".json") else "TOML")
    return SCHEMA.build(LinksConfig, table, Where(str(path)))


def _read(path: str | Path, form: str = "TOML") -> dict[str, Any]:
    try:
        text = Path(path).read_text(encoding="utf-8-sig")  # some editors begin with a byte order mark
        table = json.loads(text) if form == "JSON" else tomllib.loads(text)
    except OSError as e:
        raise ConfigError(f"{path}: cannot be read: {e.strerror}.") from e
    except ValueError as e:  # syntax, or bytes that are not UTF-8
        raise ConfigError(f"{path}: is not {form}: {e}.") from e
    if not isinstance(table, dict):
        raise ConfigError(f"{path}: must be an object of keys; got {show(table)}.")
    return table


def _override(table: dict[str, Any], text: str, overridden: dict[str, Overridden]) -> None:
    """Set one key, in place, and note what the file has beside it."""
    path, equals, value = text.partition("=")
    *sections, key = (part.strip() for part in path.split("."))
    if not sections and key in NAMED:
        sections, key = [key], "name"
    if not equals or not sections or not all((*sections, key)):
        raise ConfigError(f"--set needs section.key=value; got {show(text)}.")
    for i, name in enumerate(sections):
        if (key == "name" or i == 0) and i + 1 == len(sections) and isinstance(table.get(name), str):
            table[name] = {"name": table[name]}  # a choice by its name alone
        table = table.setdefault(name, {})
        if not isinstance(table, dict):
            raise ConfigError(f"--set {text}: {'.'.join(sections[: i + 1])} is {show(table)}, not a table of keys.")
    noted = overridden.setdefault(".".join(sections), Overridden(dict(table), set()))
    noted.keys.add(key)
    name, parsed = ".".join((*sections, key)), _value(value.strip())
    kind = _path_kinds().get(name)
    table[key] = SCHEMA.convert(kind, parsed, Where("--set", name, os.getcwd())) if kind else parsed


def _value(text: str) -> Any:
    try:
        parsed = tomllib.loads(f"value = {text}")
    except tomllib.TOMLDecodeError:
        if text[:1] == "[" and text[-1:] == "]" and not QUOTED.search(text[1:-1]):  # a shell has taken the quotes
            return [_value(item.strip()) for item in text[1:-1].split(",")]
        return text
    if len(parsed) > 1 or isinstance(parsed["value"], date | time):  # no key holds a date but as text
        return text
    return parsed["value"]


def _path_kinds() -> dict[str, Any]:
    """The keys that hold paths, as an override names them, and what they may hold."""
    hints = get_type_hints(Config)
    kinds = {
        f"{section.name}.{name}": slot.kind
        for section in fields(Config)
        for table in arms(hints[section.name])
        if is_dataclass(table)
        for name, slot in slots(table).items()  # type: ignore[arg-type]
        if any(PATH in split(arm)[1] for arm in arms(slot.kind))
    }
    return kinds | {"model.weights": Annotated[str, PATH]}
