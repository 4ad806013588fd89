"""Snapshots of the public API: exported names, members, signatures, configuration keys and command-line flags.

The API is inspected at run time because aliases and lazy exports are invisible to static tools.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import dataclasses
import importlib
import inspect
import json
import pkgutil
import runpy
import sys
import typing
from pathlib import Path
from unittest import mock

import sparkdl

ROOT = Path(sparkdl.__file__).parents[1]
PREFIXES = {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**", "KEYWORD_ONLY": ":"}
PROGRAM = "sparkdl/__main__.py"
INTERNAL_FLAGS = {"sparkdl/compiled/__main__.py": {"--export", "--worker"}}  # sparkdl passes them to its own processes


def describe_signature(obj, hidden=()):
    """Return parameters as "name" or "name=default", with ":" before keyword-only ones; None if not ours."""
    if not (inspect.isclass(obj) or inspect.isroutine(obj)) or not str(getattr(obj, "__module__", "")).startswith(
        "sparkdl"
    ):
        return None
    try:
        parameters = inspect.signature(inspect.unwrap(get_function(obj))).parameters.values()
    except (TypeError, ValueError):
        return None
    return [
        PREFIXES.get(p.kind.name, "") + p.name + ("" if p.default is p.empty else f"={describe_default(p.default)}")
        for p in parameters
        if p.name not in ("self", "cls", "deprecated", *hidden)
    ]


def describe_default(value):
    return repr(value) if isinstance(value, bool | int | float | str | None) or value == () else "..."


def get_function(obj):
    return obj.__init__ if inspect.isclass(obj) and inspect.isfunction(obj.__init__) else obj


def read_internal_members():
    """Return the plain member names that docs/api.toml excludes from the API. It has done so since 0.5.0."""
    path = ROOT / "docs/api.toml"
    if not path.exists():
        return set()
    toml = importlib.import_module("tomllib" if sys.version_info >= (3, 11) else "tomli")
    return set(toml.loads(path.read_text(encoding="utf-8")).get("internal", {}).get("members", ()))


def list_public_files(pattern):
    paths = (ROOT / "sparkdl").rglob(pattern)
    return sorted(path for path in paths if "/_" not in path.parent.relative_to(ROOT).as_posix())


def list_members(cls):
    names = {name for base in cls.__mro__ if base.__module__.startswith("sparkdl") for name in vars(base)}
    return sorted(name for name in {*names, *getattr(cls, "__dataclass_fields__", ())} if name[0] != "_")


def describe_exports():
    """Map "package:name" and "package:Class.member" to signatures. Inherited members are listed once."""
    exports, seen = {}, set()
    internal = read_internal_members()
    for path in sorted(list_public_files("__init__.py"), key=lambda path: path.parent.parts):
        package = importlib.import_module(".".join(path.parent.relative_to(ROOT).parts))
        for name in getattr(package, "__all__", ()):
            obj = getattr(package, name)
            fields = getattr(obj, "__dataclass_fields__", ())
            exports[f"{package.__name__}:{name}"] = describe_signature(obj, internal.intersection(fields))
            for member in list_members(obj) if inspect.isclass(obj) else ():
                key = next((base for base in obj.__mro__ if member in vars(base)), obj), member
                if key not in seen and member not in internal:
                    seen.add(key)
                    exports[f"{package.__name__}:{name}.{member}"] = describe_signature(getattr(obj, member, None))
    return exports


def list_module_names():
    """Map each module to the names in its `__all__`. A module without one is internal."""
    modules = {}
    for path in list_public_files("[!_]*.py"):
        assignments = [node for node in ast.parse(path.read_text()).body if isinstance(node, ast.Assign)]
        names = [ast.literal_eval(node.value) for node in assignments if ast.unparse(node.targets[0]) == "__all__"]
        if names:
            modules[".".join(path.relative_to(ROOT).with_suffix("").parts)] = names[0]
    return modules


def list_config_keys(kind=None, prefix="", parents=()):
    """Yield each dotted configuration key. Keys of a named choice look like "optimizer[adam].lr"."""
    from sparkdl.config import Config
    from sparkdl.config.choices import SCHEMA
    from sparkdl.config.schema import slots  # the path that all releases have

    kind = kind or Config
    if path := getattr(getattr(kind, "__metadata__", [None])[0], "path", None):  # a type that is imported on first use
        kind = pkgutil.resolve_name(path)
    for argument in typing.get_args(kind):
        if argument:
            yield from list_config_keys(argument, prefix, parents)
    if typing.get_origin(kind) or not inspect.isclass(kind) or kind in parents:
        return
    for name, cls in getattr(SCHEMA.choices.get(kind), "classes", {}).items():
        yield f"{prefix}[{name}]"
        yield from list_config_keys(cls, f"{prefix}[{name}]", (*parents, kind))
    if dataclasses.is_dataclass(kind):
        for name, slot in slots(kind).items():
            yield (key := f"{prefix}.{name}".lstrip("."))
            yield from list_config_keys(slot.kind, key, (*parents, kind))


def find_parser(command):
    """Return the parser that answers `command --help`. Its text would also name flags that it does not accept."""
    script, *arguments = command.split()
    argv = mock.patch.object(sys, "argv", [script, *arguments, "--help"])
    printing = mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True)
    with argv, printing as print_help, contextlib.suppress(SystemExit):
        runpy.run_path(str(ROOT / script), run_name="__main__")
    return print_help.call_args.args[0]


def describe_command(command):
    """Map a command and all its subcommands to their flags."""
    actions = find_parser(command)._actions
    own = {flag for action in actions for flag in action.option_strings}
    flags = {command: sorted(own - INTERNAL_FLAGS.get(command, set()))}
    names = [name for action in actions if action.nargs == argparse.PARSER for name in action.choices]
    if command == PROGRAM and not names:  # since 0.2.0, it dispatches without subparsers
        names = runpy.run_path(str(ROOT / PROGRAM))["COMMANDS"]
    for name in names:
        flags |= describe_command(f"{command} {name}")
    return flags


def describe_flags():
    """Map each job script, runnable package and subcommand to its flags."""
    flags = {}
    # A package without a parser would ignore --help and run.
    packages = [path for path in list_public_files("__main__.py") if "parse_args" in path.read_text(encoding="utf-8")]
    for path in [*sorted(ROOT.glob("jobs/*.py")), *packages]:
        flags |= describe_command(path.relative_to(ROOT).as_posix())
    return flags


def find_call_breaks(old, obj):
    """Yield the reasons why a call that matched the signature `old` fails or means something else for `obj`."""
    new = describe_signature(obj)
    if old is None or new is None:
        return
    renames = getattr(get_function(obj), "renamed_arguments", {})
    remaining = {text.partition("=")[0].lstrip(":"): (position, text) for position, text in enumerate(new)}
    for position, text in enumerate(old):
        name, _, default = text.lstrip(":").partition("=")
        match = remaining.pop(renames.get(name) or name, None)
        if match is None:
            if name not in renames and not any(other.startswith("*" if name[0] == "*" else "**") for other in new):
                yield f"{name} was removed"
            continue
        if text[0] not in ":*" and (match[0] != position or match[1][0] == ":"):
            yield "positional order changed"
        if default and match[1].partition("=")[2] != default:
            yield f"default of {name} changed"
    yield from (f"{name} is now required" for name, (_, text) in remaining.items() if not {"=", "*"} & set(text))


def record(folder):
    """Add the sections that api.json lacks."""
    path = folder / "api.json"
    snapshot = json.loads(path.read_text()) if path.exists() else {}
    describers = {
        "exports": describe_exports,
        "modules": list_module_names,
        "keys": lambda: dict.fromkeys(list_config_keys()),
        "flags": describe_flags,
    }
    snapshot |= {name: describe() for name, describe in describers.items() if name not in snapshot}
    sections = (
        f'"{name}": {{\n' + ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in rows.items()) + "\n}"
        for name, rows in snapshot.items()
    )
    path.write_text("{" + ",\n".join(sections) + "}\n")
