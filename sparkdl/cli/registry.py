"""python -m sparkdl registry COMMAND: which versions of a model there are, how two differ, and which one serves."""

from __future__ import annotations

import argparse
import json
import posixpath
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from sparkdl.cli.command import options, session
from sparkdl.config import load
from sparkdl.errors import ConfigError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.registry.mlflow import mirror
from sparkdl.lake.registry.store import Registry, Version

__all__ = ["add_registry_commands", "open_registry", "registry_text"]

UNTOLD = ("began", "config", "parent", "published", "replaces", "seconds", "told")  # differ always, or are told apart


def add_registry_commands(commands: Any) -> argparse.ArgumentParser:
    """Add `registry` and its commands to the subparsers of a program."""
    told = (__doc__ or "").partition(": ")[2]
    registry: argparse.ArgumentParser = commands.add_parser("registry", help="versions of a model", description=told)
    kinds = registry.add_subparsers(metavar="COMMAND", required=True, dest="command")
    for name, told in (
        ("list", "all versions, and which one serves"),
        ("show", "all that a version notes about itself, as JSON"),
        ("diff", "how two versions differ in settings, data and figures"),
        ("rollback", "put the version before the one in service, or another one, in service again"),
    ):
        command = kinds.add_parser(name, help=told, description=told.capitalize() + ".")
        command.add_argument("registry", help="the folder registry.path/registry.name, or the TOML file that names it")
        if name == "show":
            command.add_argument("version", nargs="?", help="that in service, if absent")
        if name == "diff":
            command.add_argument("versions", nargs="*", metavar="VERSION", help="the parent and what serves, if absent")
        if name == "rollback":
            command.add_argument("--to", metavar="VERSION", help="the parent of the one in service, if absent")
            command.add_argument("--reason", default="rolled back", help="is kept with the record of what served")
        options(command)
    return registry


def registry_text(args: argparse.Namespace) -> str:
    """Does what the command asks for, and returns what it has to say."""
    registry = open_registry(args.registry)
    if args.command == "list":
        return "\n".join(_listed(registry))
    if args.command == "rollback":
        version = registry.rollback(args.to, args.reason)
        if uri := (version.about.get("config") or {}).get("registry", {}).get("mlflow"):
            mirror(registry, uri)
        return f"version {version.name}, as of {version.about.get('as_of')}, is in service"
    if args.command == "show":
        return json.dumps(_named(registry, args.version).about, indent=1)
    if len(args.versions) not in (0, 2):
        raise ConfigError("diff takes two versions, or none for the one in service and its parent.")
    new = _named(registry, args.versions[1] if args.versions else None)
    if not args.versions and new.parent is None:
        raise ConfigError(f"version {new.name} has no parent. Name two versions.")
    old = registry.version(args.versions[0] if args.versions else str(new.parent))
    return "\n".join(_differences(registry, old, new))


def open_registry(place: str) -> Registry:
    """The registry in a folder, on any store that Spark reaches, or the one that a configuration names.

    Errors: ConfigError where there is none.
    """
    if place.endswith(".toml"):
        config = load(place)
        if config.registry is None:
            raise ConfigError(f"{place} has no section [registry].")
        place = posixpath.join(config.registry.path, config.registry.name)
    if re.match(r"(?!file:)[\w+.-]+://", place):
        session("sparkdl registry")
    registry = Registry.at(*posixpath.split(place.rstrip("/")))
    if registry.latest() is None:
        files = registry.files
        inside = files.listdir(place) if files.exists(place) else []
        near = [entry for entry in inside if files.exists(posixpath.join(place, entry, "versions"))]
        hint = f" Did you mean {posixpath.join(place, near[0])}?" if near else ""
        raise ConfigError(f"there are no versions in {place}.{hint}")
    return registry


def _named(registry: Registry, name: str | None) -> Version:
    if name is not None:
        return registry.version(name)
    if (current := registry.current()) is None:
        raise ConfigError(f"{registry.root} has no version in service. Name one.")
    return current


def _listed(registry: Registry) -> Iterator[str]:
    """A table of the versions, the newest last."""
    current = registry.current()
    served = {promotion.version: promotion.when for promotion in registry.promotions()}
    rows = [("version", "as of", "parent", "metric", "")]
    for version in registry.versions():
        found = version.about.get("evaluation") or {}
        figure = f"{found['metric']} {found['score']['challenger']:.4g}" if found else ""
        state = f"served from {served[version.name]}" if version.name in served else "never served"
        if current is not None and version.name == current.name:
            state = f"in service since {served[version.name]}"
        rows.append((version.name, str(version.about.get("as_of", "")), version.parent or "", figure, state))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def _differences(registry: Registry, old: Version, new: Version) -> Iterator[str]:
    """Lines that tell what two versions do not have in common."""
    yield f"{old.name} -> {new.name}"
    before, after = (Manifest.from_json(registry.note(version, "manifest.json")) for version in (old, new))
    yield str(after.against(before))
    told = ({"night": _without(v.about, UNTOLD)} for v in (old, new))  # apart: some are called as settings are
    a, b = (dict([*_flat("", v.about["config"]), *_flat("", t)]) for v, t in zip((old, new), told, strict=True))
    for key in dict.fromkeys([*a, *b]):
        if a.get(key) != b.get(key):
            yield f"{key}: {_text(a.get(key))} -> {_text(b.get(key))}"


def _without(table: Mapping[str, Any], keys: Collection[str]) -> dict[str, Any]:
    return {key: value for key, value in table.items() if key not in keys}


def _flat(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Entries of nested tables by their keys, joined by dots."""
    if isinstance(value, Mapping) and value:
        for name, item in value.items():
            yield from _flat(f"{key}.{name}".removeprefix("."), item)
    else:
        yield key, value


def _text(value: Any) -> str:
    return f"{value:.4g}" if isinstance(value, float) else "absent" if value is None else json.dumps(value)
