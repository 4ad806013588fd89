"""Lazy package attributes and registries, so that a process imports only the modules it uses."""

from __future__ import annotations

import importlib.util
import pkgutil
import sys
from collections import UserDict
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from sparkdl._text import build_attribute_error

T = TypeVar("T")


def make_lazy_getattr(package: str, module_by_name: Mapping[str, str]) -> Callable[[str], Any]:
    """Build a package `__getattr__` that imports public names and submodules when they are first accessed.

    Args:
        package: Name of the package.
        module_by_name: Maps each public name to the module that defines it.
    """

    def import_attribute_on_access(name: str) -> Any:
        if name in module_by_name:
            return getattr(importlib.import_module(module_by_name[name]), name)
        if name.isidentifier() and not name.startswith("_") and importlib.util.find_spec(f"{package}.{name}"):
            return importlib.import_module(f"{package}.{name}")
        names = vars(sys.modules[package])
        raise build_attribute_error(
            f"module {package!r}", name, [*names.get("__all__", ()), *names.get("_SUBPACKAGES", ())]
        )

    return import_attribute_on_access


class LazyRegistry(UserDict[str, T]):
    """Objects by name. An entry may be a path, "module:object", which is imported when the entry is first read."""

    def __init__(self, entries: Mapping[str, T | str]) -> None:
        self.data: dict[str, Any] = dict(entries)

    def __getitem__(self, name: str) -> T:
        if isinstance(self.data[name], str):
            self.data[name] = pkgutil.resolve_name(self.data[name])
        entry: T = self.data[name]
        return entry

    def find_name(self, entry: object) -> str | None:
        """Return the name of an object that was read from the registry, or None. Nothing is imported."""
        return next((name for name, known in self.data.items() if known is entry), None)
