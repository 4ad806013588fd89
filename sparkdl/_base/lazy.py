"""Lazy package attributes and registries, so that a process imports only the modules it uses."""

from __future__ import annotations

import dis
import importlib.util
import pkgutil
import sys
from collections import UserDict
from collections.abc import Mapping
from typing import Any, TypeVar

from sparkdl._base.text import find_equivalent

T = TypeVar("T")


def export_lazily(package: str) -> None:
    """Give the calling package a `__getattr__` and a `__dir__` for the names that it imports under `TYPE_CHECKING`.

    The names are read from the bytecode of its `__init__.py`. A function that has the name of a submodule must be
    imported outside that block, because importing the submodule would replace the function. Submodules are imported
    on access too.
    """
    homes = {}
    for instruction in dis.get_instructions(sys._getframe(1).f_code):
        if instruction.opname == "IMPORT_NAME":
            module = instruction.argval
        elif instruction.opname == "IMPORT_FROM":
            homes[instruction.argval] = module

    def import_attribute_on_access(name: str) -> Any:
        if homes.get(name, package) != package:
            return getattr(importlib.import_module(homes[name]), name)
        if name.isidentifier() and not name.startswith("_") and importlib.util.find_spec(f"{package}.{name}"):
            return importlib.import_module(f"{package}.{name}")
        equivalent = None if name.startswith("_") else find_equivalent(name, homes)
        hint = f". Use {equivalent!r}." if equivalent else ""
        raise AttributeError(f"module {package!r} has no attribute {name!r}{hint}")

    names = vars(sys.modules[package])
    names["__getattr__"] = import_attribute_on_access
    names["__dir__"] = lambda: list(homes | names)


class LazyRegistry(UserDict[str, T]):
    """Objects by name. An entry may be a path, "module:object", which is imported when the entry is first read."""

    def __init__(self, entries: Mapping[str, T | str]) -> None:
        self.data: dict[str, Any] = dict(entries.data if isinstance(entries, LazyRegistry) else entries)

    def __getitem__(self, name: str) -> T:
        if isinstance(self.data[name], str):
            self.data[name] = pkgutil.resolve_name(self.data[name])
        entry: T = self.data[name]
        return entry

    def find_name(self, entry: object) -> str | None:
        """Return the name of a registered object, or None. Only entries with the object's own name are imported."""
        suffix = f":{getattr(entry, '__name__', '')}"
        candidates = (name for name, known in self.data.items() if not isinstance(known, str) or known.endswith(suffix))
        return next((name for name in candidates if self[name] is entry), None)
